//! What a migration store answers.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use flotilla_dump::MANIFEST_NAME;
use http::header::AUTHORIZATION;
use rand::Rng;

use super::error::ApiError;
use super::{MigrationStore, cache_id};
use crate::address::validate_id;
use crate::error::ObjstoreError;
use crate::protocol::{
    CompleteRequest, CompleteResponse, CreateMigrationResponse, MultipartRequest, MultipartResponse, OpKind,
    UrlRequest, UrlResponse,
};
use crate::target::S3Op;
use crate::upload::PARTS_MAX;

/// What marks a migration as known.
const CREATED_MARKER: &str = "MIGRATION.json";
/// What marks it as sealed.
const SEALED_MARKER: &str = "UPLOADED.json";
/// Where the dump of a single file goes.
const SINGLE_FILE_NAME: &str = "dump.kvd";
/// The longest key of a file.
const FILE_PATH_BYTES_MAX: usize = 512;
/// The longest id of an upload: the URL of each part repeats it. Amazon's have about 130 bytes.
const UPLOAD_ID_BYTES_MAX: usize = 1024;

type ApiResult<T> = Result<Json<T>, ApiError>;
type StoreState = State<MigrationStore>;

/// Whether whoever asks may make migrations here, and the bucket takes what is written.
pub async fn status(State(store): StoreState, headers: HeaderMap) -> ApiResult<serde_json::Value> {
    store.authorize(&headers)?;
    store.inner.target.check_listable().await?;
    store.inner.target.probe_write().await?;
    Ok(Json(serde_json::json!({ "status": "ready" })))
}

/// Makes a migration.
pub async fn create(State(store): StoreState, headers: HeaderMap) -> ApiResult<CreateMigrationResponse> {
    store.authorize(&headers)?;
    let id = format!("{:032x}", rand::rng().random::<u128>());
    // Nobody else has this id. A create-only write would fail when it is sent again after a lost answer.
    store.inner.target.put(&format!("{id}/{CREATED_MARKER}"), "{}".into(), false).await?;
    cache_id(&store.inner.known_ids, &id);
    let upload_url = store.sign(&S3Op::Put, &id, SINGLE_FILE_NAME).await?;
    tracing::info!("migration created");
    Ok(Json(CreateMigrationResponse { id, upload_url }))
}

/// Begins an upload, or gives out more URLs for one.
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
        return Err(ApiError::invalid(format!("parts {first} to {last}: there are 1 to {PARTS_MAX}")));
    }
    let upload = match request.multipart_upload_id {
        Some(upload) if (1..=UPLOAD_ID_BYTES_MAX).contains(&upload.len()) => upload,
        Some(_) => {
            let detail =
                format!("multipart_upload_id: 1 to {UPLOAD_ID_BYTES_MAX} bytes, or none to begin an upload");
            return Err(ApiError::invalid(detail));
        }
        None => store.inner.target.create_upload(&format!("{id}/{file}"), request.part_count).await?,
    };
    let mut multipart_urls = BTreeMap::new();
    for number in first..=last {
        let url = store.sign(&S3Op::Part { upload: &upload, number }, &id, file).await?;
        multipart_urls.insert(number, url);
    }
    Ok(Json(MultipartResponse { multipart_upload_id: upload, multipart_urls }))
}

/// Completes an upload.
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
    let etag = store.inner.target.complete_upload(&key, upload, &request.multipart_etags).await?;
    Ok(Json(CompleteResponse { etag }))
}

/// Gives out the URL of one request.
pub async fn presign_url(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
    Json(request): Json<UrlRequest>,
) -> ApiResult<UrlResponse> {
    store.authorize(&headers)?;
    match request.op {
        OpKind::Put | OpKind::Delete => store.ensure_writable(&id).await?,
        // An upload that was left over is no part of what is sealed: it can be aborted.
        OpKind::Abort
        | OpKind::Get
        | OpKind::Head
        | OpKind::ListParts
        | OpKind::ListUploads
        | OpKind::ListObjects => store.ensure_exists(&id).await?,
    }
    let op = request.op().ok_or_else(|| ApiError::invalid("the marker does not parse"))?;
    let is_listing = matches!(op, S3Op::ListUploads { .. } | S3Op::ListObjects { .. });
    let file =
        if is_listing { validate_relative_path(&request.file)? } else { validate_file(Some(&request.file))? };
    Ok(Json(UrlResponse { url: store.sign(&op, &id, file).await? }))
}

