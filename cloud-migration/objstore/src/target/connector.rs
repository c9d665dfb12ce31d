//! Sends the requests of `object_store` through this crate's [`HttpClient`].
//!
//! A failed request reaches `object_store` as a transport error that wraps the classified [`RequestFailure`].
//! It does not retry such an error, and the caller takes the failure out again.

use std::sync::Arc;

use async_trait::async_trait;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::Method;
use http::header::AUTHORIZATION;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredentialProvider};
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::{self, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody};

use super::store::StoreClient;
use crate::cause::Cause;
use crate::http::{HttpClient, is_link_local, transport_failure};
use crate::retry::{FailureClass, RequestFailure};
use crate::upload::{PACER, run_blocking};

/// The error codes of services that issue credentials which an error may quote.
const LOGIN_ERROR_CODES: [&str; 12] = [
    "AccessDenied",
    "ExpiredTokenException",
    "IDPRejectedClaim",
    "InvalidIdentityToken",
    "RegionDisabledException",
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_target",
    "unauthorized_client",
    "NOT_FOUND",
    "PERMISSION_DENIED",
];

/// A request extension that marks the download of an object. All other responses are buffered and bounded.
#[derive(Clone, Copy)]
pub struct Streamed;

/// Where the requests of a [`Connector`] go.
#[derive(Clone, Debug)]
pub enum Route {
    /// To an S3 bucket.
    S3 { keys: AwsCredentialProvider, region: String },
    /// To a GCS bucket.
    Gcs,
    /// To an Azure container.
    Azure { keys: AzureCredentialProvider, account: String },
    /// To the bucket, at a URL that the migration store presigns for each request.
    Presigned(Arc<StoreClient>),
    /// To a service that issues credentials. Only the operator's opt-in allows the host's metadata service.
    Credentials { may_ask_metadata: bool },
}

/// The HTTP client that `object_store` is given.
#[derive(Clone, Debug)]
pub struct Connector {
    pub http: HttpClient,
    pub route: Route,
}

impl client::HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<client::HttpClient> {
        Ok(client::HttpClient::new(self.clone()))
    }
}

#[async_trait]
impl client::HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let request = http::Request::from_parts(head, body.collect().await?.to_bytes());
        self.send(request).await.map_err(wrap)
    }
}

impl Connector {
    async fn send(&self, mut request: http::Request<Bytes>) -> Result<HttpResponse, RequestFailure> {
        match &self.route {
            Route::S3 { .. } | Route::Gcs | Route::Azure { .. } => {}
            Route::Presigned(store) => {
                let presigned = store.presign(request.method(), request.uri()).await?;
                *request.uri_mut() = presigned;
            }
            Route::Credentials { .. } => return Ok(self.fetch_credentials(request).await?.map(Into::into)),
        }
        if request.extensions().get::<Streamed>().is_some() {
            let response: http::Response<reqwest::Body> = self.http.send_streaming(request).await?.into();
            return Ok(response
                .map(|body| HttpResponseBody::new(body.map_err(|error| wrap(transport_failure(error))))));
        }
        if request.method() == Method::PUT {
            request = self.with_content_md5(request).await?;
            if let Ok(pacer) = PACER.try_with(Clone::clone) {
                request.extensions_mut().insert(pacer);
            }
        }
        Ok(self.http.send(request).await?.map(Into::into))
    }

