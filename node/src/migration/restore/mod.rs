//! Restores a dump into this cluster, which must be empty, with however many groups and shards.
//!
//! ```text
//!   manifest and lengths --> the controller opens it --> every group opens it
//!      --> files, several at a time: rows to their shards here, in pieces --> count over the cluster
//!      --> the controller publishes it --> every group serves
//!                       \--> or abandons it: every group begins anew, empty
//! ```
//!
//! The restore's id comes from the manifest, and each shard remembers which pieces of which file it has taken. So whoever asks
//! for the same restore again, at any node, goes on where the last attempt broke off. Nothing is served before every file was
//! read to its end, found whole, and counted again in the cluster; and then one command in the controller's log
//! publishes the lot. A dump that is found damaged, or a cluster that is not empty, gives the restore up by another one: at
//! once the cluster is what it was before.
//!
//! Code map: `run` drives one restore for a client; `groups` is what is asked of groups and of the controller; `readers` leaves
//! each file to the node that leads its group; `spread` cuts it into pieces for the shards here; `intake` commits them.
//!
//! Absent, on purpose: an owner. A restore goes on only while somebody asks for it; the way out, if nobody does, is to
//! give it up.

mod groups;
mod intake;
mod readers;
mod run;
mod spread;

use flotilla_dump::DumpError;
use flotilla_objstore::{BackupError, Incoming, Piece};

use crate::migration::reporter::Unreported;
use crate::reconcile::Failure;

pub use groups::Restore;
pub use intake::{Intake, command_of};
pub use readers::{FILES_AT_A_TIME, read_file};
pub use run::start;

/// Why a restore did not come to its end.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The dump cannot be read, or is not what its manifest says.
    #[error(transparent)]
    Dump(#[from] BackupError),
    /// A group or the controller says no: the cluster is not empty, or not as the restore found it.
    #[error("{0}")]
    Refused(String),
    /// A group does not answer.
    #[error(transparent)]
    Group(#[from] Failure),
    /// The cluster holds something else than the dump.
    #[error("the cluster holds {found} after the restore, the dump {expected}: it is not published")]
    Differs {
        /// What the manifest says.
        expected: String,
        /// What was counted.
        found: String,
    },
    /// One of the others, which may pass or be mended: what has been taken so far is kept.
    #[error(
        "{0}; the restore stays open and the cluster serves nothing: ask for the same again, which goes on where this broke off, or \
         give it up with `flotilla migration restore --abandon`"
    )]
    LeftOpen(Box<Self>),
}

impl RestoreError {
    /// A word for programs.
    pub fn code(&self) -> &'static str {
        match self {
            Self::Dump(error) => error.code(),
            Self::Refused(_) => "restore_refused",
            Self::Group(_) => "group_unreachable",
            Self::Differs { .. } => "restore_differs",
            Self::LeftOpen(error) => error.code(),
        }
    }

    /// Whether the same may go well later, without anything being changed.
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Dump(error) => error.is_retryable(),
            Self::Group(_) => true,
            Self::Refused(_) | Self::Differs { .. } => false,
            Self::LeftOpen(error) => error.is_retryable(),
        }
    }

    /// Whether the same restore can never come to its end here: then it is given up at once.
    pub fn is_hopeless(&self) -> bool {
        match self {
            Self::Dump(BackupError::Dump(DumpError::Newer { .. })) => true,
            Self::Dump(error) => error.is_verdict(),
            Self::Refused(_) | Self::Differs { .. } => true,
            Self::Group(_) | Self::LeftOpen(_) => false,
        }
    }
}

impl From<Unreported> for RestoreError {
    fn from(error: Unreported) -> Self {
        match error {
            Unreported::Refused { message, .. } => Self::Refused(message),
            Unreported::Unreachable(why) => {
                Self::Group(Failure(format!("the controller does not answer: {why}")))
            }
        }
    }
}

/// Where the pieces of a file come from.
pub trait Pieces: Send {
    /// The next one; none after the last.
    fn next(&mut self) -> impl Future<Output = Result<Option<Piece>, BackupError>> + Send;
}

impl Pieces for Incoming {
    async fn next(&mut self) -> Result<Option<Piece>, BackupError> {
        Self::next(self).await
    }
}
