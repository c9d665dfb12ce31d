//! The fence, which makes a group refuse its clients once the cluster is being cut over to a standby.
//!
//! A fenced group is [frozen](crate::freeze), so it finishes its prepared transactions and answers the retry
//! of an applied write with the stored reply. In addition it refuses reads and watches, whose results would
//! be outdated once the standby accepts writes. The fence has no lease, and neither a thaw nor a recovery
//! ends it.
//!
//! No client can renew a TTL meanwhile. The cluster that serves next, which is the standby or after a
//! cancellation the source, therefore starts with a [grace period](crate::expiry).

use flotilla_types::{IndexedWriteBatch, ShardId};

use crate::api::freeze::SetFence;
use crate::api::{Code, Reply};
use crate::state::GroupRow;
use crate::state_machine::ShardKv;

impl ShardKv {
    /// Returns whether a cutover to another cluster has fenced the group.
    pub fn is_fenced(&self) -> bool {
        self.group.is_fenced
    }

    /// Returns whether `fence` is the latest such command that has taken effect.
    pub fn has_applied_fence(&self, fence: SetFence) -> bool {
        (fence.cutover, fence.lift) == (self.group.cutover, !self.is_fenced())
    }

    /// Returns the refusal for clients if the group is fenced.
    pub(crate) fn fenced_reply(&self) -> Option<Reply> {
        let message = "this cluster is fenced by a cutover and serves no reads or writes; `flotilla status` \
                       shows whether it will serve again, or which cluster replaces it";
        self.is_fenced().then(|| self.with_gid(Reply::refused(Code::Fenced, message)))
    }

    /// Returns a refusal unless clients may read `shard` in this group.
    pub(crate) fn refuse_unless_readable(&self, shard: ShardId) -> Option<Reply> {
        self.refuse_unless_serving(shard).or_else(|| self.fenced_reply())
    }

    /// Sets or lifts the fence. Commands take effect in the order of their cutovers, and a cutover's lift
    /// comes after its fence, so a delayed command changes nothing.
    pub(crate) fn set_fence(&mut self, rows: &mut IndexedWriteBatch<'_>, fence: SetFence) -> Reply {
        let SetFence { cutover, lift, config, now_ms } = fence;
        let is_for_earlier_group = config < self.options.incarnation.get();
        if is_for_earlier_group || (cutover, lift) < (self.group.cutover, !self.is_fenced()) {
            return Reply::refused(Code::OutDated, format!("cutover {cutover} has ended in this group"));
        }
        // The standby would miss them, and could give away a lock on which its holder still relies.
        if !lift && self.has_deferred_keep_alives() {
            let message = "a backup's freeze has deferred keep-alives; retry after the thaw";
            return Reply::refused(Code::NotReady, message);
        }
        let was_frozen = self.is_frozen();
        if !lift && !was_frozen {
            // This only ends the holds on single keys, of which a frozen group has none.
            self.stop_time(rows, 0);
        }
        self.store_group(rows, GroupRow { cutover, is_fenced: !lift, ..self.group });
        if was_frozen {
            self.resume_after_fence(rows, now_ms);
        }
        Reply::ok()
    }
}
