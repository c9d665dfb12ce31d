//! [`Target`], the client for the location of one dump.
//!
//! A target stores its bytes in a [`Backend`], and adds what is the same for all of them: encryption, the
//! manifest ([`objects`]) and [`cleanup`].
//!
//! | backend | how it works |
//! |---|---|
//! | [`directory`] | Each object is a file. |
//! | [`bucket`] | `object_store` builds each request, and the [`connector`] sends it. |
//! | a bucket behind a migration [`store`] | The connector first has the service [`presign`] each request. |

mod backend;
mod bucket;
mod cleanup;
mod connector;
mod directory;
mod external_account;
mod login;
mod multipart;
mod objects;
mod presign;
mod store;

use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use http::Method;

use crate::address::TargetAddress;
use crate::credentials::Credentials;
use crate::encryption::Keyring;
use crate::error::ObjstoreError;
use crate::http::{HttpClient, InProcessService};
use crate::retry::RetryPolicy;

pub use backend::{Backend, Download, ListedObject, ListedUpload, ObjectMeta, StoredBytes};
pub use bucket::Bucket;
pub(crate) use directory::Directory;
pub(crate) use multipart::ListedPart;
use store::StoreClient;

/// What error messages call a store whose host is not known.
const UNKNOWN_HOST: &str = "the store";

/// The URL of a target and the source of its credentials.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Location {
    /// `s3://bucket/prefix` (or `gs://`, `az://`), `file:///path`, or the URL of a migration store.
    pub url: String,
    /// The credentials file. `None` reads the credentials from the environment.
    pub credentials_file: Option<PathBuf>,
    /// The id returned by [`Target::register`], which overrides any id in `url`. Ignored for a bucket.
    pub external_id: Option<String>,
}

/// The timeout and the retry policy of requests to a target.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions {
    /// A request fails if no data is sent or received for this long. The default is 60 s.
    pub idle_timeout: Duration,
    /// The retry limit and backoff.
    pub retries: RetryPolicy,
}

impl Default for RequestOptions {
    fn default() -> Self {
        Self { idle_timeout: Duration::from_secs(60), retries: RetryPolicy::default() }
    }
}

/// What a write does if its object or file already exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteMode {
    /// It replaces the existing one.
    Overwrite,
    /// It fails and changes nothing.
    CreateOnly,
}

/// A client for the bucket prefix, directory or migration store that holds one dump. Clones share
/// connections.
///
/// It dereferences to its [`Backend`]. All keys that its methods take or return are relative to the target's
/// prefix.
#[derive(Clone, Debug)]
pub struct Target {
    address: Arc<TargetAddress>,
    backend: Arc<dyn Backend>,
    retries: RetryPolicy,
    keys: Arc<Keyring>,
}

impl Deref for Target {
    type Target = dyn Backend;

    fn deref(&self) -> &Self::Target {
        &*self.backend
    }
}

/// An S3 operation and its parameters, apart from the object key, for presigning and error messages.
///
/// `upload` is a multipart upload id. `after`, `token` and both fields of `ListUploads` are pagination
/// markers, which are zero or empty for the first page.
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
    /// Returns the HTTP method.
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

    /// Describes the operation for error messages.
    pub(crate) fn describe(&self, key: &str) -> String {
        match self {
            Self::Put => format!("writing {key}"),
            Self::Get => format!("reading {key}"),
            Self::Head => format!("reading the metadata of {key}"),
            Self::Delete => format!("deleting {key}"),
            Self::Create => format!("starting the multipart upload of {key}"),
            // The caller passes part number 0 if it does not know which of its concurrent parts failed.
            Self::Part { number: 0, .. } => format!("uploading a part of {key}"),
            Self::Part { number, .. } => format!("uploading part {number} of {key}"),
            Self::ListParts { .. } => format!("listing the parts of {key}"),
            Self::Complete { .. } => format!("completing the multipart upload of {key}"),
            Self::Abort { .. } => format!("aborting the multipart upload of {key}"),
            Self::ListUploads { .. } => "listing multipart uploads".to_owned(),
            Self::ListObjects { .. } => "listing objects".to_owned(),
        }
    }
}

impl Target {
    /// Loads the credentials for `location` and opens the target. No request is sent.
    ///
    /// # Errors
    /// Fails as [`Credentials::load`] and [`Self::with_credentials`] do.
    pub fn open(location: &Location, options: RequestOptions) -> Result<Self, ObjstoreError> {
        Self::with_credentials(location, &Credentials::load(location.credentials_file.as_deref())?, options)
    }

