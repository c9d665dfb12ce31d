//! Keys that come from a replica on the node, and not from a linearizable read.
//!
//! An *unconfirmed* key may have been out of date before the request arrived. That does not matter to a run
//! that writes, because its commit compares the key anyway. [`Overlay::to_txn`] leaves out no comparison of
//! such a key.
//!
//! A run that has no commit, or that needs what only a leader knows, loads those keys again. It is repeated
//! only if they have changed.

use super::{Loaded, Need, Overlay, Type};

/// Where a key was loaded.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    LinearizableRead,
    LocalLeader,
    LocalFollower,
}

impl Loaded {
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.source != Source::LinearizableRead
    }

    /// Returns whether this key is unconfirmed, and no command can tell it from `later` but by its TTL.
    pub(super) fn is_confirmed_by(&self, later: &Self) -> bool {
        let state =
            |it: &Self| it.metadata.map(|metadata| (it.version, metadata.expiry.map(|it| it.at_ms())));
        self.is_unconfirmed() && state(self) == state(later) && self.value.is_some() == later.value.is_some()
    }
}

impl Overlay {
    /// Records that the result of a command depends on the time that a key has left.
    pub fn observe_ttl(&mut self) {
        self.has_observed_ttl = true;
    }

    pub fn has_unconfirmed_keys(&self) -> bool {
        self.loaded.values().any(Loaded::is_unconfirmed)
    }

    /// Asks for the unconfirmed keys again, unless the commit of the latest run can confirm them. Returns
    /// whether it did.
    pub fn reload_unconfirmed_keys(&mut self) -> bool {
        let is_from_follower = || self.loaded.values().any(|it| it.source == Source::LocalFollower);
        let needs_leader = || is_from_follower() && (self.has_observed_ttl || self.may_wake_clients());
        if !self.has_unconfirmed_keys() || self.has_writes() && !needs_leader() {
            return false;
        }
        for (key, loaded) in self.loaded.iter().filter(|(_, loaded)| loaded.is_unconfirmed()) {
            let lacks_value = loaded.metadata.is_some() && loaded.value.is_none();
            self.missing.entry(key.clone()).or_insert(if lacks_value { Need::Metadata } else { Need::Value });
        }
        // An observed time must be later than the load.
        self.is_run_valid &= !self.has_observed_ttl && !self.has_observed_time;
        true
    }

    /// Returns whether the run uses a key on which clients may be blocked. It belongs on their node then.
    fn may_wake_clients(&self) -> bool {
        let mut kinds = self.loaded.values().filter_map(|loaded| Some(loaded.metadata?.kind));
        self.has_written_queue || kinds.any(is_queue)
    }
}

/// Returns whether clients can block on a key of `kind`.
pub(super) fn is_queue(kind: Type) -> bool {
    matches!(kind, Type::List | Type::SortedSet | Type::Stream)
}
