//! The object-store client of cloud migration: it uploads, verifies and downloads dumps.
//!
//! ```text
//!   local .kvd file --> Uploader --> Target --> S3
//!                                      |
//!                                      `------> migration store --> S3
//! ```
//!
//! A [`Target`] is either an S3 bucket, for which this crate signs URLs, or a [`MigrationStore`], a service
//! that holds the credentials and hands out presigned URLs. Either way a request is one HTTP exchange with a
//! presigned URL, so retries ([`FailureClass`], [`RetryPolicy`]) and integrity checks are implemented once.
//! [`Uploader`] sends files, in parts if they are large, and resumes interrupted uploads. [`BaselineClient`] is
//! the baseline that benchmarks compare it with.
//!
//! # Invariants
//!
//! * An upload counts as done only after its ETag has been compared with the MD5 of the local data.
//! * Credentials, tokens and presigned URLs never appear in errors, logs or `Debug` output.
//! * Bodies are streamed in chunks, so memory use does not grow with the size of the data.
//!
//! The file format is in `flotilla-dump`. The node decides when files are uploaded and records the progress
//! that [`UploadEvents`] reports.

mod address;
mod baseline;
mod cpu_limit;
mod credentials;
mod download;
mod error;
mod gc;
mod http;
mod protocol;
mod retry;
mod server;
mod target;
mod upload;
mod verify;
mod xml;

pub use address::{STORE_PATH, TargetAddress};
pub use baseline::BaselineClient;
pub use cpu_limit::with_cpu_permit;
pub use credentials::{Credentials, INSTANCE_PROFILE_VAR, STORE_TOKEN_VAR};
pub use download::{DumpItem, DumpStream};
pub use error::ObjstoreError;
pub use gc::Orphans;
pub use http::InProcessService;
pub use retry::{FailureClass, RetryPolicy};
pub use server::{MigrationStore, ServerOptions};
pub use target::{Download, Location, ObjectMeta, Registration, RequestOptions, Target};
pub use upload::{
    LocalFile, LocalFiles, MultipartUpload, NoopUploadEvents, PART_BYTES_MAX, PART_BYTES_MIN, PARTS_MAX,
    ResumeState, SystemFiles, UploadEvents, UploadJob, UploadLimits, UploadedObject, Uploader, part_bytes,
};
pub use verify::{NoopVerifyEvents, VerifyEvents, VerifyReport};
#[doc(hidden)]
pub use xml::fuzz as fuzz_xml;
pub use xml::{ListedObject, ListedPart, ListedUpload};
