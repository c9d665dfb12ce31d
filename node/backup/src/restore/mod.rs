//! Restores a backup into an empty cluster, which may have any number of groups and shards.
//!
//! ```text
//!   check the backup --> open in the controller --> open in every group --> load the dump and verify it
//!      --> add the increments, if there are any --> publish in the controller --> every group serves
//!                                   \--> or abandon: every group is empty again
//! ```
//!
//! Every step is idempotent, and each shard records which batches of which file it has imported, so a restore
//! can resume on any node. Nothing is served until one controller command publishes all of it. A corrupt
//! dump, or a cluster that is not empty, abandons the restore.
//!
//! The *driver* is the node that takes the steps from opening the groups to publishing:
//!
//! * For a continuous backup, it is the `follower` on the controller's leader. The request only waits.
//! * For a single dump, it is the node that has received the `request`. If that node fails, the CLI repeats
//!   the request on another. The leader cannot take over, because the controller's record of such a restore
//!   has neither the credentials' name nor the migration store's id.
//!
//! | module | purpose |
//! |---|---|
//! | `service`, `request`, `continuous` | handle the requests, and report their `progress` |
//! | `steps` | opens, publishes and abandons |
//! | `dump` | loads a dump: the `readers` share its files, and the `importer` commits their batches |
//! | `follower` | drives the restore of a continuous backup, one `round` of increments after another |
//! | `promotion` | opens a standby, and records that in the backup for its source |
//! | `source` | decides whether the source of a standby may still be running |
//! | `users` | adds the backup's users and roles, and keeps secured data out of an open cluster |
//! | [`refill`] | loads single shards during a recovery from a lost quorum |

mod continuous;
mod dump;
pub mod follower;
mod importer;
mod progress;
pub mod promotion;
mod readers;
pub mod refill;
mod request;
mod round;
mod service;
mod source;
mod steps;
mod users;

use std::time::Duration;

use flotilla_cloud_migration::JobFailure;
use flotilla_dump::DumpError;
use flotilla_env::Backoff;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::ChangeCode;
use flotilla_proto::restore_v1::RunRequest;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::BackupContext;
use crate::job_client::JobRpcError;
use crate::target::RequestedLocation;

pub use service::RestoreHandler;

/// The maximum number of attempts at one step. It allows for leader elections and slow disks.
const ATTEMPTS_MAX: u32 = 12;
/// The delays between those attempts.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(64), Duration::from_millis(2048));

/// The reason why a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The dump cannot be read, or does not match its manifest.
    #[error(transparent)]
    Dump(#[from] ObjstoreError),
    /// There is no manifest at this URL.
    #[error("there is no complete backup at {0}: MANIFEST.json not found; check the URL")]
    NoManifest(String),
    /// A group or the controller refused a step: the cluster is not empty, or has changed since the restore
    /// was opened.
    #[error("{0}")]
    Refused(String),
    /// The controller refused a step for now, for example because shards are moving or its clock has jumped.
    #[error("{0}")]
    NotReady(String),
    /// The backup's users and roles do not fit beside those of this cluster.
    #[error("cannot add the backup's users and roles: {0}")]
    TooManyUsers(String),
    /// A group or the controller did not respond in time.
    #[error(transparent)]
    GroupUnreachable(#[from] ActionError),
    /// The imported data does not match the checksum in the manifest.
    #[error(
        "the restored data does not match the dump and was not published: expected {expected}, found {found}"
    )]
    ChecksumMismatch {
        /// The row count and checksum in the manifest.
        expected: String,
        /// The row count and checksum computed from the cluster.
        found: String,
    },
    /// The failure of a continuous backup's restore, usually as the controller's leader recorded it.
    #[error("{}", .0.message)]
    Standby(JobFailure),
    /// Wraps an error that is transient, or that the operator can fix. The imported data is kept, so that the
    /// restore can resume.
    #[error(
        "{0}; the restore stays open and the cluster serves no requests: run the same command again to \
         resume it, or abandon it with `flotilla restore --abandon`"
    )]
    LeftOpen(Box<Self>),
}

impl RestoreError {
    fn to_failure(&self) -> JobFailure {
        JobFailure {
            code: self.code().to_owned(),
            message: self.to_string(),
            retryable: self.is_retryable(),
            ..JobFailure::default()
        }
    }

    /// Marks an error after which the restore stays open, so that it can resume.
    fn left_open(self) -> Self {
        if self.is_permanent() { self } else { Self::LeftOpen(self.into()) }
    }

    /// Returns a machine-readable error code.
    pub fn code(&self) -> &str {
        match self {
            Self::Dump(error) => error.code(),
            Self::NoManifest(_) => "object_missing",
            Self::Refused(_) | Self::NotReady(_) | Self::TooManyUsers(_) => "restore_refused",
            Self::GroupUnreachable(_) => "group_unreachable",
            Self::ChecksumMismatch { .. } => "restore_differs",
            Self::Standby(failure) => &failure.code,
            Self::LeftOpen(error) => error.code(),
        }
    }

    /// Returns whether a retry can succeed without operator intervention.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Dump(error) => error.is_retryable(),
            Self::GroupUnreachable(_) | Self::NotReady(_) => true,
            Self::NoManifest(_) | Self::Refused(_) | Self::ChecksumMismatch { .. } => false,
            Self::TooManyUsers(_) => false,
            Self::Standby(failure) => failure.retryable,
            Self::LeftOpen(error) => error.is_retryable(),
        }
    }

    /// Returns whether this restore can never succeed in this cluster. The driver then abandons it at once.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Dump(ObjstoreError::Dump(DumpError::UnsupportedFormat { .. })) => true,
            Self::Dump(error) => error.is_corruption(),
            Self::NoManifest(_) | Self::Refused(_) | Self::ChecksumMismatch { .. } => true,
            Self::GroupUnreachable(_) | Self::NotReady(_) | Self::TooManyUsers(_) => false,
            Self::Standby(_) | Self::LeftOpen(_) => false,
        }
    }
}

impl From<JobRpcError> for RestoreError {
    fn from(error: JobRpcError) -> Self {
        match error {
            JobRpcError::Refused { code: ChangeCode::Refused, message } => Self::NotReady(message),
            JobRpcError::Refused { code: ChangeCode::TooMany, message } => Self::TooManyUsers(message),
            JobRpcError::Refused { message, .. } => Self::Refused(message),
            JobRpcError::Unreachable(_) => Self::GroupUnreachable(ActionError(error.to_string())),
        }
    }
}

/// Runs an idempotent `step`, and repeats it after a retryable error, for up to [`ATTEMPTS_MAX`] attempts.
async fn retry<'a, T>(
    context: &BackupContext,
    step: impl Fn() -> BoxFuture<'a, Result<T, RestoreError>>,
) -> Result<T, RestoreError> {
    for attempt in 1..ATTEMPTS_MAX {
        match step().await {
            Err(error) if error.is_retryable() => {}
            result => return result,
        }
        sleep(BACKOFF.delay_after(attempt, &*context.env.random)).await;
    }
    step().await
}

/// Returns the location of the backup that `request` names.
fn location(request: &RunRequest) -> RequestedLocation {
    let RunRequest { url, credentials, external_id, .. } = request.clone();
    RequestedLocation { url, credentials, external_id }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_refusal_of_the_controller_does_not_abandon_the_restore() {
        let error = |code| RestoreError::from(JobRpcError::Refused { code, message: String::new() });
        assert!(!error(ChangeCode::Refused).is_permanent());
        assert!(error(ChangeCode::Invalid).is_permanent());
    }
}
