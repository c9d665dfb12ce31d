//! The client of a migration store. See [`crate::server`] for the protocol.

use std::collections::BTreeMap;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Uri};
use object_store::path::Path;
use parking_lot::Mutex;
use reqwest::Url;
use serde::de::DeserializeOwned;

use super::{S3Op, Target};
use crate::address::STORE_PATH;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::http::HttpClient;
use crate::protocol::{
    CompleteRequest, CompleteResponse, CreateMigrationResponse, MultipartRequest, MultipartResponse,
    UrlRequest, UrlResponse,
};
use crate::reloading::Reloading;
use crate::retry::{FailureClass, RequestFailure};

/// The number of part URLs requested at a time. A larger batch would risk expiring before it is used.
const PART_URL_BATCH: u32 = 64;

/// A client for one store migration at a migration store. The methods that return a
/// [`RequestFailure`] do not retry.
pub struct StoreClient {
    http: HttpClient,
    base: String,
    id: Option<String>,
    token: Reloading<Option<HeaderValue>>,
    /// Presigned part URLs that have not been used yet, by upload id and part number.
    part_urls: Mutex<BTreeMap<(String, u32), Url>>,
}

impl std::fmt::Debug for StoreClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreClient").field("base", &self.base).finish_non_exhaustive()
    }
}

impl StoreClient {
    pub fn new(
        base: &str,
        id: Option<String>,
        credentials: &Credentials,
        http: HttpClient,
    ) -> Result<Self, ObjstoreError> {
        let header = |token: &str| {
            let mut value = HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| {
                ObjstoreError::Credentials("FLOTILLA_STORE_TOKEN has invalid characters".to_owned())
            })?;
            value.set_sensitive(true);
            Ok::<_, ObjstoreError>(value)
        };
        let token = Reloading::new(credentials, move |latest| latest.store_token().map(header).transpose())?;
        Ok(Self { http, base: base.to_owned(), id, token, part_urls: Mutex::default() })
    }

    pub fn host(&self) -> String {
        let url = Url::parse(&self.base).ok();
        let host = url.as_ref().and_then(Url::host_str).unwrap_or("the migration store").to_owned();
        host + &url.and_then(|url| url.port()).map(|port| format!(":{port}")).unwrap_or_default()
    }

    /// Strips everything up to and including `<id>/` from a full bucket key. The client does not know the
    /// migration store's own prefix, so it searches for the id.
    pub fn relative_key<'a>(&self, full: &'a str) -> Option<&'a str> {
        let id_prefix = format!("{}/", self.id.as_ref()?);
        let at = if full.starts_with(&id_prefix) { 0 } else { full.find(&format!("/{id_prefix}"))? + 1 };
        full.get(at + id_prefix.len()..)
    }

    /// Sends `body` as JSON to `resource`, a path under [`STORE_PATH`], and parses the JSON response.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        resource: &str,
        body: &impl serde::Serialize,
    ) -> Result<T, RequestFailure> {
        let url = format!("{}{STORE_PATH}{resource}", self.base);
        let json = serde_json::to_vec(body)
            .map_err(|_| RequestFailure::refused("cannot encode the request as JSON"))?;
        let mut request = crate::http::request(method, &url, Bytes::from(json))?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if let Some(token) = self.token.get() {
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        let response = self.http.send(request).await?;
        serde_json::from_slice(response.body()).map_err(|_| {
            RequestFailure::refused("invalid response; check that the URL points to a migration store")
        })
    }

    fn migration_path(&self, rest: &str) -> Result<String, RequestFailure> {
        let id = self.id.as_ref().ok_or_else(|| {
            RequestFailure::refused("the upload is not registered with the migration store")
        })?;
        Ok(format!("/{id}{rest}"))
    }

    /// Calls the migration store's own API, with retries.
    async fn with_retries<T, F: Future<Output = Result<T, RequestFailure>>>(
        &self,
        operation: &str,
        request: impl Fn() -> F,
    ) -> Result<T, ObjstoreError> {
        let result = self.http.options.retries.run(request).await;
        result.map_err(|failure| failure.into_error(operation, "the store migration", &self.host()))
    }

    /// Checks that the migration store is ready to accept a store migration.
    pub async fn check_ready(&self) -> Result<(), ObjstoreError> {
        self.with_retries("checking the migration store", || self.status()).await
    }

    async fn status(&self) -> Result<(), RequestFailure> {
        use FailureClass::{NoSuchKey, NotImplemented, Refused};
        let response = match self.call::<serde_json::Value>(Method::GET, "", &()).await {
            Ok(response) if response["status"] == "ready" => return Ok(()),
            Ok(_) => "the status is not `ready`".to_owned(),
            Err(failure) if matches!(failure.class, NoSuchKey | Refused | NotImplemented) => failure.message,
            Err(failure) => return Err(failure),
        };
        Err(RequestFailure::refused(format!(
            "{response}; the server is not a working migration store, so use the address of `flotilla \
             migration store`, or s3://bucket/prefix for a bucket"
        )))
    }

    /// Returns the presigned equivalent of an unsigned S3 request, whose path is the key.
    pub async fn presign(&self, method: &Method, uri: &Uri) -> Result<Uri, RequestFailure> {
        let invalid = || RequestFailure::refused("the migration store cannot presign this request");
        let url = Url::parse(&uri.to_string()).map_err(|_| invalid())?;
        let query: BTreeMap<String, String> = url.query_pairs().into_owned().collect();
        let parameter = |name: &str| query.get(name).map_or("", String::as_str);
        let path = Path::from_url_path(uri.path()).map_err(|_| invalid())?;
        let mut key: &str = path.as_ref();
        let op = match (method.as_str(), query.get("uploadId")) {
            ("GET", None) if query.contains_key("list-type") => {
                key = parameter("prefix");
                S3Op::ListObjects { token: parameter("continuation-token") }
            }
            ("GET", None) => S3Op::Get,
            ("HEAD", None) => S3Op::Head,
            ("PUT", None) => S3Op::Put,
            ("PUT", Some(upload)) => {
                S3Op::Part { upload, number: parameter("partNumber").parse().map_err(|_| invalid())? }
            }
            ("DELETE", None) => S3Op::Delete,
            ("DELETE", Some(upload)) => S3Op::Abort { upload },
            _ => return Err(invalid()),
        };
        self.url(&op, key).await?.as_str().parse().map_err(|_| invalid())
    }

    /// Returns a presigned URL for `op`. A cached part URL is used only once, so a retry gets a new one.
    pub async fn url(&self, op: &S3Op<'_>, key: &str) -> Result<Url, RequestFailure> {
        if let S3Op::Part { upload, number } = op {
            return self.part_url(key, upload, *number).await;
        }
        let response: UrlResponse =
            self.call(Method::POST, &self.migration_path("/urls")?, &UrlRequest::from_op(op, key)).await?;
        parse_url(&response.url)
    }

    async fn part_url(&self, key: &str, upload: &str, number: u32) -> Result<Url, RequestFailure> {
        let cached = self.part_urls.lock().remove(&(upload.to_owned(), number));
        if let Some(url) = cached {
            return Ok(url);
        }
        let last = number.saturating_add(PART_URL_BATCH - 1).min(crate::PARTS_MAX as u32);
        self.fetch_part_urls(key, Some(upload), last, [number, last]).await?;
        let url = self.part_urls.lock().remove(&(upload.to_owned(), number));
        url.ok_or_else(|| RequestFailure::refused("the migration store returned no URL for this part"))
    }

    /// Caches the URLs of the inclusive range `parts` of `upload`, or of a new upload. Returns the upload id.
    async fn fetch_part_urls(
        &self,
        key: &str,
        upload: Option<&str>,
        part_count: u32,
        parts: [u32; 2],
    ) -> Result<String, RequestFailure> {
        let request = MultipartRequest {
            part_count,
            file: Some(key.to_owned()),
            multipart_upload_id: upload.map(ToOwned::to_owned),
            parts: Some(parts),
        };
        let MultipartResponse { multipart_upload_id, multipart_urls } =
            self.call(Method::PUT, &self.migration_path("/multipart")?, &request).await?;
        let mut part_urls = self.part_urls.lock();
        for (number, url) in multipart_urls {
            part_urls.insert((multipart_upload_id.clone(), number), parse_url(&url)?);
        }
        Ok(multipart_upload_id)
    }

    /// Starts a multipart upload, caches the first batch of part URLs and returns the upload id.
    pub async fn create(&self, key: &str, part_count: u32) -> Result<String, ObjstoreError> {
        let create = || self.fetch_part_urls(key, None, part_count, [1, part_count.min(PART_URL_BATCH)]);
        self.with_retries(&S3Op::Create.describe(key), create).await
    }

    /// Completes a multipart upload and returns the object's ETag.
    pub async fn complete(
        &self,
        key: &str,
        upload: &str,
        etags: &BTreeMap<u32, String>,
    ) -> Result<String, RequestFailure> {
        self.part_urls.lock().retain(|(upload_id, _), _| upload_id != upload);
        let request = CompleteRequest {
            multipart_upload_id: upload.to_owned(),
            multipart_etags: etags.clone(),
            file: Some(key.to_owned()),
        };
        let done: CompleteResponse =
            self.call(Method::PUT, &self.migration_path("/multipart/complete")?, &request).await?;
        Ok(done.etag)
    }
}

