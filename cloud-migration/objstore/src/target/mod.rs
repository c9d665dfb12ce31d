//! The store that a dump goes to: whichever kind it is, a request is a presigned URL and one exchange of S3's protocol.
//!
//! A bucket's URLs are signed here, with keys that this process has; a migration store's are asked for, from the store that
//! has the keys. Whatever follows (errors, retries, checks) is the same for both.

mod listing;
mod multipart;
mod objects;
mod s3;
mod store;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use reqwest::Url;

use crate::address::TargetAddress;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::http::{HttpClient, HttpResponse, InProcessService, Request};
use crate::retry::{FailureClass, RequestFailure, RetryPolicy};

pub use objects::{Download, ObjectMeta};
pub(crate) use s3::Bucket;
pub use store::Registration;

/// Where a dump goes, and whose keys to use.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Location {
    /// `s3://bucket/prefix`, or the address of a migration store.
    pub url: String,
    /// The file with the credentials; none: from the environment.
    pub credentials_file: Option<PathBuf>,
    /// What the migration store calls this migration, once it was asked.
    pub external_id: Option<String>,
}

/// The timeout and the retry policy of requests to a target.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions {
    /// Without a byte moving for so long, a request has failed.
    pub idle_timeout: Duration,
    /// How it is tried again.
    pub retries: RetryPolicy,
}

impl Default for RequestOptions {
    fn default() -> Self {
        Self { idle_timeout: Duration::from_secs(60), retries: RetryPolicy::default() }
    }
}

/// An open target. Clones share connections.
#[derive(Clone, Debug)]
pub struct Target {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    address: TargetAddress,
    /// For errors: who is asked.
    host: String,
    http: HttpClient,
    options: RequestOptions,
    urls: UrlSource,
}

/// Who makes the URLs.
#[derive(Debug)]
enum UrlSource {
    S3(s3::Bucket),
    MigrationStore(store::StoreClient),
}

