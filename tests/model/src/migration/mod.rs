//! The record of a cloud migration as a model to be explored exhaustively (`wiki/Model.md`).
//!
//! A migration is one replicated record, moved on by an owner that may crash, be replaced, or be heard of long after it
//! was replaced; groups that it freezes; nodes that dump what they have pinned; and a store that must never hold a manifest of
//! anything but one cut:
//!
//! ```text
//!   record (controller)            owner, epoch e                 group g                 node
//!     init                           Claim
//!     setup                          Freeze  -------------------> read-only
//!       acks[g]                 <--- Frozen{e, g, counter}
//!     dump (needs every ack)         Assign ------------------------------------------->  pins g while it is frozen
//!       files                   <------------------------------------- Planned, Dumped{assignment, counter}
//!       proven[g]               <--- Proven{e, g}, if g is still frozen, at the same counter
//!     upload (needs every file)      Thaw -----------------------> writes again; a mark refuses the freeze
//!       sent                    <------------------------------------- Sent{assignment}
//!     done (needs every object)      the manifest, create-only
//! ```
//!
//! The record is no model: every command goes through `flotilla_cloud_migration::apply`, and what an owner does next is what
//! `flotilla_cloud_migration::work` says. Modelled are the groups, the nodes' pins, the network and the store.
//!
//! * [`job_store`]: the in-memory store that the real machine writes to.
//! * [`command`]: the commands, and how they are judged, whole or with a guard taken out.
//! * [`group`]: a group's writes, freezes and thaws.
//! * [`senders`]: what the owner and the nodes send in a given world.
//! * [`state`]: everything at one moment; [`network`]: which steps are possible; all that was ever sent may arrive late,
//!   twice, or never.
//! * [`properties`], [`mutation`]: what must hold, and the guards that can be taken out.
//!
//! Invariant of the model itself: every step raises [`ModelState::progress`], so no run goes on for ever.
//!
//! An owner that was replaced is what it has sent: whatever it could still do is under way already. Its memory plays no part.
//!
//! Absent: restores, files smaller than a group, parts and ETags, paused moves, records that are forgotten, seconds.

pub mod command;
pub mod group;
pub mod job_store;
pub mod mutation;
pub mod network;
pub mod properties;
pub mod senders;
pub mod state;

pub use mutation::MigrationMutation;
pub use network::MigrationStep;
pub use state::ModelState;

use flotilla_cloud_migration::FreezeUntil;

/// Groups of the cluster that is carried.
pub const GROUPS: usize = 2;

/// One bounded world to explore, whole or with guards taken out.
#[derive(Clone, Debug)]
pub struct MigrationModel {
    /// How many migrations are asked for; who asks, asks at any moment.
    pub jobs: u64,
    /// How often each may be claimed. Until the last claim owners crash, and leases expire, at any moment.
    pub epochs: u64,
    /// Writes of clients to each group.
    pub writes: u8,
    /// Whether somebody may cancel, at any moment.
    pub allow_cancel: bool,
    /// Whether an owner may give up, at any moment.
    pub allow_failure: bool,
    /// Whether a group's freeze may lapse by itself, at any moment.
    pub allow_lease_expiry: bool,
    /// Nodes with a replica of the first group. With more than one, what one has pinned of it may be lost, once.
    pub first_group_replicas: u64,
    /// When the freeze ends.
    pub freeze_until: FreezeUntil,
    /// The guards taken out.
    pub mutations: Vec<MigrationMutation>,
}

impl MigrationModel {
    pub(super) fn has_mutation(&self, mutation: MigrationMutation) -> bool {
        self.mutations.contains(&mutation)
    }
}
