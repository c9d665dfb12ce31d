//! A key prefix in a bucket, and the `object_store` client for its cloud.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::AzureConfigKey;
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode};

use super::connector::{Connector, Route, Streamed};
use super::login::{self, no_retries};
use super::store::StoreClient;
use super::{Backend, Download, ListedObject, ListedUpload, ObjectMeta, S3Op, StoredBytes, WriteMode};
use crate::address::Cloud;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::http::HttpClient;
use crate::retry::RequestFailure;
use crate::upload::{OpenUpload, UploadedObject};

/// The limit on a key, an upload id or a page token. `object_store` panics if a URL exceeds 64 KiB.
const URL_FIELD_BYTES_MAX: usize = 4096;

/// What the clients of all three clouds can do.
pub trait Client: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Client for T {}

/// The keys under one prefix of a bucket.
pub struct Bucket {
    /// It does not retry.
    pub(super) client: Box<dyn Client>,
    pub(super) presigner: Presigner,
    pub(super) http: HttpClient,
    /// The host and port, for error messages.
    host: String,
    prefix: String,
}

/// The source of presigned S3 URLs.
pub enum Presigner {
    /// The bucket is not on S3.
    None,
    /// This process's credentials.
    Keys(AmazonS3),
    MigrationStore(Arc<StoreClient>),
}

// The clients would print their credentials.
impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Bucket").field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

impl Bucket {
    /// Opens the bucket `name`, whichever bucket the settings name. No request is sent.
    pub(super) fn open(
        cloud: Cloud,
        name: &str,
        prefix: &str,
        credentials: &Credentials,
        http: HttpClient,
        host: String,
    ) -> Result<Self, ObjstoreError> {
        crate::http::install_crypto_provider();
        let connector = |route| Connector { http: http.clone(), route };
        let invalid = |_: object_store::Error| login::invalid_settings(cloud);
        let mut presigner = Presigner::None;
        let client: Box<dyn Client> = match cloud {
            Cloud::S3 => {
                let keys = login::provider(cloud, name, credentials, &http, login::s3)?;
                let builder = login::s3_builder(credentials, name).with_credentials(keys.clone());
                // The signature covers the body through its MD5, which is computed off the runtime's threads.
                let builder = builder.with_unsigned_payload(true).with_disable_bulk_delete(true);
                let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
                let region = region.unwrap_or_else(|| "us-east-1".to_owned());
                let builder = builder.with_http_connector(connector(Route::S3 { keys, region }));
                let client = builder.build().map_err(invalid)?;
                presigner = Presigner::Keys(client.clone());
                Box::new(client)
            }
            Cloud::Gcs => {
                let keys = login::provider(cloud, name, credentials, &http, login::gcs)?;
                let builder = login::gcs_builder(credentials, name).with_credentials(keys);
                Box::new(builder.with_http_connector(connector(Route::Gcs)).build().map_err(invalid)?)
            }
            Cloud::Azure => {
                let keys = login::provider(cloud, name, credentials, &http, login::azure)?;
                let builder = login::azure_builder(credentials, name).with_credentials(keys.clone());
                let account = builder.get_config_value(&AzureConfigKey::AccountName).unwrap_or_default();
                let builder = builder.with_http_connector(connector(Route::Azure { keys, account }));
                Box::new(builder.build().map_err(invalid)?)
            }
        };
        Ok(Self { client, presigner, http, host, prefix: prefix.to_owned() })
    }

    /// Opens the S3 bucket behind a migration store. The URL of each request is replaced by a presigned one.
    pub(super) fn behind(store: StoreClient, http: HttpClient) -> Self {
        let host = store.host();
        let store = Arc::new(store);
        let client = AmazonS3Builder::new()
            .with_bucket_name("presigned")
            .with_endpoint("https://presigned.invalid")
            .with_virtual_hosted_style_request(true)
            .with_skip_signature(true)
            .with_disable_bulk_delete(true)
            .with_retry(no_retries())
            .with_http_connector(Connector { http: http.clone(), route: Route::Presigned(store.clone()) })
            .build()
            .expect("the settings are constant");
        Self {
            client: Box::new(client),
            presigner: Presigner::MigrationStore(store),
            http,
            host,
            prefix: String::new(),
        }
    }