/// Seals a migration. Idempotent.
pub async fn seal(
    State(store): StoreState,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> ApiResult<serde_json::Value> {
    store.authorize(&headers)?;
    store.ensure_exists(&id).await?;
    let target = &store.inner.target;
    let candidates = [MANIFEST_NAME, SINGLE_FILE_NAME].map(|name| format!("{id}/{name}"));
    if target.head(&candidates[0]).await?.is_none() && target.head(&candidates[1]).await?.is_none() {
        let detail = format!("there is no {MANIFEST_NAME} and no {SINGLE_FILE_NAME} yet: upload it first");
        return Err(ApiError::new(StatusCode::CONFLICT, "Incomplete", detail));
    }
    match target.put(&format!("{id}/{SEALED_MARKER}"), "{}".into(), true).await {
        Ok(_) | Err(ObjstoreError::Exists { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    cache_id(&store.inner.sealed_ids, &id);
    tracing::info!("migration sealed");
    Ok(Json(serde_json::json!({ "status": "uploaded" })))
}

impl MigrationStore {
    /// Whether whoever asks may ask.
    fn authorize(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        let Some(token) = &self.inner.token else { return Ok(()) };
        let presented = headers.get(AUTHORIZATION).map_or(&b""[..], |value| value.as_bytes());
        let expected = format!("Bearer {}", token.0);
        // All bytes are compared, so the time it takes tells nothing but the length.
        let differ = presented.iter().zip(expected.as_bytes()).fold(0, |differ, (a, b)| differ | (a ^ b));
        if differ == 0 && presented.len() == expected.len() {
            return Ok(());
        }
        let detail = "this store asks for a token: set FLOTILLA_STORE_TOKEN where the request comes from";
        Err(ApiError::new(StatusCode::UNAUTHORIZED, "AccessDenied", detail))
    }

    async fn ensure_exists(&self, id: &str) -> Result<(), ApiError> {
        validate_id(id)?;
        if self.inner.known_ids.lock().contains(id) {
            return Ok(());
        }
        if self.inner.target.head(&format!("{id}/{CREATED_MARKER}")).await?.is_none() {
            return Err(ApiError::new(StatusCode::NOT_FOUND, "NoSuchMigration", "no migration has this id"));
        }
        cache_id(&self.inner.known_ids, id);
        Ok(())
    }

    async fn ensure_writable(&self, id: &str) -> Result<(), ApiError> {
        self.ensure_exists(id).await?;
        let sealed = self.inner.sealed_ids.lock().contains(id);
        if sealed || self.inner.target.head(&format!("{id}/{SEALED_MARKER}")).await?.is_some() {
            let detail = "this migration is uploaded and sealed: it can be read, and no longer written";
            return Err(ApiError::new(StatusCode::CONFLICT, "Sealed", detail));
        }
        Ok(())
    }

    async fn sign(&self, op: &S3Op<'_>, id: &str, file: &str) -> Result<String, ApiError> {
        let url = self.inner.bucket.sign(op, &format!("{id}/{file}"), self.inner.url_ttl).await?;
        Ok(url.into())
    }
}

/// The file that a request names, if it may name it.
fn validate_file(name: Option<&str>) -> Result<&str, ApiError> {
    let file = validate_relative_path(name.unwrap_or(SINGLE_FILE_NAME))?;
    let is_plain = file.split('/').all(|part| !part.is_empty());
    if !is_plain || matches!(file, CREATED_MARKER | SEALED_MARKER) {
        return Err(ApiError::invalid("file: a plain path below the migration is expected"));
    }
    Ok(file)
}

/// A path that stays below the migration.
fn validate_relative_path(path: &str) -> Result<&str, ApiError> {
    let plain = path.bytes().all(|byte| byte.is_ascii_graphic()) && path.len() <= FILE_PATH_BYTES_MAX;
    if !plain || path.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(ApiError::invalid(format!(
            "file: a plain path of at most {FILE_PATH_BYTES_MAX} bytes is expected"
        )));
    }
    Ok(path)
}
