//! A bucket: URLs are signed here.

use std::time::Duration;

use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use reqwest::Url;

use super::S3Op;
use crate::retry::{FailureClass, RequestFailure};

/// Each try signs anew, so a URL need not live longer than the longest part takes.
const URL_TTL: Duration = Duration::from_secs(3600);

/// A bucket, or the part of it below a prefix.
#[derive(Debug)]
pub struct Bucket {
    signer: Signing,
    prefix: String,
}

/// Who signs.
#[derive(Debug)]
enum Signing {
    Keys(Box<AmazonS3>),
    /// Nobody: whoever answers asks for no signature. The bucket's name.
    Unsigned(String),
}

impl Bucket {
    /// The bucket that the signer signs for.
    pub fn new(signer: AmazonS3, prefix: String) -> Self {
        Self { signer: Signing::Keys(Box::new(signer)), prefix }
    }

    /// A bucket behind which no store of the world stands.
    pub fn unsigned(bucket: &str, prefix: String) -> Self {
        Self { signer: Signing::Unsigned(bucket.to_owned()), prefix }
    }

    /// Host and port, once something can be signed without asking anybody.
    pub fn host(&self) -> Option<String> {
        use futures::FutureExt;
        // Static keys are there at once; others have to be fetched, and errors do without the name until then.
        let url = self.url(&S3Op::Get, "x").now_or_never()?.ok()?;
        Some(url.host_str()?.to_owned() + &url.port().map(|port| format!(":{port}")).unwrap_or_default())
    }

    /// The key in the bucket of a key below the prefix.
    pub fn full_key(&self, key: &str) -> String {
        if self.prefix.is_empty() { key.to_owned() } else { format!("{}/{key}", self.prefix) }
    }

    /// The signed URL of a request.
    pub async fn url(&self, op: &S3Op<'_>, key: &str) -> Result<Url, RequestFailure> {
        self.sign(op, key, URL_TTL).await
    }

    /// The signed URL of a request that may be made for so long.
    pub async fn sign(&self, op: &S3Op<'_>, key: &str, ttl: Duration) -> Result<Url, RequestFailure> {
        let full = self.full_key(key);
        let is_listing = matches!(op, S3Op::ListUploads { .. } | S3Op::ListObjects { .. });
        // `Path::from` would turn `~`, `*` and the like into `%7E` in the key itself, where no listing finds it.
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
        // Signing needs the keys only; where they come from a service, that service may fail. Its words may hold secrets.
        signed.map_err(|error| match error {
            object_store::Error::Generic { .. } => {
                RequestFailure::no_response("cannot get the keys to sign with")
            }
            _ => RequestFailure {
                class: FailureClass::Denied,
                message: "cannot sign with these keys".to_owned(),
                no_response: false,
            },
        })
    }
}

fn unsigned_url(bucket: &str, path: &str, query: &[(&str, String)]) -> Result<Url, RequestFailure> {
    let mut url = Url::parse(&format!("https://{bucket}.invalid/{bucket}/{path}"))
        .map_err(|error| RequestFailure::no_response(format!("no URL: {error}")))?;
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
