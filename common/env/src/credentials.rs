//! A client's credentials, and the network that sends its bearer token with every call.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;

use async_trait::async_trait;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request};
use tonic::body::Body;
use tower::ServiceExt;

use crate::Environment;
use crate::net::{ConnectionClass, GrpcService, Listener, Network, NetworkError, ObjectStoreService};
use crate::tls::Tls;

/// What a client needs for a secure cluster. The default is nothing, for an open cluster.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The trusted CAs, and perhaps the user's certificate.
    pub tls: Option<Tls>,
    /// The user's token.
    pub token: Option<Token>,
}

impl Credentials {
    /// Returns a production environment with new connections, whose calls present these credentials.
    pub fn environment(&self) -> Environment {
        Environment::real().with_credentials(self.tls.as_ref(), self.token.as_ref())
    }
}

/// A user's secret token, created with [`str::parse`]. Its `Debug` output does not show it.
#[derive(Clone)]
pub struct Token(HeaderValue);

/// The text is not a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the token is empty, or contains spaces or characters that are not printable ASCII")]
pub struct InvalidToken;

impl Token {
    /// Returns the token itself, which is the password on the Redis port.
    pub fn secret(&self) -> &str {
        self.0.to_str().unwrap_or_default().trim_start_matches("Bearer ")
    }
}

impl FromStr for Token {
    type Err = InvalidToken;

    /// Surrounding whitespace, such as the last newline of a file, is ignored.
    fn from_str(text: &str) -> Result<Self, InvalidToken> {
        let text = text.trim();
        if text.is_empty() || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(InvalidToken);
        }
        let mut value = HeaderValue::try_from(format!("Bearer {text}")).map_err(|_| InvalidToken)?;
        value.set_sensitive(true);
        Ok(Self(value))
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token(..)")
    }
}

/// A network that adds the metadata `authorization: Bearer ...` to every call.
pub(crate) struct TokenNetwork {
    pub inner: Arc<dyn Network>,
    pub token: Token,
}

#[async_trait]
impl Network for TokenNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let value = self.token.0.clone();
        let add_token = move |mut request: Request<Body>| {
            request.headers_mut().insert(AUTHORIZATION, value.clone());
            request
        };
        Ok(GrpcService::new(self.inner.connect(address, class)?.map_request(add_token)))
    }

    async fn listen_simulated(&self, address: SocketAddr) -> Result<Option<Box<dyn Listener>>, NetworkError> {
        self.inner.listen_simulated(address).await
    }

    fn last_progress(&self, address: &str, class: ConnectionClass) -> Option<tokio::time::Instant> {
        self.inner.last_progress(address, class)
    }

    fn object_store_service(&self) -> Option<ObjectStoreService> {
        self.inner.object_store_service()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_trimmed_validated_and_never_printed() {
        let token: Token = "s3cret\n".parse().expect("valid");
        assert_eq!(token.0, "Bearer s3cret");
        assert!(!format!("{token:?}").contains("s3cret"));
        assert!(["", " ", "a b", "a\nb", "é"].iter().all(|text| text.parse::<Token>().is_err()));
    }
}
