//! The client side of TLS.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::sign::SingleCertAndKey;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::failure::{self, HandshakeFailure, Remote};
use crate::stream::{Socket, Verified, buffered};
use crate::{Certificate, PROVIDER, Subject, Tls, server_name};

/// The timeout of a handshake. It equals the time in which keep-alive detects a dead server.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The client side of the handshakes with one server.
#[derive(Clone)]
pub struct Dialer {
    /// The certificates of the client.
    pub tls: Tls,
    /// The `host:port` of the server, whose certificate must name the host.
    pub address: Arc<str>,
    /// The node that must answer, or `None` for any node.
    pub node: Option<u64>,
}

impl Dialer {
    /// Performs the handshake on `socket`, which is connected to `address`.
    ///
    /// # Errors
    /// Fails if the handshake fails or times out, or if the server is not the expected node.
    pub async fn connect(&self, socket: TcpStream) -> Result<Box<dyn Socket>, BoxError> {
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "no response to the TLS handshake");
        let handshake = tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(self.handshake(socket)));
        handshake.await.map_err(timed_out)?.inspect_err(|error| {
            if error.is::<HandshakeFailure>() {
                failure::warn(&format!("cannot connect to {}: {error}", self.address), None);
            }
        })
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
            let address = &self.address;
            let subject = &certificate.subject;
            let message =
                format!("{subject} answered at {address}, but it was removed or its certificate was revoked");
            failure::warn(&message, None);
            return Err(message.into());
        }
        // In TLS 1.3 the server checks the client's certificate after the client has finished the handshake.
        // Its verdict is an alert or its HTTP/2 settings. Later, an alert would be just a broken connection.
        stream.fill_buf().await.map_err(explain)?;
        let tls = self.tls.clone();
        let not_after_ms = certificate.not_after_ms;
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
