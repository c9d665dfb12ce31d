//! A process's outgoing connections, which are replaced when the wrong node answers.
//!
//! A name is resolved when its connection is opened. If two nodes swap IP addresses and their names follow a
//! little later, a connection opened in between leads to the wrong node, and being healthy it never breaks.
//! Each request therefore states the address that it was sent to. A node that can tell that the request was
//! meant for another one refuses it as [`misdirected`], like HTTP's status 421. [`Connections`] then opens a
//! new connection, which resolves the name again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::net::{ConnectionClass, GrpcService, NetworkError};

/// The request metadata that holds the `host:port` to which the sender connected.
pub const ADDRESS_METADATA: &str = "flotilla-address";
/// The optional request metadata that holds the id of the node that the sender expects at that address.
pub const NODE_METADATA: &str = "flotilla-node-id";
/// The response metadata that marks a refusal as [`misdirected`].
const MISDIRECTED_METADATA: &str = "flotilla-misdirected";

/// The minimum lifetime of a connection, which limits the rate of reconnects while a name stays wrong.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum interval between warnings about one connection.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Marks `status` as the refusal of a request that reached the wrong node and was not executed.
pub fn misdirected(mut status: Status) -> Status {
    status.metadata_mut().insert(MISDIRECTED_METADATA, MetadataValue::from_static("1"));
    status
}

/// Returns whether `status` was marked by [`misdirected`].
pub fn is_misdirected(status: &Status) -> bool {
    status.metadata().contains_key(MISDIRECTED_METADATA)
}

/// Returns a service that adds the metadata `name` to every request. A `value` that is not valid in an HTTP
/// header is left out.
pub fn with_metadata(service: GrpcService, name: &'static str, value: &str) -> GrpcService {
    let Ok(value) = HeaderValue::from_str(value) else { return service };
    BoxCloneSyncService::new(service.map_request(move |mut request: Request<Body>| {
        request.headers_mut().insert(name, value.clone());
        request
    }))
}

type Dial = dyn Fn(&str) -> Result<GrpcService, NetworkError> + Send + Sync;

/// One shared connection for each address and class of traffic. It implements
/// [`Network::connect`](crate::net::Network::connect) in production and in the simulator.
pub struct Connections {
    dial: Arc<Dial>,
    services: Mutex<HashMap<(String, ConnectionClass), GrpcService>>,
}

impl Connections {
    /// Creates an empty set. `dial` returns a new connection to an address, which it opens on first use.
    pub fn new(dial: impl Fn(&str) -> Result<GrpcService, NetworkError> + Send + Sync + 'static) -> Self {
        Self { dial: Arc::new(dial), services: Mutex::default() }
    }

    /// Returns the connection to `address` for `class`. The service stays valid when the connection is
    /// replaced, so callers may keep it.
    ///
    /// # Errors
    /// Returns the error of `dial`.
    pub fn get(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let mut services = self.services.lock();
        if let Some(service) = services.get(&(address.to_owned(), class)) {
            return Ok(service.clone());
        }
        let current = Current { service: (self.dial)(address)?, opened_at: Instant::now(), warned_at: None };
        let connection = Arc::new(Connection {
            address: address.to_owned(),
            dial: self.dial.clone(),
            current: Mutex::new(current),
        });
        let service = tower::service_fn(move |request: Request<Body>| {
            let (connection, service) = (connection.clone(), connection.current.lock().service.clone());
            async move {
                let response = service.oneshot(request).await?;
                if is_from_wrong_server(&response) {
                    connection.replace();
                }
                Ok(response)
            }
        });
        let service = with_metadata(BoxCloneSyncService::new(service), ADDRESS_METADATA, address);
        services.insert((address.to_owned(), class), service.clone());
        Ok(service)
    }
}

struct Connection {
    address: String,
    dial: Arc<Dial>,
    current: Mutex<Current>,
}

struct Current {
    service: GrpcService,
    opened_at: Instant,
    warned_at: Option<Instant>,
}

impl Connection {
    /// Sends later calls over a new connection. The old one closes when its calls have ended.
    fn replace(&self) {
        let mut current = self.current.lock();
        if current.opened_at.elapsed() < RECONNECT_INTERVAL {
            return;
        }
        let Ok(service) = (self.dial)(&self.address) else { return };
        (current.service, current.opened_at) = (service, Instant::now());
        if current.warned_at.is_none_or(|at| at.elapsed() >= WARN_INTERVAL) {
            current.warned_at = Some(Instant::now());
            tracing::warn!(address = self.address, "the wrong server answered; resolving the address again");
        }
    }
}

/// Returns whether `response` is from another node, or from a server that is not a Flotilla node.
pub fn is_from_wrong_server(response: &Response<Body>) -> bool {
    const UNIMPLEMENTED: &str = "12";
    let headers = response.headers();
    headers.contains_key(MISDIRECTED_METADATA)
        || response.status() != StatusCode::OK
        || headers.get("grpc-status").is_some_and(|code| code == UNIMPLEMENTED)
}
