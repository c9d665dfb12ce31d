//! Presigned S3 URLs: for the clients of a migration store, and for the two requests that `object_store`
//! lacks, which list multipart uploads and their parts.

use std::time::Duration;

use bytes::Bytes;
use object_store::path::Path;
use object_store::signer::{SignedUrlOptions, Signer};
use reqwest::Url;
use serde::de::DeserializeOwned;

use super::bucket::Presigner;
use super::{Bucket, S3Op};
use crate::retry::RequestFailure;

/// The lifetime of a URL for this process's own use. Each attempt signs a new URL, so it only has to outlast
/// one request.
pub const URL_TTL: Duration = Duration::from_secs(3600);

impl Bucket {
    /// Returns a presigned URL for `op`. For a listing, `key` is the prefix to list. The URL is valid for
    /// `ttl`, or for as long as the migration store decides.
    pub(crate) async fn presign(
        &self,
        op: &S3Op<'_>,
        key: &str,
        ttl: Duration,
    ) -> Result<Url, RequestFailure> {
        let signer = match &self.presigner {
            Presigner::Keys(signer) => signer,
            Presigner::MigrationStore(store) => return store.url(op, key).await,
            Presigner::None => return Err(RequestFailure::not_implemented("the bucket is not on S3")),
        };
        let is_listing = matches!(op, S3Op::ListUploads { .. } | S3Op::ListObjects { .. });
        let path = if is_listing { Path::default() } else { self.path(key)? };
        let options = SignedUrlOptions::new().with_query(query(op, &self.full_key(key)));
        Ok(signer.signed_url_opts(op.method(), &path, ttl, &options).await?)
    }

    /// Fetches one page of a listing of uploads or parts, with retries.
    pub(super) async fn presigned_page<T: DeserializeOwned>(
        &self,
        op: &S3Op<'_>,
        key: &str,
    ) -> Result<T, RequestFailure> {
        let fetch = || async move {
            let url = self.presign(op, key, URL_TTL).await?;
            self.http.send(crate::http::request(op.method(), url.as_str(), Bytes::new())?).await
        };
        let body = self.http.options.retries.run(fetch).await?.into_body();
        quick_xml::de::from_reader(&body[..]).map_err(|_| RequestFailure::invalid_response())
    }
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