    /// Like [`Self::open`], for a location that a remote caller has chosen. If it is a directory outside the
    /// `roots`, every operation fails with [`ObjstoreError::Invalid`].
    ///
    /// # Errors
    /// Fails as [`Self::open`] does, and with [`ObjstoreError::Invalid`] for a migration store that the
    /// credentials do not list in [`STORE_URL_VAR`](crate::STORE_URL_VAR).
    pub fn open_within(
        location: &Location,
        options: RequestOptions,
        roots: Arc<[PathBuf]>,
    ) -> Result<Self, ObjstoreError> {
        let credentials = Credentials::load_for_caller(location.credentials_file.as_deref())?;
        if let TargetAddress::MigrationStore { base, .. } = location.url.parse()? {
            credentials.check_store_allowed(&base)?;
        }
        Self::new(location, &credentials, options, Some(roots))
    }

    /// Opens a target whose requests go to `service` instead of the network. No credentials are needed.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if the URL is invalid.
    pub fn in_process(location: &Location, service: InProcessService) -> Result<Self, ObjstoreError> {
        let address: TargetAddress = location.url.parse()?;
        let options = RequestOptions::default();
        let http = HttpClient::in_process(service, options);
        let TargetAddress::Bucket { cloud, bucket, prefix } = &address else {
            return Err(ObjstoreError::Invalid("an in-process store has only buckets".to_owned()));
        };
        let unsigned = Credentials::default()
            .with("AWS_ACCESS_KEY_ID", "none")
            .with("AWS_SECRET_ACCESS_KEY", "none")
            .with("AWS_SKIP_SIGNATURE", "true");
        let backend =
            Arc::new(Bucket::open(*cloud, bucket, prefix, &unsigned, http, UNKNOWN_HOST.to_owned())?);
        Ok(Self { address: Arc::new(address), backend, retries: options.retries, keys: Arc::default() })
    }

    /// Opens a target with the given credentials, ignoring `location.credentials_file`.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Invalid`] if the URL or the external id is invalid, and
    /// [`ObjstoreError::Credentials`] if the credentials are incomplete or invalid.
    pub fn with_credentials(
        location: &Location,
        credentials: &Credentials,
        options: RequestOptions,
    ) -> Result<Self, ObjstoreError> {
        Self::new(location, credentials, options, None)
    }

    fn new(
        location: &Location,
        credentials: &Credentials,
        options: RequestOptions,
        roots: Option<Arc<[PathBuf]>>,
    ) -> Result<Self, ObjstoreError> {
        let mut address: TargetAddress = location.url.parse()?;
        if let (TargetAddress::MigrationStore { id, .. }, Some(external)) =
            (&mut address, &location.external_id)
        {
            crate::address::validate_id(external)?;
            *id = Some(external.clone());
        }
        let http = HttpClient::new(options, credentials.root_certificates(&address)?);
        let backend: Arc<dyn Backend> = match &address {
            TargetAddress::Bucket { cloud, bucket, prefix } => {
                let host = credentials.host(*cloud).unwrap_or_else(|| UNKNOWN_HOST.to_owned());
                Arc::new(Bucket::open(*cloud, bucket, prefix, credentials, http, host)?)
            }
            TargetAddress::Directory { path } => {
                Arc::new(Directory::new(path.clone(), roots, options.idle_timeout))
            }
            TargetAddress::MigrationStore { base, id } => {
                let store = StoreClient::new(base, id.clone(), credentials, http.clone())?;
                Arc::new(Bucket::behind(store, http))
            }
        };
        let keys = Arc::new(credentials.keyring()?);
        Ok(Self { address: Arc::new(address), backend, retries: options.retries, keys })
    }

    /// Returns the keys with which [`Self::put`] encrypts, and [`Self::get`] and [`Self::read_file`] decrypt.
    /// All other methods see the stored bytes.
    pub fn keys(&self) -> &Keyring {
        &self.keys
    }

    /// Makes [`Self::put`] encrypt with the key `id`, or fail as [`Keyring::write_key`] does.
    pub fn with_write_key(self, id: &str) -> Self {
        Self { keys: Arc::new(self.keys.with_write_key(id)), ..self }
    }

    /// Returns the target's address, which contains no secrets.
    pub fn address(&self) -> &TargetAddress {
        &self.address
    }

    pub(crate) fn retries(&self) -> RetryPolicy {
        self.retries
    }
}
