//! The migration store's request handlers.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use flotilla_dump::MANIFEST_NAME;
use http::header::{AUTHORIZATION, ORIGIN};
use rand::Rng;

use super::error::ApiError;
use super::{MigrationStore, cache_id};
use crate::address::validate_id;
use crate::error::ObjstoreError;
use crate::protocol::{
    CompleteRequest, CompleteResponse, CreateMigrationResponse, MultipartRequest, MultipartResponse, OpKind,
    UrlRequest, UrlResponse,
};
use crate::target::{Bucket, S3Op, WriteMode};
use crate::upload::PARTS_MAX;

/// The marker object that records that a store migration exists.
const CREATED_MARKER: &str = "MIGRATION.json";
/// The marker object that records that a store migration is sealed (complete and read-only).
const SEALED_MARKER: &str = "UPLOADED.json";
/// The file name used when a request does not specify one.
const SINGLE_FILE_NAME: &str = "dump.kvd";
/// The maximum length of a key relative to the store migration's prefix.
const FILE_PATH_BYTES_MAX: usize = 512;
/// The maximum length of an upload id, which is repeated in up to 10,000 part URLs per response. AWS upload
/// ids are about 130 bytes long.
const UPLOAD_ID_BYTES_MAX: usize = 1024;

type ApiResult<T> = Result<Json<T>, ApiError>;
type StoreState = State<Arc<MigrationStore>>;

/// Checks that the client is authorized and that the bucket can be listed, written and read.
pub async fn status(State(store): StoreState, headers: HeaderMap) -> ApiResult<serde_json::Value> {
    store.authorize(&headers)?;
    store.bucket().check_listable().await?;
    store.target.probe_write().await?;
    Ok(Json(serde_json::json!({ "status": "ready" })))
}

/// Creates a store migration with a random id.
pub async fn create(State(store): StoreState, headers: HeaderMap) -> ApiResult<CreateMigrationResponse> {
    store.authorize(&headers)?;
    let id = format!("{:032x}", rand::rng().random::<u128>());
    // The id is unique, so an unconditional write is safe. A create-only write would fail if it were retried
    // after a lost response.
    store.target.put(&format!("{id}/{CREATED_MARKER}"), "{}".into(), WriteMode::Overwrite).await?;
    cache_id(&store.known_ids, &id);
    let upload_url = store.sign(&S3Op::Put, &id, SINGLE_FILE_NAME).await?;
    tracing::info!("store migration created");
    Ok(Json(CreateMigrationResponse { id, upload_url }))
}

/// Starts a multipart upload, or issues more part URLs for an existing one.
pub async fn multipart(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(request): Json<MultipartRequest>,
) -> ApiResult<MultipartResponse> {
    store.authorize(&headers)?;
    store.ensure_writable(&id).await?;
    let file = validate_file(request.file.as_deref())?;
    let [first, last] = request.parts.unwrap_or([1, request.part_count]);
    if first == 0 || last < first || u64::from(last) > PARTS_MAX || u64::from(request.part_count) > PARTS_MAX
    {
        return Err(ApiError::invalid(format!(
            "invalid part range {first} to {last}: part numbers and part_count must be 1 to {PARTS_MAX}"
        )));
    }
    let upload = match request.multipart_upload_id {
        Some(upload) if (1..=UPLOAD_ID_BYTES_MAX).contains(&upload.len()) => upload,
        Some(_) => {
            let detail = format!(
                "multipart_upload_id: must be 1 to {UPLOAD_ID_BYTES_MAX} bytes; omit it to start an upload"
            );
            return Err(ApiError::invalid(detail));
        }
        None => store.bucket().create_upload(&format!("{id}/{file}"), request.part_count).await?,
    };
    let mut multipart_urls = BTreeMap::new();
    for number in first..=last {
        let url = store.sign(&S3Op::Part { upload: &upload, number }, &id, file).await?;
        multipart_urls.insert(number, url);
    }
    Ok(Json(MultipartResponse { multipart_upload_id: upload, multipart_urls }))
}

/// Completes a multipart upload.
pub async fn complete(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(request): Json<CompleteRequest>,
) -> ApiResult<CompleteResponse> {
    store.authorize(&headers)?;
    store.ensure_writable(&id).await?;
    let key = format!("{id}/{}", validate_file(request.file.as_deref())?);
    let upload = &request.multipart_upload_id;
    let etag = store.bucket().complete_upload(&key, upload, &request.multipart_etags).await?;
    Ok(Json(CompleteResponse { etag }))
}

