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
use crate::http::{HttpClient, transport_failure};
use crate::retry::{FailureClass, RequestFailure};
use crate::upload::{PACER, run_blocking};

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
    /// To a service that issues credentials.
    Credentials,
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
            Route::Credentials => return self.fetch_credentials(request).await,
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

    /// The service's error must neither pass for the bucket's, as a 404 would, nor be quoted.
    async fn fetch_credentials(&self, request: http::Request<Bytes>) -> Result<HttpResponse, RequestFailure> {
        let failure = match self.http.send(request).await {
            Ok(response) => return Ok(response.map(Into::into)),
            Err(failure) => failure,
        };
        Err(RequestFailure {
            class: if failure.class == FailureClass::Busy { failure.class } else { FailureClass::Denied },
            message: "cannot fetch credentials to sign the request".to_owned(),
            no_response: failure.no_response,
        })
    }
}

fn wrap(failure: RequestFailure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}
