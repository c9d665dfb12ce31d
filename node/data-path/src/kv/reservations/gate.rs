//! Delays the writes, and refuses the prepares, that need a reserved key.

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Contender, Holder, Op, Reply};
use flotilla_types::GroupId;
use tokio::time::Instant;

use super::waiter::{Blocker, Waiter};
use super::{Reservations, key_reserved, take_memory};
use crate::kv::command_handler::{CommandHandler, RoutedCommand};
use crate::kv::lock_queue::Ticket;
use crate::kv::txn::count;

impl CommandHandler {
    /// Delays a write while it [is reserved](Self::is_reserved). The caller keeps the ticket until it ends.
    pub(in crate::kv) async fn wait_if_reserved(
        &self,
        routed: &RoutedCommand,
    ) -> Result<Option<Box<Ticket>>, Reply> {
        if !routed.is_write() || !self.is_reserved(routed) {
            return Ok(None);
        }
        count(&self.context.transactions.counters().reservation_waits);
        let waited = Box::pin(self.wait_for_reservations(routed)).await;
        waited.map(Some).map_err(|refusal| Reply { gid: routed.gid().get(), ..refusal })
    }

    /// Returns whether a write must wait for a reservation on this node.
    pub(in crate::kv) fn is_reserved(&self, routed: &RoutedCommand) -> bool {
        let reservations = self.context.transactions.reservations();
        reservations.op_blocker(&Waiter::of_command(routed), routed.gid(), &routed.op).is_some()
            && routed.group.is_leader()
    }

    /// Returns the write's ticket in the lock queue, with which it goes before the next holder.
    async fn wait_for_reservations(&self, routed: &RoutedCommand) -> Result<Box<Ticket>, Reply> {
        let memory = take_memory(&self.context.env.memory, routed.account, routed.op.footprint());
        let permit = memory.ok_or_else(key_reserved)?;
        let ticket =
            Box::new(self.context.transactions.locks().enter_deferred(written_keys(&routed.op), permit));
        let reservations = self.context.transactions.reservations();
        reservations.wait_to_write(&Waiter::of_command(routed), routed.gid(), &routed.op).await?;
        Ok(ticket)
    }
}

impl Reservations {
    /// Refuses a `Prepare` with `KeyReserved` if it must wait for a reservation of one of `written_keys`.
    pub fn check<'k>(
        &self,
        contender: &Contender,
        written_keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Result<(), Reply> {
        self.write_blocker(&Waiter::new(contender), written_keys).map_or(Ok(()), |_| Err(key_reserved()))
    }

    fn write_blocker<'k>(
        &self,
        waiter: &Waiter,
        keys: impl IntoIterator<Item = &'k Bytes>,
    ) -> Option<Blocker> {
        let counts =
            |_: Holder, granted_at: Option<Instant>| granted_at.is_some_and(|at| at < waiter.arrived_at);
        self.table.lock().blocker(waiter, keys, counts)
    }

    fn op_blocker(&self, waiter: &Waiter, gid: GroupId, op: &Op) -> Option<Blocker> {
        self.write_blocker(waiter, written_keys(op)).or_else(|| match &op.kind {
            Some(Kind::Txn(txn)) => self.hold_blocker(waiter, gid, txn.keys()),
            _ => None,
        })
    }

    pub(super) async fn wait_to_write(&self, waiter: &Waiter, gid: GroupId, op: &Op) -> Result<(), Reply> {
        loop {
            let blocker = self.op_blocker(waiter, gid, op);
            let Some(blocker) = blocker else { return Ok(()) };
            waiter.wait(blocker).await?;
        }
    }
}

/// Returns the keys that `op` may write.
pub(in crate::kv) fn written_keys(op: &Op) -> impl Iterator<Item = &Bytes> {
    let branches = match &op.kind {
        Some(Kind::Txn(txn)) => [txn.then_ops.as_slice(), txn.else_ops.as_slice()],
        _ => [std::slice::from_ref(op), Default::default()],
    };
    branches.into_iter().flatten().filter(|op| !op.is_read_only()).filter_map(Op::key)
}