/// Issues a presigned URL for one S3 request.
pub async fn presign_url(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(request): Json<UrlRequest>,
) -> ApiResult<UrlResponse> {
    store.authorize(&headers)?;
    match request.op {
        OpKind::Put | OpKind::Delete => store.ensure_writable(&id).await?,
        // An incomplete upload is not part of the dump, so it may be aborted even after sealing.
        OpKind::Abort
        | OpKind::Get
        | OpKind::Head
        | OpKind::ListParts
        | OpKind::ListUploads
        | OpKind::ListObjects => store.ensure_exists(&id).await?,
    }
    let op = request.op().ok_or_else(|| ApiError::invalid("marker: must be a part number"))?;
    let is_listing = matches!(op, S3Op::ListUploads { .. } | S3Op::ListObjects { .. });
    let file =
        if is_listing { validate_relative_path(&request.file)? } else { validate_file(Some(&request.file))? };
    Ok(Json(UrlResponse { url: store.sign(&op, &id, file).await? }))
}

/// Seals a store migration, after which no more URLs for writing or deleting are issued. Idempotent.
pub async fn seal(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> ApiResult<serde_json::Value> {
    store.authorize(&headers)?;
    store.ensure_exists(&id).await?;
    let target = &store.target;
    let candidates = [MANIFEST_NAME, SINGLE_FILE_NAME].map(|name| format!("{id}/{name}"));
    if target.head(&candidates[0]).await?.is_none() && target.head(&candidates[1]).await?.is_none() {
        let detail = format!("cannot seal the upload: upload {MANIFEST_NAME} or {SINGLE_FILE_NAME} first");
        return Err(ApiError::new(StatusCode::CONFLICT, "Incomplete", detail));
    }
    match target.put(&format!("{id}/{SEALED_MARKER}"), "{}".into(), WriteMode::CreateOnly).await {
        Ok(()) | Err(ObjstoreError::Exists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    cache_id(&store.sealed_ids, &id);
    tracing::info!("store migration sealed");
    Ok(Json(serde_json::json!({ "status": "uploaded" })))
}

impl MigrationStore {
    /// Checks the request's bearer token, and that it is not from a web page.
    fn authorize(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if headers.contains_key(ORIGIN) {
            let detail = "a migration store does not serve web pages; send no Origin header";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "CrossOrigin", detail));
        }
        let presented = headers.get(AUTHORIZATION).map_or(&b""[..], |value| value.as_bytes());
        let expected = format!("Bearer {}", self.token.get());
        // Compare in constant time, so that timing reveals at most the token's length.
        let differ = presented.iter().zip(expected.as_bytes()).fold(0, |differ, (a, b)| differ | (a ^ b));
        if differ == 0 && presented.len() == expected.len() {
            return Ok(());
        }
        Err(ApiError::new(StatusCode::UNAUTHORIZED, "AccessDenied", "missing or wrong bearer token"))
    }

    async fn ensure_exists(&self, id: &str) -> Result<(), ApiError> {
        validate_id(id)?;
        if self.known_ids.lock().contains(id) {
            return Ok(());
        }
        if self.target.head(&format!("{id}/{CREATED_MARKER}")).await?.is_none() {
            return Err(ApiError::new(
                StatusCode::NOT_FOUND,
                "NoSuchMigration",
                "unknown store migration id",
            ));
        }
        cache_id(&self.known_ids, id);
        Ok(())
    }

    async fn ensure_writable(&self, id: &str) -> Result<(), ApiError> {
        self.ensure_exists(id).await?;
        let sealed = self.sealed_ids.lock().contains(id);
        if sealed || self.target.head(&format!("{id}/{SEALED_MARKER}")).await?.is_some() {
            let detail = "the store migration is sealed and read-only";
            return Err(ApiError::new(StatusCode::CONFLICT, "Sealed", detail));
        }
        Ok(())
    }

    fn bucket(&self) -> &Bucket {
        self.target.bucket().expect("`new` accepts only a bucket")
    }

    async fn sign(&self, op: &S3Op<'_>, id: &str, file: &str) -> Result<String, ApiError> {
        let url = self.bucket().presign(op, &format!("{id}/{file}"), self.url_ttl).await?;
        Ok(url.into())
    }
}

/// Returns the requested file name or the default. Rejects empty path segments and the marker objects.
fn validate_file(name: Option<&str>) -> Result<&str, ApiError> {
    let file = validate_relative_path(name.unwrap_or(SINGLE_FILE_NAME))?;
    let is_plain = file.split('/').all(|part| !part.is_empty());
    if !is_plain || matches!(file, CREATED_MARKER | SEALED_MARKER) {
        return Err(ApiError::invalid("file: must not be a reserved name or have empty path segments"));
    }
    Ok(file)
}

/// Checks that `path` is printable ASCII, is not too long and cannot escape the store migration's prefix.
fn validate_relative_path(path: &str) -> Result<&str, ApiError> {
    let plain = path.bytes().all(|byte| byte.is_ascii_graphic()) && path.len() <= FILE_PATH_BYTES_MAX;
    if !plain || path.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(ApiError::invalid(format!(
            "file: must be at most {FILE_PATH_BYTES_MAX} printable ASCII characters, without spaces and \
             without `.` or `..` segments"
        )));
    }
    Ok(path)
}
