//! The I/O that the applied state calls for, and a channel that tells when it has changed.

use flotilla_types::StateMachine;
use tokio::sync::watch;

use super::Group;

impl<M: StateMachine> Group<M> {
    /// Returns a channel that changes whenever [`Group::actions`] may have changed. Unlike [`Group::watch`],
    /// it stays silent for the entries that [leave the actions as they
    /// are](flotilla_types::PerformanceHints::has_same_actions), such as most writes.
    pub fn watch_actions(&self) -> watch::Receiver<()> {
        self.inner.replica.actions_changed.subscribe()
    }
}
