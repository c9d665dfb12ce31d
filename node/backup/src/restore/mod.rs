//! Restores a dump into an empty cluster, which may have any number of groups and shards.
//!
//! ```text
//!   check the manifest --> open in the controller --> open in every group
//!      --> import the files, several at a time --> count and compare
//!      --> publish in the controller --> every group serves
//!                       \--> or abandon: every group is empty again
//! ```
//!
//! The id of a restore is derived from the manifest, and each shard records which batches of which file it
//! has imported. Repeating a restore, on any node, therefore resumes it. Nothing is served until every file
//! has been verified and the cluster's contents match the manifest; then one controller command publishes all
//! of it. A corrupt dump, or a cluster that is not empty, abandons the restore.
//!
//! Unlike a migration, a restore has no job owner. If the node that drives it fails, the operator repeats or
//! abandons it.
//!
//! * `service`: the gRPC service. `driver` runs one restore and streams its progress.
//! * `steps`: opening, verifying, publishing and abandoning.
//! * `users`: the backup's users and roles, which are added just before the restore is published.
//! * `readers`: delegates large files to the leaders of the groups that import them.
//! * `repartition` splits a file into batches by shard, and `importer` commits those batches.
//! * `continuous` handles requests for a continuous backup. Such a restore is driven by the `follower` on the
//!   controller's leader, which loads a dump as above, and sends increments in one `round` after another.
//! * `refill` reuses those two to load single shards during a recovery from a lost quorum.

mod continuous;
mod driver;
pub mod follower;
mod importer;
mod readers;
pub mod refill;
mod repartition;
mod round;
mod service;
mod steps;
mod users;

use std::time::Duration;

use flotilla_cloud_migration::JobFailure;
use flotilla_dump::DumpError;
use flotilla_env::Backoff;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::ChangeCode;

use crate::job_client::JobRpcError;

pub use service::RestoreHandler;
pub use steps::RestoreRun;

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
            JobRpcError::Unreachable(reason) => {
                Self::GroupUnreachable(ActionError(format!("the controller is unreachable: {reason}")))
            }
        }
    }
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