    /// Prepends the prefix to a relative key.
    pub(super) fn full_key(&self, key: &str) -> String {
        if self.prefix.is_empty() { key.to_owned() } else { format!("{}/{key}", self.prefix) }
    }

    /// Returns the path of the object with a relative key.
    pub(super) fn path(&self, key: &str) -> Result<Path, RequestFailure> {
        // `Path::from` would percent-encode characters such as `~` and `*` in the key itself, and a listing
        // by the original prefix would then miss the object.
        Ok(Path::parse(url_field(&self.full_key(key))?).map_err(object_store::Error::from)?)
    }

    /// Converts a full bucket key to a key relative to the target, or returns `None` if it is outside
    /// `prefix`.
    ///
    /// Some stores return keys outside the requested prefix. They must be filtered out, because callers
    /// delete the keys that a listing returns.
    pub(super) fn relative_key(&self, full: &str, prefix: &str) -> Option<String> {
        let key = match self.migration_store() {
            Some(store) => store.relative_key(full)?,
            None => full.strip_prefix(&self.full_key(""))?,
        };
        key.starts_with(prefix).then(|| key.to_owned())
    }

    pub(super) fn migration_store(&self) -> Option<&StoreClient> {
        match &self.presigner {
            Presigner::MigrationStore(store) => Some(store),
            Presigner::Keys(_) | Presigner::None => None,
        }
    }

    pub(crate) fn to_error(&self, failure: RequestFailure, op: &S3Op<'_>, key: &str) -> ObjstoreError {
        failure.into_error(&op.describe(key), key, &self.host)
    }

    /// Sends `request` with retries. `op` and `key` describe it in errors.
    pub(super) async fn send<T, F: Future<Output = Result<T, RequestFailure>>>(
        &self,
        op: S3Op<'_>,
        key: &str,
        request: impl Fn() -> F,
    ) -> Result<T, ObjstoreError> {
        self.http.options.retries.run(request).await.map_err(|failure| self.to_error(failure, &op, key))
    }

    /// Writes an object, without retrying, and returns its ETag.
    pub(crate) async fn put_once(
        &self,
        key: &str,
        bytes: Bytes,
        mode: WriteMode,
    ) -> Result<String, RequestFailure> {
        let mode = match mode {
            WriteMode::Overwrite => PutMode::Overwrite,
            WriteMode::CreateOnly => PutMode::Create,
        };
        let written = self.client.put_opts(&self.path(key)?, bytes.into(), mode.into()).await?;
        written.e_tag.ok_or_else(RequestFailure::invalid_response)
    }

    async fn head_once(&self, key: &str) -> Result<object_store::ObjectMeta, RequestFailure> {
        let path = self.path(key)?;
        match self.client.head(&path).await.map_err(RequestFailure::from) {
            // The cause is in the body, which only the response to a GET has.
            Err(failure) if failure.lacks_code() => {
                let mut options = GetOptions::default();
                options.extensions.insert(Streamed);
                Ok(self.client.get_opts(&path, options).await?.meta)
            }
            other => other,
        }
    }

    /// Checks that the bucket exists and that the credentials allow listing it.
    pub(crate) async fn check_listable(&self) -> Result<(), ObjstoreError> {
        self.list_page("probe-", None).await.map(drop)
    }

    async fn list_page(
        &self,
        prefix: &str,
        token: Option<&str>,
    ) -> Result<PaginatedListResult, ObjstoreError> {
        let list = || async move {
            let prefix = url_field(&self.full_key(prefix))?;
            let page_token = token.map(url_field).transpose()?;
            let options =
                PaginatedListOptions { page_token, max_keys: Some(1000), ..PaginatedListOptions::default() };
            Ok(self.client.list_paginated((!prefix.is_empty()).then_some(&prefix[..]), options).await?)
        };
        self.send(S3Op::ListObjects { token: "" }, prefix, list).await
    }
}

