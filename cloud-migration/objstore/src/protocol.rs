//! The JSON messages of the migration store's HTTP API. [`crate::server`] lists the endpoints.
//!
//! The base protocol uploads a dump as a single file: create a *store migration* (the store's record of one
//! upload), upload the file with one PUT or as a multipart upload, and seal the store migration (mark it
//! complete and read-only). Three optional extensions build on it:
//!
//! * The `file` field supports dumps that consist of many files.
//! * The `parts` field requests part URLs in batches, so that they do not expire before they are used.
//! * The `urls` endpoint presigns other S3 requests, such as reads, listings and deletes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::target::S3Op;

/// The response to `POST /api/v2/migration`.
#[derive(Serialize, Deserialize)]
pub struct CreateMigrationResponse {
    /// The store migration id: the migration store's own string id for this upload. It is unrelated to the
    /// controller's numeric cloud migration id.
    pub id: String,
    /// A presigned PUT URL for uploading a single-file dump.
    #[serde(default)]
    pub upload_url: String,
}

/// The body of `PUT .../ID/multipart`, which starts a multipart upload or requests more part URLs.
#[derive(Serialize, Deserialize)]
pub struct MultipartRequest {
    /// The total number of parts.
    pub part_count: u32,
    /// The key relative to the store migration's prefix. `None` means the single-file dump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// An existing upload to issue URLs for. `None` starts a new upload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub multipart_upload_id: Option<String>,
    /// The inclusive range of part numbers to issue URLs for. `None` means all parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parts: Option<[u32; 2]>,
}

/// The response to a [`MultipartRequest`].
#[derive(Serialize, Deserialize)]
pub struct MultipartResponse {
    /// The S3 upload id.
    pub multipart_upload_id: String,
    /// The presigned PUT URLs, by part number.
    pub multipart_urls: BTreeMap<u32, String>,
}

/// The body of `PUT .../ID/multipart/complete`.
#[derive(Serialize, Deserialize)]
pub struct CompleteRequest {
    /// The S3 upload id.
    pub multipart_upload_id: String,
    /// The verbatim ETags, by part number.
    pub multipart_etags: BTreeMap<u32, String>,
    /// The key relative to the store migration's prefix. `None` means the single-file dump.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
}

/// The response to a [`CompleteRequest`].
#[derive(Serialize, Deserialize, Default)]
pub struct CompleteResponse {
    /// The object's ETag.
    #[serde(default)]
    pub etag: String,
}

/// The body of `POST .../ID/urls`, which presigns one S3 request.
#[derive(Serialize, Deserialize)]
pub struct UrlRequest {
    /// The S3 operation to presign.
    pub op: OpKind,
    /// The key relative to the store migration's prefix. For a listing it is a key prefix and may be empty.
    #[serde(default)]
    pub file: String,
    /// The S3 upload id, or the upload id marker for [`OpKind::ListUploads`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub upload: String,
    /// The pagination marker of a listing: a part number, a key or a continuation token.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub marker: String,
}

/// The S3 operations that the `urls` endpoint presigns.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum OpKind {
    /// PutObject.
    Put,
    /// GetObject.
    Get,
    /// HeadObject.
    Head,
    /// DeleteObject.
    Delete,
    /// ListParts.
    ListParts,
    /// AbortMultipartUpload.
    Abort,
    /// ListMultipartUploads.
    ListUploads,
    /// ListObjectsV2.
    ListObjects,
}

/// The response to a [`UrlRequest`].
#[derive(Serialize, Deserialize)]
pub struct UrlResponse {
    /// The presigned URL.
    pub url: String,
}

/// The body of an error response.
#[derive(Serialize, Deserialize)]
pub struct ErrorResponse {
    /// A machine-readable error code, the same as S3's where one applies.
    pub code: String,
    /// A human-readable description.
    pub message: String,
}

impl UrlRequest {
    /// Builds the request for `op` on `key`. `Create`, `Part` and `Complete` have their own endpoints and
    /// must not be passed here.
    pub(crate) fn from_op(op: &S3Op<'_>, key: &str) -> Self {
        let (op, upload, marker) = match op {
            S3Op::Put | S3Op::Create | S3Op::Complete { .. } | S3Op::Part { .. } => {
                (OpKind::Put, "", String::new())
            }
            S3Op::Get => (OpKind::Get, "", String::new()),
            S3Op::Head => (OpKind::Head, "", String::new()),
            S3Op::Delete => (OpKind::Delete, "", String::new()),
            S3Op::ListParts { upload, after } => (OpKind::ListParts, *upload, after.to_string()),
            S3Op::Abort { upload } => (OpKind::Abort, *upload, String::new()),
            S3Op::ListUploads { key, upload } => (OpKind::ListUploads, *upload, (*key).to_owned()),
            S3Op::ListObjects { token } => (OpKind::ListObjects, "", (*token).to_owned()),
        };
        Self { op, file: key.to_owned(), upload: upload.to_owned(), marker }
    }

    /// Returns the requested operation, or `None` if the `ListParts` marker is not a number.
    pub(crate) fn op(&self) -> Option<S3Op<'_>> {
        let upload = &self.upload[..];
        let marker = &self.marker[..];
        Some(match self.op {
            OpKind::Put => S3Op::Put,
            OpKind::Get => S3Op::Get,
            OpKind::Head => S3Op::Head,
            OpKind::Delete => S3Op::Delete,
            OpKind::ListParts => S3Op::ListParts { upload, after: marker.parse().ok()? },
            OpKind::Abort => S3Op::Abort { upload },
            OpKind::ListUploads => S3Op::ListUploads { key: marker, upload },
            OpKind::ListObjects => S3Op::ListObjects { token: marker },
        })
    }
}
