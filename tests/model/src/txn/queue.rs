//! The leaders' lock queues. Safety must not depend on them, so most configurations have none.

use super::request::{ShardSet, conflict};
use super::state::{Ticket, TxnState};
use super::{TxnModel, TxnMutation};

impl TxnState {
    /// Returns whether the ticket is a coordinator's, for the keys that its commit evaluates.
    pub(super) fn is_for_commit(&self, ticket: Ticket) -> bool {
        ticket.shards == self.attempts[ticket.attempt].inline
    }

    /// Removes the attempt's tickets for any of these shards.
    pub(super) fn dequeue(&mut self, attempt: usize, shards: ShardSet) {
        self.tickets.retain(|ticket| ticket.attempt != attempt || !ticket.shards.overlaps(shards));
    }

    /// Returns whether the coordinator waits for its own group before it prepares any further one.
    pub(super) fn awaits_ticket(&self, attempt: usize) -> bool {
        let own = &self.attempts[attempt];
        own.is_running() && own.next_part() == Some(own.inline) && !own.needs_votes(own.reached)
    }
}

impl TxnModel {
    /// Returns whether an earlier ticket conflicts with `own`, which is the last one unless it is queued.
    pub(super) fn is_behind_ticket(&self, state: &TxnState, own: Ticket) -> bool {
        let conflicts = |other: &Ticket| {
            let in_shard = |shard| {
                let locks = |attempt| self.needed_locks(state, attempt, shard);
                other.shards.contains(shard) && conflict(locks(other.attempt), locks(own.attempt))
            };
            let leaves_locks = !state.is_for_commit(own) || !state.is_for_commit(*other);
            other.attempt != own.attempt && leaves_locks && own.shards.iter().any(in_shard)
        };
        state.tickets.iter().take_while(|ticket| **ticket != own).any(conflicts)
    }

    /// Lets a coordinator go on once its own group's keys are free. Its ticket stays, and keeps them free.
    pub(super) fn pass_ticket(&self, state: &mut TxnState, attempt: usize) -> Option<()> {
        let shards = state.attempts[attempt].inline;
        let is_locked =
            self.is_locked(state, attempt, shards) && !self.has_mutation(TxnMutation::TicketIgnoresIntents);
        (!is_locked && !self.is_behind_ticket(state, Ticket { attempt, shards })).then_some(())?;
        if self.has_mutation(TxnMutation::TicketEndsBeforeCommit) {
            state.dequeue(attempt, shards);
        }
        state.attempts[attempt].reached.add(shards);
        self.send_prepares(state, attempt);
        Some(())
    }
}
