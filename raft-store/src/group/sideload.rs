//! Proposing a command whose bulk key-value pairs are sideloaded as an SST.

use bytes::Bytes;
use flotilla_types::{StateMachine, Wire};

use super::Group;
use crate::blocking::blocking;
use crate::error::{ProposeError, error_chain};

impl<M: StateMachine> Group<M> {
    /// Like [`Group::propose`], for a command that may carry many key-value pairs. If the state machine
    /// [splits them off](flotilla_types::PerformanceHints::split_sideloaded), they are replicated as an SST.
    ///
    /// # Errors
    /// The same as [`Group::propose`].
    pub async fn propose_bulk(&self, command: M::Command) -> Result<M::Response, ProposeError> {
        self.require_version(M::required_version(&command)).await?;
        let Some((stripped, sst)) = blocking(|| self.build_sst(&command)) else {
            return self.propose(command).await;
        };
        // Free the pairs now instead of holding them until the commit.
        drop(command);
        self.inner.proposals.propose_with_sst(stripped, sst).await
    }

    /// Returns the command without its pairs, and the staged SST of those pairs. Returns `None` if the
    /// command should be proposed inline instead.
    fn build_sst(&self, command: &M::Command) -> Option<(M::Command, Bytes)> {
        let view = self.inner.replica.view.read().clone();
        let bulk = view.machine.split_sideloaded(command, self.inner.limits.sideload_bytes_min)?;
        let sst = view.db.engine.build_sst(&bulk.pairs).inspect_err(|error| {
            let error = error_chain(error);
            tracing::warn!(replica = %self.id(), error, "cannot build an SST; proposing the keys inline");
        });
        let sst = sst.ok()?;
        let fits = sst.len() + bulk.command.bytes_len() < self.inner.limits.command_bytes_max;
        fits.then(|| (bulk.command, self.inner.replica.dir.disk().stage_sideloaded(sst)))
    }
}
