//! The crate's error type, with stable error codes and retryability.
//!
//! Errors never contain credentials or presigned URLs. They describe a request only by its purpose, and a
//! response only by its HTTP status and the store's error code and message.

use std::io;
use std::path::PathBuf;

use flotilla_dump::{ChainError, DumpError, ManifestError};

use crate::cause::Cause;
use crate::retry::FailureClass;

/// The failure of an operation on a target.
///
/// # Request errors
///
/// Any method that sends a request can fail with [`Unreachable`](Self::Unreachable), [`Busy`](Self::Busy),
/// [`Denied`](Self::Denied), [`Misconfigured`](Self::Misconfigured), [`NoBucket`](Self::NoBucket) or
/// [`Refused`](Self::Refused), and one that deletes also with [`Undeletable`](Self::Undeletable). Other docs
/// in this crate call these *request errors*. Unless a method says otherwise, it has already retried
/// transient failures according to its [`RetryPolicy`](crate::RetryPolicy).
#[derive(thiserror::Error, Debug)]
pub enum ObjstoreError {
    /// The target URL or the store migration id is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The credentials are missing, unreadable or invalid.
    #[error("credentials: {0}")]
    Credentials(String),
    /// The encryption key of a backup is missing, or there is a key and the backup is not encrypted.
    #[error("{0}")]
    Key(String),
    /// An encrypted object is not what was written under its name.
    #[error(
        "{key}: {}; the object was changed, truncated or replaced, use another copy",
        describe_damage(*offset)
    )]
    NotAuthentic {
        /// The object's key.
        key: String,
        /// The offset of the chunk in the stored object, or 0 for the header.
        offset: u64,
    },
    /// No complete response arrived. The store may or may not have executed the request.
    #[error(
        "{operation}: no response from {host}: {detail}; check the address and that the store is running"
    )]
    Unreachable {
        /// A description of the request, such as `reading MANIFEST.json`.
        operation: String,
        /// The host and port of the store.
        host: String,
        /// The transport error or timeout.
        detail: String,
    },
    /// The store is throttling requests or failed internally (HTTP 408, 429 or 5xx).
    #[error("{operation}: the store is overloaded or unavailable ({message}); try again later")]
    Busy {
        /// A description of the request.
        operation: String,
        /// The HTTP status and the store's error code and message.
        message: String,
    },
    /// The store rejected the credentials, the signature or the token.
    #[error("{operation}: access denied ({message}); {cause}")]
    Denied {
        /// A description of the request.
        operation: String,
        /// The HTTP status and the store's error code and message.
        message: String,
        /// What the error code says.
        cause: Cause,
    },
    /// A setting does not suit the store, such as the region or the trusted CAs.
    #[error("{operation}: {cause} ({message})")]
    Misconfigured {
        /// A description of the request.
        operation: String,
        /// The HTTP status and the store's error code and message, or the TLS error.
        message: String,
        /// What the error code or the TLS error says.
        cause: Cause,
    },
    /// The credentials are valid, but a policy or a retention lock forbids the deletion.
    #[error(
        "{operation}: the bucket forbids deletion ({message}); use credentials that may delete, or let a \
         lifecycle rule free the space"
    )]
    Undeletable {
        /// A description of the request.
        operation: String,
        /// The HTTP status and the store's error code and message.
        message: String,
    },
    /// The bucket does not exist.
    #[error("{operation}: the bucket does not exist ({message}); create it or correct the URL")]
    NoBucket {
        /// A description of the request.
        operation: String,
        /// The HTTP status and the store's error code and message.
        message: String,
    },
    /// The object does not exist.
    #[error("{key}: object not found")]
    NotFound {
        /// The object's key.
        key: String,
    },
    /// The object already exists and must not be overwritten.
    #[error(
        "{key} already exists, and a dump is never overwritten; choose another prefix or \
         delete the existing dump"
    )]
    Exists {
        /// The object's key.
        key: String,
    },
    /// The store rejected the request, or sent an unusable response, and a retry will not help.
    #[error("{operation}: the request failed ({message})")]
    Refused {
        /// A description of the request.
        operation: String,
        /// The store's status, error code and message, or the problem with its response.
        message: String,
        /// [`FailureClass::NotImplemented`], [`FailureClass::Sealed`] or [`FailureClass::Refused`].
        class: FailureClass,
    },
    /// Data was corrupted or lost in transfer, or the store lost a multipart upload. A retry may succeed.
    #[error("{key}: {detail}")]
    Mismatch {
        /// The object's key.
        key: String,
        /// A description of the mismatch.
        detail: String,
    },
    /// A stored object does not match its entry in the manifest.
    #[error("{key}: {detail}; the object was replaced or is corrupt, use another copy of the dump")]
    ManifestMismatch {
        /// The object's key.
        key: String,
        /// A description of the mismatch.
        detail: String,
    },
    /// An I/O operation on a target that is a directory failed.
    #[error("cannot {verb} {}: {source}; {}", path.display(), directory_advice(source))]
    Directory {
        /// The operation, such as `write`.
        verb: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A local I/O operation failed.
    #[error("{}: {source}", path.display())]
    Local {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A local dump file no longer has the length or digest that was recorded when it was written.
    #[error("{}: {detail}; the file is corrupt and must be dumped again", path.display())]
    LocalCorrupt {
        /// The path of the file.
        path: PathBuf,
        /// A description of the mismatch.
        detail: String,
    },
    /// A downloaded dump file is corrupt, unreadable or in an unsupported format.
    #[error(transparent)]
    Dump(#[from] DumpError),
    /// The manifest is corrupt or in an unsupported format.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// An object of a continuous backup is corrupt or in an unsupported format.
    #[error("{key}: {error}")]
    Chain {
        /// The object's key.
        key: String,
        /// The check that failed.
        error: ChainError,
    },
    /// [`UploadEvents::created`](crate::UploadEvents::created) failed, so the multipart upload was aborted.
    #[error("multipart upload aborted because its id could not be recorded: {0}")]
    NotRecorded(String),
    /// The caller cancelled the operation, or the runtime is shutting down.
    #[error("cancelled")]
    Cancelled,
}

fn describe_damage(offset: u64) -> String {
    match offset {
        0 => "the header is damaged".to_owned(),
        _ => format!("the chunk at byte {offset} fails authentication"),
    }
}

fn directory_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::NotADirectory => {
            "a backup is a directory, not a file: name one, or load an exported file with `flotilla import`"
        }
        _ => "check that the directory is mounted, and its permissions and free space",
    }
}

