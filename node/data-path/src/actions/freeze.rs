//! Logs when a group's freeze begins, ends or expires.

use std::sync::atomic::Ordering;

use tracing::{info, warn};

use super::Inner;

impl Inner {
    // Followers track the state too, so that a new leader logs the end of a freeze that it did not begin.
    pub(super) fn log_freeze_change(&self) {
        let Inner { group, was_frozen, .. } = self;
        let gid = group.id().gid.get();
        let machine = group.machine();
        let is_frozen = machine.is_frozen();
        if was_frozen.swap(is_frozen, Ordering::Relaxed) == is_frozen || !group.is_leader() {
            return;
        }
        match machine.active_freezes().first().map(|proof| proof.migration) {
            Some(migration) => info!(
                event = "group_frozen",
                gid, migration, "group {gid} is frozen for migration {migration} and accepts no writes"
            ),
            None if is_frozen => {
                info!(
                    event = "group_frozen",
                    gid, "group {gid} is fenced by a cutover and serves no clients"
                );
            }
            None => info!(event = "group_thawed", gid, "group {gid} is thawed and accepts writes again"),
        }
    }

    // The timer of a lease also ends if the freeze has been renewed or thawed meanwhile.
    pub(super) fn log_freeze_expiry(&self, freeze: u64, renewals: u64) {
        if let Some(proof) = self.group.machine().active_freeze(freeze).filter(|it| it.renewals == renewals) {
            let gid = self.group.id().gid.get();
            let migration = proof.migration;
            warn!(
                event = "freeze_expired",
                gid, migration, "migration {migration} did not renew its freeze of group {gid}, so it ends"
            );
        }
    }
}
