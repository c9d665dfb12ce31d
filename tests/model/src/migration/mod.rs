//! A model of the cloud migration job, built around the real job state machine (see
//! `wiki/Testing.md`).
//!
//! A job is replicated in the controller. Its job owner freezes every group and assigns each to a worker
//! node, which checkpoints, dumps and uploads it. The owner may crash or be replaced at any step, and its
//! messages may arrive long afterwards. The manifest must still describe a consistent cut, that is, the state
//! of all groups at one instant, and no group may be left frozen.
//!
//! ```text
//! job (controller)             owner, epoch e             group g         worker node
//!   init                       Claim
//!   setup                      Freeze ------------------> read-only
//!     ack[g]              <--- Frozen{e, g, counter}
//!   dump (all acked)           Assign ----------------------------------> checkpoints g while frozen
//!     files               <---------------------------------------------- Planned, Dumped{counter}
//!     freeze_verified[g]  <--- FreezeVerified{e, g}, if g is still frozen at the same counter
//!   upload (all dumped)        Thaw --------------------> writable; refuses this freeze from now on
//!     files               <---------------------------------------------- Uploaded
//!   done (all uploaded)        writes the manifest, create-only
//! ```
//!
//! Every command goes through `flotilla_cloud_migration::apply`, and the owner's next steps come from
//! `flotilla_cloud_migration::tasks`. Only the groups, the workers' checkpoints, the network and the object
//! store are modelled.
//!
//! - [`job_store`]: the in-memory store that the real state machine writes to.
//! - [`command`]: the job's commands, applied with or without mutations.
//! - [`group`]: a group's writes, freezes and thaws.
//! - [`senders`]: the messages that the owner and the workers send in each state.
//! - [`state`], [`steps`]: the model's state and the enabled steps. Any message may be delayed, duplicated
//!   or lost.
//! - [`properties`], [`mutation`]: the properties, and the deliberate bugs that must violate them.
//!
//! A replaced owner needs no state of its own, because every message that it could send is already in the
//! network.
//!
//! Not modelled: restores, several files per group, multipart uploads and ETags, paused moves, forgetting
//! jobs, and timeouts.

pub mod command;
pub mod group;
pub mod job_store;
pub mod mutation;
pub mod properties;
pub mod senders;
pub mod state;
pub mod steps;

pub use mutation::MigrationMutation;
pub use state::MigrationState;
pub use steps::MigrationStep;

use flotilla_cloud_migration::FreezeUntil;

/// The number of shard groups in the modelled cluster.
pub const GROUPS: usize = 2;

/// The bounds and mutations of one exploration.
#[derive(Clone, Debug)]
pub struct MigrationModel {
    /// The number of jobs. Each may be requested at any time.
    pub jobs: u64,
    /// The maximum number of claims per job. Every owner but the last may crash or lose its lease at any
    /// time.
    pub epochs: u64,
    /// The number of client writes per group.
    pub writes: u8,
    /// Whether a job may be cancelled at any time.
    pub allow_cancel: bool,
    /// Whether a job owner may fail its job at any time.
    pub allow_failure: bool,
    /// Whether the lease of a group's freeze may expire at any time.
    pub allow_lease_expiry: bool,
    /// The number of replicas of the first group. If there are several, each may lose its checkpoint once.
    pub first_group_replicas: u64,
    /// The point in the job at which the groups are thawed.
    pub freeze_until: FreezeUntil,
    /// The enabled mutations. Empty for the correct protocol.
    pub mutations: Vec<MigrationMutation>,
}

impl MigrationModel {
    pub(super) fn has_mutation(&self, mutation: MigrationMutation) -> bool {
        self.mutations.contains(&mutation)
    }
}
