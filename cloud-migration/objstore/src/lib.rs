//! The object-store client of cloud migration: it uploads, verifies and downloads dumps.
//!
//! ```text
//!   local .kvd file --> Uploader --> Target --> S3, GCS or Azure
//!                                      |
//!                                      `------> migration store --> S3
//! ```
//!
//! A *dump* is a backup of a cluster: a set of `.kvd` files and a manifest that lists them. The file format
//! is in `flotilla-dump`. A [`Target`] is the place that holds one dump. It is either a bucket and a key
//! prefix, or a [`MigrationStore`], an HTTP service that holds an S3 bucket's credentials and issues
//! presigned URLs. Either way, the `object_store` crate builds the requests and parses the responses. This
//! crate sends them, so that timeouts, limits and retries ([`FailureClass`], [`RetryPolicy`]) are the same
//! everywhere. A target can also be a directory, in which each object is a file. All three implement
//! [`Backend`].
//!
//! # Layout of a target
//!
//! ```text
//!   MANIFEST.json                           written last; its presence marks the dump as complete
//!   m<id>-a<attempt>-<cluster>/             the migration directory: the key prefix of one attempt
//!       plan.json
//!       g<gid>/s<shard>-<n>.kvd
//! ```
//!
//! # Usage
//!
//! * **Backup.** [`Target::check_writable`] is the preflight check, and [`Target::register`] obtains an id
//!   from a migration store. An [`Uploader`] uploads each file and reports to [`UploadEvents`], so that the
//!   caller can persist the progress and resume on any node. [`Target::put_manifest`] commits the dump, and
//!   [`Target::seal`] makes it read-only at a migration store.
//! * **Restore.** [`Target::get_manifest`] lists the files, and [`Target::read_file`] streams their rows.
//! * **Maintenance.** [`Target::verify`] checks a dump without a cluster. [`Target::find_orphans`] finds the
//!   objects and multipart uploads that failed cloud migrations left behind.
//!
//! # Invariants
//!
//! * ETags are opaque. Contents are compared by their BLAKE3 digest.
//! * An existing manifest is never overwritten.
//! * Credentials, tokens and presigned URLs never appear in errors, logs or `Debug` output.
//! * A target that a remote caller has chosen ([`Target::open_within`]) is contacted only at an endpoint that
//!   the credentials name, or at a URL that such an endpoint has presigned. Redirects are not followed.
//! * An open target follows its credentials file, and never changes its endpoint.
//! * The host's metadata service is contacted only with [`INSTANCE_PROFILE_VAR`].
//! * Writing a backup needs no deletion and no overwrite, because a bucket may forbid both.
//! * Downloads are streamed, and uploads hold only the requests in flight in memory.
//!
//! # Limits
//!
//! * Incomplete multipart uploads can be listed, and so cleaned up, only on S3.
//! * On a current-thread Tokio runtime, which the simulator uses, disk reads run inline and a downloaded file
//!   is buffered in memory. This keeps the order of events deterministic.

mod address;
mod cause;
mod chain;
mod claims;
mod cpu_limit;
mod credentials;
mod credentials_file;
mod download;
mod encryption;
mod error;
mod gc;
mod http;
mod protocol;
mod reloading;
mod retry;
mod server;
mod target;
mod upload;
mod verify;

pub use address::{Cloud, STORE_PATH, TargetAddress};
pub use cause::Cause;
pub use chain::{ChainReport, RestorableRange};
pub use claims::{Claims, Ownership, Writer};
pub use cpu_limit::with_cpu_permit;
pub use credentials::{
    Credentials, INSTANCE_PROFILE_VAR, STORE_TOKEN_VAR, STORE_URL_VAR, is_misspelled_backup_key,
};
pub use download::{DumpItem, DumpStream};
pub use encryption::{BACKUP_KEY_VAR, BackupKey, EncryptingWriter, Keyring};
pub use error::ObjstoreError;
pub use gc::Orphans;
pub use http::InProcessService;
pub use retry::{FailureClass, RequestFailure, RetryPolicy};
pub use server::{MigrationStore, ServerOptions};
pub use target::{
    Backend, Bucket, Download, ListedObject, ListedUpload, Location, ObjectMeta, RequestOptions, StoredBytes,
    Target, WriteMode,
};
pub use upload::{
    LocalFile, LocalFiles, MultipartUpload, OpenUpload, PART_BYTES_MAX, PART_BYTES_MIN, PARTS_MAX,
    ResumeState, SystemFiles, UploadEvents, UploadJob, UploadLimits, UploadedObject, Uploader, part_bytes,
};
pub use verify::{VerifyDepth, VerifyReport};
