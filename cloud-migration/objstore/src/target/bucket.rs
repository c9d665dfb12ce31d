//! A key prefix in a bucket, and the `object_store` client for its cloud.

use std::sync::Arc;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{ObjectStore, RetryConfig};

use super::connector::{Connector, Route};
use super::store::StoreClient;
use crate::address::Cloud;
use crate::credentials::Credentials;
use crate::error::ObjstoreError;
use crate::http::HttpClient;
use crate::retry::RequestFailure;

/// The limit on a key, an upload id or a page token. `object_store` panics if a URL exceeds 64 KiB.
const URL_FIELD_BYTES_MAX: usize = 4096;

/// What the clients of all three clouds can do.
pub trait Client: ObjectStore + MultipartStore + PaginatedListStore {}

impl<T: ObjectStore + MultipartStore + PaginatedListStore> Client for T {}

/// The keys under one prefix of a bucket.
pub struct Bucket {
    /// It does not retry.
    pub client: Box<dyn Client>,
    pub presigner: Presigner,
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

fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

impl Bucket {
    /// Opens the bucket `name`, whichever bucket the settings name. No request is sent.
    pub fn open(
        cloud: Cloud,
        name: &str,
        prefix: &str,
        credentials: &Credentials,
        http: &HttpClient,
    ) -> Result<Self, ObjstoreError> {
        credentials.validate(cloud)?;
        crate::http::install_crypto_provider();
        let connector = |route| Connector { http: http.clone(), route };
        // Discard the `object_store` error, because it may quote a secret value.
        let invalid = |_: object_store::Error| {
            ObjstoreError::Credentials(format!(
                "the {}* settings are invalid; check the account, the key and any file that they name",
                cloud.settings_prefix()
            ))
        };
        // The builders share no trait. The first client only lends its source of credentials to the second.
        macro_rules! build {
            ($builder:expr, |$keys:ident| $route:expr) => {{
                let builder = $builder.with_retry(no_retries());
                let first = builder.clone().with_http_connector(connector(Route::Credentials)).build();
                let $keys = first.map_err(invalid)?.credentials().clone();
                let builder = builder.with_credentials($keys.clone());
                builder.with_http_connector(connector($route)).build().map_err(invalid)?
            }};
        }
        let mut presigner = Presigner::None;
        let client: Box<dyn Client> = match cloud {
            Cloud::S3 => {
                let builder =
                    credentials.configure(cloud, AmazonS3Builder::new(), AmazonS3Builder::with_config);
                // The signature covers the body through its MD5, which is computed off the runtime's threads.
                let builder = builder.with_unsigned_payload(true).with_disable_bulk_delete(true);
                let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
                let region = region.unwrap_or_else(|| "us-east-1".to_owned());
                let client = build!(builder.with_bucket_name(name), |keys| Route::S3 { keys, region });
                presigner = Presigner::Keys(client.clone());
                Box::new(client)
            }
            Cloud::Gcs => {
                let builder = GoogleCloudStorageBuilder::new();
                let builder = credentials.configure(cloud, builder, GoogleCloudStorageBuilder::with_config);
                Box::new(build!(builder.with_bucket_name(name), |keys| Route::Gcs))
            }
            Cloud::Azure => {
                let builder = MicrosoftAzureBuilder::new();
                let builder = credentials.configure(cloud, builder, MicrosoftAzureBuilder::with_config);
                let account = builder.get_config_value(&AzureConfigKey::AccountName).unwrap_or_default();
                Box::new(build!(builder.with_container_name(name), |keys| Route::Azure { keys, account }))
            }
        };
        Ok(Self { client, presigner, prefix: prefix.to_owned() })
    }

    /// Opens the S3 bucket behind a migration store. The URL of each request is replaced by a presigned one.
    pub fn behind(store: StoreClient, http: &HttpClient) -> Self {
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
        Self { client: Box::new(client), presigner: Presigner::MigrationStore(store), prefix: String::new() }
    }

    /// Prepends the prefix to a relative key.
    pub fn full_key(&self, key: &str) -> String {
        if self.prefix.is_empty() { key.to_owned() } else { format!("{}/{key}", self.prefix) }
    }

    /// Returns the path of the object with a relative key.
    pub fn path(&self, key: &str) -> Result<Path, RequestFailure> {
        // `Path::from` would percent-encode characters such as `~` and `*` in the key itself, and a listing
        // by the original prefix would then miss the object.
        Ok(Path::parse(url_field(&self.full_key(key))?).map_err(object_store::Error::from)?)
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