/// What is asked of a store. Keys stand below the target's prefix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum S3Op<'a> {
    Put,
    Get,
    Head,
    Delete,
    Create,
    Part { upload: &'a str, number: u32 },
    ListParts { upload: &'a str, after: u32 },
    Complete { upload: &'a str },
    Abort { upload: &'a str },
    ListUploads { key: &'a str, upload: &'a str },
    ListObjects { token: &'a str },
}

impl S3Op<'_> {
    /// The method of its request.
    pub(crate) fn method(&self) -> Method {
        match self {
            Self::Put | Self::Part { .. } => Method::PUT,
            Self::Get | Self::ListParts { .. } | Self::ListUploads { .. } | Self::ListObjects { .. } => {
                Method::GET
            }
            Self::Head => Method::HEAD,
            Self::Delete | Self::Abort { .. } => Method::DELETE,
            Self::Create | Self::Complete { .. } => Method::POST,
        }
    }

    /// What it is for, in the words of an error.
    pub(crate) fn describe(&self, key: &str) -> String {
        match self {
            Self::Put => format!("writing {key}"),
            Self::Get => format!("reading {key}"),
            Self::Head => format!("looking for {key}"),
            Self::Delete => format!("deleting {key}"),
            Self::Create => format!("beginning the upload of {key}"),
            // Of several that were under way together, one failed.
            Self::Part { number: 0, .. } => format!("sending a part of {key}"),
            Self::Part { number, .. } => format!("sending part {number} of {key}"),
            Self::ListParts { .. } => format!("listing the parts of {key}"),
            Self::Complete { .. } => format!("completing the upload of {key}"),
            Self::Abort { .. } => format!("aborting the upload of {key}"),
            Self::ListUploads { .. } => "listing unfinished uploads".to_owned(),
            Self::ListObjects { .. } => "listing objects".to_owned(),
        }
    }
}

impl Target {
    /// Opens a target. Nothing is sent yet.
    pub fn open(location: &Location, options: RequestOptions) -> Result<Self, ObjstoreError> {
        let credentials = Credentials::load(location.credentials_file.as_deref())?;
        Self::with_credentials(location, &credentials, options)
    }

    /// Opens a target behind which no store of the world stands; no credentials are needed.
    pub fn in_process(location: &Location, service: InProcessService) -> Result<Self, ObjstoreError> {
        let (address, options) = (location.url.parse()?, RequestOptions::default());
        let urls = match &address {
            TargetAddress::S3 { bucket, prefix } => {
                UrlSource::S3(s3::Bucket::unsigned(bucket, prefix.clone()))
            }
            TargetAddress::MigrationStore { base, id } => {
                UrlSource::MigrationStore(store::StoreClient::new(base, id.clone(), None)?)
            }
        };
        let http = HttpClient::in_process(service, options.idle_timeout);
        let host = "the store".to_owned();
        Ok(Self { inner: Arc::new(Inner { address, host, http, options, urls }) })
    }

    /// Opens a target with these credentials.
    pub fn with_credentials(
        location: &Location,
        credentials: &Credentials,
        options: RequestOptions,
    ) -> Result<Self, ObjstoreError> {
        let mut address: TargetAddress = location.url.parse()?;
        if let (TargetAddress::MigrationStore { id, .. }, Some(external)) =
            (&mut address, &location.external_id)
        {
            crate::address::validate_id(external)?;
            *id = Some(external.clone());
        }
        let urls =
            match &address {
                TargetAddress::S3 { bucket, prefix } => {
                    UrlSource::S3(s3::Bucket::new(credentials.signer(bucket)?, prefix.clone()))
                }
                TargetAddress::MigrationStore { base, id } => UrlSource::MigrationStore(
                    store::StoreClient::new(base, id.clone(), credentials.store_token())?,
                ),
            };
        let host = match &urls {
            UrlSource::S3(bucket) => bucket.host().unwrap_or_else(|| "the store".to_owned()),
            UrlSource::MigrationStore(store) => store.host(),
        };
        let http = HttpClient::new(options.idle_timeout);
        Ok(Self { inner: Arc::new(Inner { address, host, http, options, urls }) })
    }

    /// Where it is. Holds no secret.
    pub fn address(&self) -> &TargetAddress {
        &self.inner.address
    }

    /// Who is asked; for logs.
    pub fn host(&self) -> &str {
        &self.inner.host
    }

    pub(crate) fn http(&self) -> &HttpClient {
        &self.inner.http
    }

    pub(crate) fn retries(&self) -> RetryPolicy {
        self.inner.options.retries
    }

    pub(crate) fn to_error(&self, failure: RequestFailure, op: &S3Op<'_>, key: &str) -> ObjstoreError {
        failure.into_error(&op.describe(key), key, self.host())
    }

    /// The URL of a request; `refresh_url`: an earlier one was refused.
    pub(crate) async fn url(
        &self,
        op: &S3Op<'_>,
        key: &str,
        refresh_url: bool,
    ) -> Result<Url, RequestFailure> {
        match &self.inner.urls {
            UrlSource::S3(bucket) => bucket.url(op, key).await,
            UrlSource::MigrationStore(store) => store.url(self.http(), op, key, refresh_url).await,
        }
    }

    /// Asks until there is an answer worth having, by the table in `class`.
    pub(crate) async fn request(
        &self,
        op: S3Op<'_>,
        key: &str,
        customize: impl Fn(Request) -> Request,
    ) -> Result<HttpResponse, RequestFailure> {
        let retries = self.retries();
        let (mut attempts, mut denied) = (0, false);
        loop {
            let failure = match self.request_once(&op, key, &customize, denied).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            };
            attempts += 1;
            let retryable = match failure.class {
                FailureClass::Busy | FailureClass::ChecksumMismatch => true,
                // A new URL, once: the second refusal is meant.
                FailureClass::Denied => !std::mem::replace(&mut denied, true),
                _ => false,
            };
            if !retryable || attempts > retries.retries_max {
                return Err(failure);
            }
            tokio::time::sleep(retries.delay(attempts)).await;
        }
    }

    async fn request_once(
        &self,
        op: &S3Op<'_>,
        key: &str,
        customize: &impl Fn(Request) -> Request,
        refresh_url: bool,
    ) -> Result<HttpResponse, RequestFailure> {
        let url = self.url(op, key, refresh_url).await?;
        self.http().send(customize(Request::new(op.method(), url))).await
    }
}