impl ObjstoreError {
    /// Recovers the error that a reader or writer of `file` wrapped in an I/O error.
    pub(crate) fn from_io(file: &str, error: io::Error) -> Self {
        let other = |source| Self::Dump(DumpError::Io { file: file.to_owned(), source });
        error.downcast::<Self>().unwrap_or_else(other)
    }

    /// Converts the error of a request that deletes something.
    pub(crate) fn of_deletion(self) -> Self {
        match self {
            Self::Denied { operation, message, cause } if cause.is_protection() => {
                Self::Undeletable { operation, message }
            }
            other => other,
        }
    }

    /// Returns true if the store may have refused a write only because its object exists.
    pub(crate) fn may_forbid_overwrite(&self) -> bool {
        matches!(self, Self::Denied { cause, .. } if cause.is_protection())
    }

    /// Returns a stable, machine-readable error code.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Invalid(_) => "target_invalid",
            Self::Credentials(_) => "target_credentials",
            Self::Unreachable { .. } => "target_unreachable",
            Self::Busy { .. } => "target_busy",
            Self::Denied { .. } => "target_denied",
            Self::Misconfigured { .. } => "target_misconfigured",
            Self::Undeletable { .. } => "target_undeletable",
            Self::NoBucket { .. } => "target_no_bucket",
            Self::NotFound { .. } => "object_missing",
            Self::Exists { .. } => "target_exists",
            Self::Refused { .. } => "target_refused",
            Self::Mismatch { .. } => "object_mismatch",
            Self::ManifestMismatch { .. } | Self::NotAuthentic { .. } => "dump_damaged",
            Self::Key(_) => "encryption_key",
            Self::Directory { .. } => "target_io",
            Self::Local { .. } => "local_io",
            Self::LocalCorrupt { .. } => "local_damaged",
            Self::Dump(error) if error.is_corruption() => "dump_damaged",
            Self::Dump(DumpError::UnsupportedFormat { .. })
            | Self::Manifest(ManifestError::UnsupportedFormat { .. }) => "dump_newer",
            Self::Dump(_) => "dump_unreadable",
            Self::Manifest(_) => "manifest_damaged",
            Self::Chain { error: ChainError::Corrupt(_), .. } => "dump_damaged",
            Self::Chain { .. } => "dump_newer",
            Self::NotRecorded(_) => "unrecorded",
            Self::Cancelled => "cancelled",
        }
    }

    /// Returns true if the error shows that the dump is missing or invalid, and false if the dump merely
    /// could not be checked.
    pub fn is_corruption(&self) -> bool {
        match self {
            Self::NotFound { .. } | Self::ManifestMismatch { .. } | Self::Mismatch { .. } => true,
            Self::Dump(error) => error.is_corruption(),
            Self::Manifest(_) | Self::Chain { .. } | Self::NotAuthentic { .. } => true,
            _ => false,
        }
    }

    /// Returns true if a stored object is missing or invalid, so that reading it again will not help.
    pub fn is_damage(&self) -> bool {
        self.is_corruption() && !self.is_retryable()
    }

    /// Returns true if a later retry may succeed without operator intervention.
    pub fn is_retryable(&self) -> bool {
        use ObjstoreError as E;
        match self {
            E::Unreachable { .. } | E::Busy { .. } | E::Mismatch { .. } | E::NotRecorded(_) => true,
            E::Local { .. } | E::LocalCorrupt { .. } | E::Cancelled => true,
            E::Invalid(_) | E::Credentials(_) | E::Denied { .. } | E::NoBucket { .. } => false,
            E::NotFound { .. } | E::Exists { .. } | E::Refused { .. } | E::ManifestMismatch { .. } => false,
            E::Misconfigured { .. } | E::Undeletable { .. } => false,
            E::Dump(error) => matches!(error, DumpError::Io { .. }),
            E::Manifest(_) | E::Chain { .. } | E::Key(_) | E::NotAuthentic { .. } => false,
            E::Directory { source, .. } => {
                use io::ErrorKind as K;
                let is_full = matches!(source.kind(), K::StorageFull | K::QuotaExceeded | K::FileTooLarge);
                let is_denied = matches!(source.kind(), K::PermissionDenied | K::ReadOnlyFilesystem);
                let is_bad_path =
                    matches!(source.kind(), K::NotADirectory | K::IsADirectory | K::InvalidInput);
                !(is_full || is_denied || is_bad_path)
            }
        }
    }
}
