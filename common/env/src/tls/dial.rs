//! The client side of TLS.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use http::{Request, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use super::failure::{self, HandshakeFailure, Remote};
use super::stream::{Socket, Verified, buffered};
use super::{Certificate, PROVIDER, Subject, Tls, server_name};
use crate::connections::NODE_METADATA;
use crate::net::{BoxError, CONNECT_TIMEOUT, CallError, GrpcService};

/// The timeout of a handshake. It equals the time in which keep-alive detects a dead server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Returns a service that calls `endpoint`, whose `host:port` is `address`, over TLS.
///
/// Requests that name different recipients use different connections, so the handshake has checked the
/// recipient before any of them is sent. After a reload, new calls use new connections, and the old ones
/// close when their calls have ended.
pub(crate) fn connect(tls: &Tls, endpoint: Endpoint, address: &str) -> GrpcService {
    let (tls, address) = (tls.clone(), Arc::<str>::from(address));
    let channels = Arc::new(Mutex::new((tls.generation(), HashMap::<Option<u64>, Channel>::new())));
    GrpcService::new(tower::service_fn(move |request: Request<Body>| {
        let node = request.headers().get(NODE_METADATA).and_then(|node| node.to_str().ok()?.parse().ok());
        let mut channels = channels.lock();
        let generation = tls.generation();
        if channels.0 != generation {
            *channels = (generation, HashMap::new());
        }
        let channel = channels.1.entry(node).or_insert_with(|| {
            let dialer = Dialer { tls: tls.clone(), address: address.clone(), node };
            endpoint.connect_with_connector_lazy(tower::service_fn(move |uri| dialer.clone().dial(uri)))
        });
        channel.clone().oneshot(request).map_err(|error| CallError(error.into()))
    }))
}

#[derive(Clone)]
struct Dialer {
    tls: Tls,
    address: Arc<str>,
    /// The node that must answer, or `None` for any node.
    node: Option<u64>,
}

impl Dialer {
    async fn dial(self, uri: Uri) -> Result<TokioIo<Box<dyn Socket>>, BoxError> {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let socket = tcp.oneshot(uri).await?.into_inner();
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "no response to the TLS handshake");
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(self.handshake(socket)));
        let stream = handshake.await.map_err(timed_out)?.inspect_err(|error| {
            if error.is::<HandshakeFailure>() {
                failure::warn(&format!("cannot connect to {}: {error}", self.address), None);
            }
        })?;
        Ok(TokioIo::new(stream))
    }

    async fn handshake(&self, socket: TcpStream) -> Result<Box<dyn Socket>, BoxError> {
        let explain = |error: io::Error| match failure::explain(&error, Remote::Server, self.tls.ca_cert()) {
            Some(failure) => BoxError::from(failure),
            None => error.into(),
        };
        let host = server_name(&self.address).map_err(HandshakeFailure)?;
        let generation = self.tls.generation();
        let mut config = self.tls.client_config();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = TlsConnector::from(Arc::new(config));
        let mut stream = connector.connect(host.clone(), buffered(socket)).await.map_err(explain)?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let leaf = chain.first().map_or(&[][..], |leaf| leaf.as_ref());
        let certificate = Certificate::from_der(leaf).map_err(HandshakeFailure)?;
        self.check_subject(&certificate.subject)?;
        if self.tls.refuses_server(&certificate) {
            let (address, subject) = (&self.address, &certificate.subject);
            let message =
                format!("{subject} answered at {address}, but it was removed or its certificate was revoked");
            failure::warn(&message, None);
            return Err(message.into());
        }
        // In TLS 1.3 the server checks the client's certificate after the client has finished the handshake.
        // Its verdict is an alert or its HTTP/2 settings. Later, an alert would be just a broken connection.
        stream.fill_buf().await.map_err(explain)?;
        let (tls, not_after_ms) = (self.tls.clone(), certificate.not_after_ms);
        Ok(Box::new(Verified { stream, tls, generation, chain, not_after_ms, host: Some(host) }))
    }

    fn check_subject(&self, subject: &Subject) -> Result<(), BoxError> {
        match (subject, self.node) {
            // This is not a `HandshakeFailure`, because it ends when the DNS or the registry catches up.
            (Subject::Node(actual), Some(expected)) if *actual != expected => Err(format!(
                "wrong node: {} is the address of node {expected}, but node {actual} answered; check the \
                 name's DNS record and any port forwarding",
                self.address
            )
            .into()),
            (Subject::Node(_), _) => Ok(()),
            (Subject::User(_), _) => Err(HandshakeFailure(format!(
                "the server's certificate is that of {subject}, not of a node; a proxy must pass TLS through"
            ))
            .into()),
        }
    }
}

impl Tls {
    /// Returns a rustls configuration with the current certificates, for protocols other than gRPC.
    pub fn client_config(&self) -> ClientConfig {
        let loaded = self.loaded();
        let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions")
            .with_webpki_verifier(loaded.server_verifier());
        let mut config = match &loaded.identity {
            Some((key, _)) => {
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())))
            }
            None => builder.with_no_client_auth(),
        };
        config.resumption = Resumption::disabled();
        config
    }
}