#[async_trait]
impl Backend for Bucket {
    async fn put_stored(&self, key: &str, bytes: StoredBytes, mode: WriteMode) -> Result<(), ObjstoreError> {
        self.send(S3Op::Put, key, || self.put_once(key, bytes.0.clone(), mode)).await.map(drop)
    }

    async fn put_file(&self, upload: OpenUpload<'_>) -> Result<UploadedObject, ObjstoreError> {
        upload.send_to(self).await
    }

    async fn download(&self, key: &str, from: u64) -> Result<Download, ObjstoreError> {
        let range = (from > 0).then_some(GetRange::Offset(from));
        let mut options = GetOptions { range, ..GetOptions::default() };
        options.extensions.insert(Streamed);
        let get = async { Ok(self.client.get_opts(&self.path(key)?, options).await?) };
        let object = get.await.map_err(|failure| self.to_error(failure, &S3Op::Get, key))?;
        let length = object.range.end - object.range.start;
        let idle_timeout = self.http.options.idle_timeout;
        let chunks = stream::try_unfold(object.into_stream(), move |mut body| async move {
            match tokio::time::timeout(idle_timeout, body.try_next()).await {
                Ok(next) => Ok(next?.map(|chunk| (chunk, body))),
                Err(_) => Err(RequestFailure::no_response(format!("no data received for {idle_timeout:?}"))),
            }
        });
        let key = key.to_owned();
        let host = self.host.clone();
        let chunks =
            chunks.map_err(move |failure| failure.into_error(&S3Op::Get.describe(&key), &key, &host));
        Ok(Download { length, chunks: chunks.boxed() })
    }

    async fn head(&self, key: &str) -> Result<Option<ObjectMeta>, ObjstoreError> {
        match self.send(S3Op::Head, key, || self.head_once(key)).await {
            Ok(found) => Ok(Some(ObjectMeta { length: found.size, etag: found.e_tag.unwrap_or_default() })),
            // A HEAD response has no body with an error code, so a missing bucket looks like this too.
            Err(ObjstoreError::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn delete(&self, key: &str) -> Result<(), ObjstoreError> {
        let delete = || async move { Ok(self.client.delete(&self.path(key)?).await?) };
        match self.send(S3Op::Delete, key, delete).await {
            Err(ObjstoreError::NotFound { .. }) => Ok(()),
            other => other.map_err(ObjstoreError::of_deletion),
        }
    }

    async fn list_some_objects(
        &self,
        prefix: &str,
        count: usize,
    ) -> Result<Vec<ListedObject>, ObjstoreError> {
        let mut found = Vec::new();
        let mut token = None;
        loop {
            let page = self.list_page(prefix, token.as_deref()).await?;
            found.extend(page.result.objects.into_iter().filter_map(|object| {
                let key = self.relative_key(object.location.as_ref(), prefix)?;
                Some(ListedObject { key, size: object.size })
            }));
            token = page.page_token.filter(|next| !next.is_empty() && Some(next) != token.as_ref());
            if token.is_none() || found.len() >= count {
                found.sort_by(|a, b| a.key.cmp(&b.key));
                return Ok(found);
            }
        }
    }

    async fn list_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError> {
        self.list_multipart(prefix).await
    }

    async fn is_upload_empty(&self, upload: &ListedUpload) -> Result<bool, ObjstoreError> {
        Ok(self.list_parts(&upload.key, &upload.upload_id).await?.is_some_and(|parts| parts.is_empty()))
    }

    async fn abort_upload(&self, key: &str, upload: &str) -> Result<(), ObjstoreError> {
        self.abort_multipart(key, upload).await.map_err(ObjstoreError::of_deletion)
    }

    fn bucket(&self) -> Option<&Bucket> {
        Some(self)
    }
}

/// Returns `text` if it is short enough for a URL.
pub fn url_field(text: &str) -> Result<String, RequestFailure> {
    if text.len() > URL_FIELD_BYTES_MAX {
        return Err(RequestFailure::refused(format!(
            "a key, upload id or page token exceeds {URL_FIELD_BYTES_MAX} bytes"
        )));
    }
    Ok(text.to_owned())
}
