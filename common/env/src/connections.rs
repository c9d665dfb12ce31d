//! A process's outgoing connections, which are replaced when the wrong node answers.
//!
//! A name is resolved when its connection is opened. If two nodes swap IP addresses and their names follow a
//! little later, a connection opened in between leads to the wrong node, and being healthy it never breaks.
//! Each request therefore states the address that it was sent to. A node that can tell that the request was
//! meant for another one refuses it as [`misdirected`], like HTTP's status 421. [`Connections`] then opens a
//! new connection, which resolves the name again.
//!
//! Connections that are no longer used are closed. Otherwise, as shards and replicas move, every node would
//! end up connected to every other one, and each of those connections costs a file and periodic pings.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::MetadataValue;
use tower::ServiceExt;
use tower::util::BoxCloneSyncService;

use crate::net::{CallError, ConnectionClass, GrpcService, NetworkError};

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
/// The minimum time without a call after which a connection is closed. It may stay open for twice as long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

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

type Dial = dyn Fn(&str, ConnectionClass) -> Result<GrpcService, NetworkError> + Send + Sync;

/// One shared connection for each address and class of traffic. It implements
/// [`Network::connect`](crate::net::Network::connect) in production and in the simulator.
pub struct Connections {
    dial: Arc<Dial>,
    entries: Mutex<HashMap<(String, ConnectionClass), Entry>>,
    /// When `close_idle` last looked at the connections.
    checked_at: Mutex<Option<Instant>>,
}

struct Entry {
    connection: Arc<Connection>,
    /// The service that callers get. Every clone holds a reference to `connection`.
    service: GrpcService,
}

impl Connections {
    /// Creates an empty set. `dial` returns a new connection to an address, which it opens on first use.
    pub fn new(
        dial: impl Fn(&str, ConnectionClass) -> Result<GrpcService, NetworkError> + Send + Sync + 'static,
    ) -> Self {
        Self { dial: Arc::new(dial), entries: Mutex::default(), checked_at: Mutex::default() }
    }

    /// Returns the connection to `address` for `class`. The service stays valid when the connection is
    /// replaced or closed, so callers may keep it.
    ///
    /// # Errors
    /// Returns the error of `dial`.
    pub fn get(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(&(address.to_owned(), class)) {
            return Ok(entry.service.clone());
        }
        let service = Some((self.dial)(address, class)?);
        let current = Current { service, opened_at: Instant::now(), warned_at: None, was_used: true };
        let connection = Arc::new(Connection {
            address: address.to_owned(),
            class,
            dial: self.dial.clone(),
            current: Mutex::new(current),
            calls: Arc::default(),
        });
        let called = connection.clone();
        let service = tower::service_fn(move |request| called.clone().call(request));
        let service = with_metadata(BoxCloneSyncService::new(service), ADDRESS_METADATA, address);
        entries.insert((address.to_owned(), class), Entry { connection, service: service.clone() });
        Ok(service)
    }

    /// Closes the connections that have had no call in flight for [`IDLE_TIMEOUT`], and forgets those whose
    /// service no caller holds. It does so at most once in that time, so it is cheap to call often.
    pub(crate) fn close_idle(&self) {
        let mut checked_at = self.checked_at.lock();
        if checked_at.is_some_and(|at| at.elapsed() < IDLE_TIMEOUT) {
            return;
        }
        *checked_at = Some(Instant::now());
        // The entry itself holds two references.
        let is_held = |entry: &Entry| Arc::strong_count(&entry.connection) > 2;
        self.entries.lock().retain(|_, entry| !entry.connection.close_if_idle() || is_held(entry));
    }
}

struct Connection {
    address: String,
    class: ConnectionClass,
    dial: Arc<Dial>,
    current: Mutex<Current>,
    /// Every call in flight holds a clone, until its response body is dropped.
    calls: Arc<()>,
}

struct Current {
    /// `None` while the connection is closed.
    service: Option<GrpcService>,
    opened_at: Instant,
    warned_at: Option<Instant>,
    /// Whether a call has been in flight since the last check for idleness.
    was_used: bool,
}

impl Connection {
    async fn call(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, CallError> {
        let in_flight = self.calls.clone();
        let service = self.open().map_err(|error| CallError(error.into()))?;
        let response = service.oneshot(request).await?;
        if is_from_wrong_server(&response) {
            self.replace();
        }
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &in_flight;
                frame
            }))
        }))
    }

    /// Returns the current connection, or a new one if it was closed.
    fn open(&self) -> Result<GrpcService, NetworkError> {
        let mut current = self.current.lock();
        current.was_used = true;
        if let Some(service) = &current.service {
            return Ok(service.clone());
        }
        current.opened_at = Instant::now();
        Ok(current.service.insert((self.dial)(&self.address, self.class)?).clone())
    }

    /// Closes the connection if it has not been used since the previous check. Returns whether it is closed.
    fn close_if_idle(&self) -> bool {
        let mut current = self.current.lock();
        let has_calls = Arc::strong_count(&self.calls) > 1;
        if !std::mem::replace(&mut current.was_used, has_calls) && !has_calls {
            current.service = None;
        }
        current.service.is_none()
    }

    /// Sends later calls over a new connection. The old one closes when its calls have ended.
    fn replace(&self) {
        let mut current = self.current.lock();
        if current.opened_at.elapsed() < RECONNECT_INTERVAL {
            return;
        }
        let Ok(service) = (self.dial)(&self.address, self.class) else { return };
        current.service = Some(service);
        current.opened_at = Instant::now();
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns connections, and a function that counts the open ones.
    fn connections() -> (Connections, impl Fn() -> usize) {
        let token = Arc::new(());
        let weak = Arc::downgrade(&token);
        let counted = token;
        let connections = Connections::new(move |_, _| {
            let open = weak.upgrade();
            Ok(GrpcService::new(tower::service_fn(move |_| {
                let _held = &open;
                async { Ok(Response::new(Body::new(String::from("response")))) }
            })))
        });
        (connections, move || Arc::strong_count(&counted) - 1)
    }

    async fn call(service: &GrpcService) -> Response<Body> {
        service.clone().oneshot(Request::new(Body::empty())).await.unwrap()
    }

    async fn wait_and_close_idle(connections: &Connections) {
        tokio::time::sleep(IDLE_TIMEOUT).await;
        connections.close_idle();
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_is_closed_and_reopened_by_the_next_call() {
        let (connections, open) = connections();
        let get = |address| connections.get(address, ConnectionClass::Client).unwrap();
        let busy = get("busy:1");
        let kept = get("kept:1");
        call(&kept).await;
        call(&get("removed:1")).await;
        connections.close_idle();
        connections.close_idle();
        assert_eq!(open(), 3, "the timeout has not passed");
        call(&busy).await;
        wait_and_close_idle(&connections).await;
        assert_eq!((open(), connections.entries.lock().len()), (1, 2));
        call(&kept).await;
        call(&get("kept:1")).await;
        assert_eq!(open(), 2, "old and new callers share the new connection");
    }

    #[tokio::test(start_paused = true)]
    async fn connection_stays_open_while_a_response_is_streaming() {
        let (connections, open) = connections();
        let stream = call(&connections.get("peer:1", ConnectionClass::Append).unwrap()).await;
        for _ in 0..3 {
            wait_and_close_idle(&connections).await;
        }
        drop(stream);
        wait_and_close_idle(&connections).await;
        assert_eq!(open(), 1, "the stream may have ended just now");
        wait_and_close_idle(&connections).await;
        assert_eq!(open(), 0);
    }
}