    /// Adds `Content-MD5`, which `object_store` does not send, and signs the request again. It is the only
    /// checksum that all stores check: SeaweedFS accepts a part that differs from the SHA-256 in its
    /// signature.
    async fn with_content_md5(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Request<Bytes>, RequestFailure> {
        let body = request.body().clone();
        let hashed = body.clone();
        let md5 = run_blocking(move || BASE64_STANDARD.encode(flotilla_dump::md5(&hashed))).await;
        let md5 = md5.ok_or_else(|| RequestFailure::no_response("the runtime is shutting down"))?;
        let mut request: HttpRequest = request.map(Into::into);
        request.headers_mut().insert("content-md5", md5.parse().expect("Base64 is a valid header value"));
        let is_signed = request.headers().contains_key(AUTHORIZATION);
        match &self.route {
            Route::S3 { keys, region } if is_signed => {
                let key = keys.get_credential().await?;
                // The credentials may have been replaced since the first signature.
                request.headers_mut().remove("x-amz-security-token");
                AwsAuthorizer::new(&key, "s3", region)
                    .with_sign_payload(false)
                    .try_authorize(&mut request, None)?;
            }
            Route::Azure { keys, account } if is_signed => {
                let key = keys.get_credential().await?;
                request.headers_mut().remove(AUTHORIZATION);
                AzureAuthorizer::new(&key, account).try_authorize(&mut request)?;
            }
            _ => {}
        }
        Ok(request.map(|_| body))
    }

    /// Sends a request to a service that issues credentials. The service's error must neither pass for the
    /// bucket's, as a 404 would, nor be quoted, because it may repeat a token.
    pub async fn fetch_credentials(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<Bytes>, RequestFailure> {
        let host = request.uri().host().unwrap_or_default();
        let context = format!("cannot fetch credentials from {host}");
        if is_for_metadata_service(&request)
            && !matches!(self.route, Route::Credentials { may_ask_metadata: true })
        {
            let message = format!("{context}, which is the host's metadata service");
            return Err(RequestFailure::denied(message, Cause::MetadataService));
        }
        let failure = match self.http.send(request).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        let is_transport = failure.no_response || failure.class == FailureClass::Misconfigured;
        let message = match &failure.response {
            Some((status, code)) if LOGIN_ERROR_CODES.contains(&code.as_str()) => {
                format!("{context}: {} {code}", status.as_str())
            }
            Some((status, _)) => format!("{context}: {}", status.as_str()),
            None if is_transport => format!("{context}: {}", failure.message),
            None => context,
        };
        Err(match is_transport || failure.class == FailureClass::Busy {
            true => RequestFailure { message, response: None, ..failure },
            false => RequestFailure::denied(message, Cause::Login),
        })
    }
}

/// Recognizes a request to a metadata service by its address, or by the header that each cloud requires. The
/// agents of ECS and EKS are link-local too, but they serve the identity of the container that names them.
fn is_for_metadata_service(request: &http::Request<Bytes>) -> bool {
    const HEADERS: [&str; 3] = ["x-aws-ec2-metadata-token-ttl-seconds", "metadata-flavor", "metadata"];
    let host = request.uri().host().unwrap_or_default();
    HEADERS.iter().any(|name| request.headers().contains_key(*name))
        || (is_link_local(host) && !host.starts_with("169.254.170."))
}

fn wrap(failure: RequestFailure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::RequestOptions;

    /// The requests go to an in-process service, and so reach no network.
    #[tokio::test]
    async fn metadata_service_is_asked_only_with_the_opt_in() {
        let respond = |_| async { Ok::<_, std::io::Error>(http::Response::new(Bytes::new())) };
        let service = crate::InProcessService::new(tower::service_fn(respond));
        let http = HttpClient::in_process(service, RequestOptions::default());
        for (host, header, is_metadata) in [
            ("a.invalid", "x-aws-ec2-metadata-token-ttl-seconds", true),
            ("a.invalid", "Metadata-Flavor", true),
            ("a.invalid", "Metadata", true),
            ("169.254.0.1", "accept", true),
            ("169.254.170.1", "authorization", false),
            ("a.invalid", "accept", false),
        ] {
            for may_ask_metadata in [false, true] {
                let connector =
                    Connector { http: http.clone(), route: Route::Credentials { may_ask_metadata } };
                let request = http::Request::get(format!("http://{host}/")).header(header, "1");
                let fetched = connector.fetch_credentials(request.body(Bytes::new()).unwrap()).await;
                let expected = (is_metadata && !may_ask_metadata).then_some(Cause::MetadataService);
                assert_eq!(fetched.err().map(|failure| failure.cause), expected, "{host} {header}");
            }
        }
    }
}
