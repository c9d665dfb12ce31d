//! Presigns S3 URLs locally, with the `object_store` crate.

use std::time::Duration;

use futures::future::BoxFuture;
use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use reqwest::Url;

use super::S3Op;
use crate::retry::{FailureClass, RequestFailure};

/// The lifetime of a URL for this process's own use. Each attempt signs a new URL, so it only has to outlast
/// one request.
const URL_TTL: Duration = Duration::from_secs(3600);

/// Signs URLs for the keys under one prefix of a bucket.
#[derive(Debug)]
pub struct Bucket {
    signer: Signing,
    prefix: String,
}

#[derive(Debug)]
enum Signing {
    Keys(Box<AmazonS3>),
    /// No signature, for an in-process store. Holds the bucket name.
    Unsigned(String),
}

impl Bucket {
    /// Creates a URL signer for `prefix` in the bucket that `signer` is configured for.
    pub fn new(signer: AmazonS3, prefix: String) -> Self {
        Self { signer: Signing::Keys(Box::new(signer)), prefix }
    }

    /// Creates a source of unsigned URLs for an in-process store.
    pub fn unsigned(bucket: &str, prefix: String) -> Self {
        Self { signer: Signing::Unsigned(bucket.to_owned()), prefix }
    }

    /// Returns the endpoint's host and port, or `None` if signing a URL would need network I/O.
    pub fn host(&self) -> Option<String> {
        use futures::FutureExt;
        // Signing completes immediately with static credentials. Other credentials must be fetched first, and
        // then error messages go without the host name.
        let url = self.url(&S3Op::Get, "x").now_or_never()?.ok()?;
        Some(url.host_str()?.to_owned() + &url.port().map(|port| format!(":{port}")).unwrap_or_default())
    }

    /// Prepends the prefix to a relative key.
    pub fn full_key(&self, key: &str) -> String {
        if self.prefix.is_empty() { key.to_owned() } else { format!("{}/{key}", self.prefix) }
    }

    /// Returns a presigned URL for `op` that is valid for [`URL_TTL`].
    pub async fn url(&self, op: &S3Op<'_>, key: &str) -> Result<Url, RequestFailure> {
        self.sign(op, key, URL_TTL).await
    }

    /// Returns a presigned URL for `op` that is valid for `ttl`. For a listing, `key` is the prefix to list.
    pub fn sign<'a>(
        &'a self,
        op: &'a S3Op<'a>,
        key: &'a str,
        ttl: Duration,
    ) -> BoxFuture<'a, Result<Url, RequestFailure>> {
        Box::pin(async move {
            let full = self.full_key(key);
            let is_listing = matches!(op, S3Op::ListUploads { .. } | S3Op::ListObjects { .. });
            // `Path::from` would percent-encode characters such as `~` and `*` in the key itself, and a listing
            // by the original prefix would then miss the object.
            let path = Path::parse(if is_listing { "" } else { &full }).map_err(|error| RequestFailure {
                class: FailureClass::Refused,
                message: error.to_string(),
                no_response: false,
            })?;
            let signer = match &self.signer {
                Signing::Keys(signer) => signer,
                Signing::Unsigned(bucket) => return unsigned_url(bucket, path.as_ref(), &query(op, &full)),
            };
            let options = SignedUrlOptions::new().with_query(query(op, &full));
            let signed = signer.signed_url_opts(op.method(), &path, ttl, &options).await;
            // Signing fails mainly when a credential provider, such as the instance metadata service, is
            // unavailable. Discard the error text, because it may contain secrets.
            signed.map_err(|error| match error {
                object_store::Error::Generic { .. } => {
                    RequestFailure::no_response("cannot fetch credentials to sign the request")
                }
                _ => RequestFailure {
                    class: FailureClass::Denied,
                    message: "cannot sign the request with these credentials".to_owned(),
                    no_response: false,
                },
            })
        })
    }
}

fn unsigned_url(bucket: &str, path: &str, query: &[(&str, String)]) -> Result<Url, RequestFailure> {
    let mut url = Url::parse(&format!("https://{bucket}.invalid/{bucket}/{path}"))
        .map_err(|error| RequestFailure::no_response(format!("invalid URL: {error}")))?;
    if !query.is_empty() {
        url.query_pairs_mut().extend_pairs(query);
    }
    Ok(url)
}

fn query(op: &S3Op<'_>, full: &str) -> Vec<(&'static str, String)> {
    match op {
        S3Op::Put | S3Op::Get | S3Op::Head | S3Op::Delete => Vec::new(),
        S3Op::Create => vec![("uploads", String::new())],
        S3Op::Part { upload, number } => {
            vec![("partNumber", number.to_string()), ("uploadId", (*upload).to_owned())]
        }
        S3Op::ListParts { upload, after: 0 } => vec![("uploadId", (*upload).to_owned())],
        S3Op::ListParts { upload, after } => {
            vec![("part-number-marker", after.to_string()), ("uploadId", (*upload).to_owned())]
        }
        S3Op::Complete { upload } | S3Op::Abort { upload } => vec![("uploadId", (*upload).to_owned())],
        S3Op::ListUploads { key: "", .. } => vec![("prefix", full.to_owned()), ("uploads", String::new())],
        S3Op::ListUploads { key, upload } => vec![
            ("key-marker", (*key).to_owned()),
            ("prefix", full.to_owned()),
            ("upload-id-marker", (*upload).to_owned()),
            ("uploads", String::new()),
        ],
        S3Op::ListObjects { token: "" } => vec![("list-type", "2".to_owned()), ("prefix", full.to_owned())],
        S3Op::ListObjects { token } => vec![
            ("continuation-token", (*token).to_owned()),
            ("list-type", "2".to_owned()),
            ("prefix", full.to_owned()),
        ],
    }
}