fn parse_url(url: &str) -> Result<Url, RequestFailure> {
    Url::parse(url).map_err(|_| RequestFailure::refused("the migration store returned an invalid URL"))
}

impl Target {
    /// Registers a new store migration with the migration store and returns its id. Returns `None` for a
    /// bucket, which needs no registration.
    ///
    /// To use the id, set [`Location::external_id`](crate::Location::external_id) and open the target again.
    ///
    /// # Errors
    /// Returns a [request error](ObjstoreError#request-errors), [`ObjstoreError::NotFound`] if the server
    /// responds with 404, or [`ObjstoreError::Invalid`] if the returned id is malformed.
    pub async fn register(&self) -> Result<Option<String>, ObjstoreError> {
        let Some(store) = self.migration_store() else { return Ok(None) };
        let empty = serde_json::json!({});
        let register = || store.call::<CreateMigrationResponse>(Method::POST, "", &empty);
        let created = store.with_retries("registering the upload", register).await?;
        crate::address::validate_id(&created.id)?;
        Ok(Some(created.id))
    }

    /// Marks the store migration as complete and read-only at the migration store. Idempotent, and a no-op
    /// for a bucket.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Refused`] if the manifest has not been uploaded, [`ObjstoreError::NotFound`]
    /// if the store migration id is unknown, or another [request error](ObjstoreError#request-errors).
    pub async fn seal(&self) -> Result<(), ObjstoreError> {
        let Some(store) = self.migration_store() else { return Ok(()) };
        let seal = || async move {
            let path = store.migration_path("/uploaded")?;
            store.call::<serde_json::Value>(Method::PUT, &path, &serde_json::json!({})).await
        };
        store.with_retries("sealing the store migration", seal).await.map(drop)
    }

    /// Returns the migration store if the target has no store migration id yet, and so cannot have objects.
    pub(super) fn unregistered_store(&self) -> Option<&StoreClient> {
        self.migration_store().filter(|store| store.id.is_none())
    }

    fn migration_store(&self) -> Option<&StoreClient> {
        self.bucket()?.migration_store()
    }
}
