//! The server side of the handshake.

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::NoServerSessionStorage;
use rustls::sign::SingleCertAndKey;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;

use crate::failure::{self, Remote};
use crate::stream::{Socket, Verified};
use crate::{Certificate, Loaded, PROVIDER, Tls};

/// Whether a client must present a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ClientAuth {
    /// The handshake fails without a certificate.
    Required,
    /// A certificate is verified if the client presents one.
    Optional,
}

/// A connection whose handshake has succeeded.
pub struct Accepted {
    /// The decrypted connection.
    pub stream: Box<dyn Socket>,
    /// The client's certificate if it presented one, or the reason for which the server must refuse it.
    pub certificate: Result<Option<Certificate>, String>,
    /// Whether ALPN has selected HTTP/2.
    pub is_http2: bool,
}

impl Tls {
    /// Performs the handshake with the client at `remote`, and offers it the ALPN names `protocols`. If that
    /// fails, it tells the client and the log why, and returns `None`. The caller must limit the time.
    pub async fn accept(
        self,
        socket: BufReader<TcpStream>,
        auth: ClientAuth,
        protocols: &[&str],
        remote: &str,
    ) -> Option<Accepted> {
        let generation = self.generation();
        let acceptor = TlsAcceptor::from(config(&self.loaded(), auth, protocols)?);
        let stream = match acceptor.accept(socket).into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut socket)) => {
                let failure = failure::explain(&error, Remote::Client, self.ca_cert())?;
                failure::warn(&failure.to_string(), Some(remote));
                // Closing a socket with unread data resets it, and the client could lose the alert.
                socket.shutdown().await.ok()?;
                drop(tokio::io::copy_buf(&mut socket, &mut tokio::io::sink()).await);
                return None;
            }
        };
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let certificate = chain.first().map(|leaf| Certificate::from_der(leaf)).transpose();
        let stream: Box<dyn Socket> = match certificate {
            Ok(Some(Certificate { not_after_ms, .. })) => {
                Box::new(Verified { stream, tls: self, generation, chain, not_after_ms, host: None })
            }
            Ok(None) | Err(_) => Box::new(stream),
        };
        Some(Accepted { stream, certificate, is_http2 })
    }
}

/// Returns `None` if there is no own certificate.
fn config(loaded: &Loaded, auth: ClientAuth, protocols: &[&str]) -> Option<Arc<ServerConfig>> {
    let (key, _) = loaded.identity.as_ref()?;
    let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default versions")
        .with_client_cert_verifier(loaded.client_verifier(auth))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = protocols.iter().copied().map(Vec::from).collect();
    // A resumed session would skip the verification of the client's certificate.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Some(Arc::new(config))
}
