//! [`Checkpoints`]: those that a node keeps for exports, with their limits and leases.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node_data::NodeContext;
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_proto::raft_v1::DiskPressure;
use flotilla_raft_store::{ExportCheckpoint, Group};
use flotilla_resources::blocking::blocking;
use flotilla_shardkv::ShardKv;
use flotilla_types::shares::{Account, UNMETERED};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;
use tracing::warn;

/// How long a checkpoint outlasts its last renewal.
const LEASE: Duration = Duration::from_secs(30);
/// The most checkpoints of one replica, and of these the most for one user who is not an admin. An admin
/// counts only those of admins, so that other users cannot prevent its export.
const CHECKPOINTS_MAX: usize = 16;
const USER_CHECKPOINTS_MAX: usize = 4;
/// A checkpoint keeps files that compaction would free, so a lack of space ends its lease. One that was taken
/// when space was already short gets this long, because such a cluster must be able to export.
const FULL_DISK_LIFETIME: Duration = Duration::from_secs(3600);

/// A node's checkpoints, by their random ids. Cheap to clone.
#[derive(Clone, Default)]
pub struct Checkpoints(Arc<Mutex<BTreeMap<u64, Entry>>>);

struct Entry {
    checkpoint: Arc<ExportCheckpoint<ShardKv>>,
    account: Account,
    /// Each value restarts the lease. `true` ends it.
    is_released: watch::Sender<bool>,
}

/// Deletes a checkpoint when it is dropped, which also happens when the node stops.
struct Lease {
    checkpoints: Checkpoints,
    id: u64,
}

impl Drop for Lease {
    fn drop(&mut self) {
        let entry = self.checkpoints.0.lock().remove(&self.id);
        blocking(|| drop(entry));
    }
}

impl Checkpoints {
    /// Takes a checkpoint of `group` for `account`, and returns it with its id. Blocks on the disk.
    pub fn create(
        &self,
        context: &NodeContext,
        group: &Group<ShardKv>,
        account: Account,
    ) -> Result<(u64, Arc<ExportCheckpoint<ShardKv>>), Reply> {
        self.check_limits(group, account)?;
        let checkpoint = group.export_checkpoint().map_err(|error| {
            let cause = flotilla_node_base::error::error_chain(&error);
            Reply::refused(
                Code::NotReady,
                format!("node {} cannot take a checkpoint: {cause}", context.identity.node),
            )
        })?;
        let checkpoint = Arc::new(checkpoint);
        let id = context.env.random.next_u64().max(1);
        let (is_released, renewals) = watch::channel(false);
        self.0.lock().insert(id, Entry { checkpoint: checkpoint.clone(), account, is_released });
        let lease = Lease { checkpoints: self.clone(), id };
        let pressure = context.store.space().watch();
        let gid = group.id().gid.get();
        context.env.spawner.spawn(async move {
            let cause = tokio::select! {
                biased;
                is_released = wait_for_lease_end(renewals) => {
                    (!is_released).then_some("the export has stalled or was killed")
                }
                () = wait_for_lack_of_space(pressure, account) => Some("the disk is short of space"),
            };
            if let Some(cause) = cause {
                warn!(event = "export_aborted", gid, "deleting an export's checkpoint, because {cause}");
            }
            drop(lease);
        });
        Ok((id, checkpoint))
    }

    pub fn get(&self, id: u64) -> Option<Arc<ExportCheckpoint<ShardKv>>> {
        self.0.lock().get(&id).map(|entry| entry.checkpoint.clone())
    }

    /// Restarts the lease of checkpoint `id` for `account`, or ends it. An unknown `id` is ignored.
    ///
    /// # Errors
    /// Fails with `PermissionDenied` if the checkpoint is another user's, unless `account` is an admin's.
    pub fn renew(&self, id: u64, account: Account, release: bool) -> Result<(), Status> {
        let entries = self.0.lock();
        let Some(entry) = entries.get(&id) else { return Ok(()) };
        if account != UNMETERED && account != entry.account {
            return Err(Status::permission_denied("the checkpoint belongs to another user's export"));
        }
        entry.is_released.send_modify(|is_released| *is_released |= release);
        Ok(())
    }

    fn check_limits(&self, group: &Group<ShardKv>, account: Account) -> Result<(), Reply> {
        let entries = self.0.lock();
        let is_kept =
            |entry: &&Entry| entry.checkpoint.replica().gid == group.id().gid && !*entry.is_released.borrow();
        let accounts: Vec<Account> = entries.values().filter(is_kept).map(|entry| entry.account).collect();
        let own = accounts.iter().filter(|other| **other == account).count();
        let total = if account == UNMETERED { own } else { accounts.len() };
        let running = if total >= CHECKPOINTS_MAX {
            format!("{CHECKPOINTS_MAX} exports are running")
        } else if account != UNMETERED && own >= USER_CHECKPOINTS_MAX {
            format!("this user runs {USER_CHECKPOINTS_MAX} exports")
        } else {
            return Ok(());
        };
        let seconds = LEASE.as_secs();
        let message = format!("{running}, which is the limit; one that was killed counts for {seconds} s");
        Err(Reply::refused(Code::Overloaded, message))
    }
}

/// Returns whether the lease was released, rather than timed out.
async fn wait_for_lease_end(mut is_released: watch::Receiver<bool>) -> bool {
    while matches!(timeout(LEASE, is_released.changed()).await, Ok(Ok(()))) {
        if *is_released.borrow_and_update() {
            return true;
        }
    }
    false
}

/// Returns once the disk needs the checkpoint's space. Only an admin's checkpoint may fill the disk until
/// writes are refused. The store's closing also ends the wait.
async fn wait_for_lack_of_space(mut pressure: watch::Receiver<DiskPressure>, account: Account) {
    let limit = if account == UNMETERED { DiskPressure::Full } else { DiskPressure::Low };
    let at_start = *pressure.borrow();
    let has_worsened = |now: &DiskPressure| *now >= limit && *now > at_start;
    if timeout(FULL_DISK_LIFETIME, pressure.wait_for(has_worsened)).await.is_err() {
        drop(pressure.wait_for(|now| *now >= limit).await);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::DiskPressure::{Full, Low, None as Ample};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn checkpoint_of_a_user_ends_before_the_disk_is_full() {
        let user = flotilla_types::shares::account_of("ada");
        for (account, at_start, later, lifetime) in [
            (user, Ample, Ample, None),
            (user, Ample, Low, Some(Duration::ZERO)),
            (user, Low, Low, Some(FULL_DISK_LIFETIME)),
            (user, Low, Full, Some(Duration::ZERO)),
            (UNMETERED, Ample, Low, None),
            (UNMETERED, Ample, Full, Some(Duration::ZERO)),
            (UNMETERED, Full, Full, Some(FULL_DISK_LIFETIME)),
        ] {
            let (sender, pressure) = watch::channel(at_start);
            let started = Instant::now();
            let wait = timeout(2 * FULL_DISK_LIFETIME, wait_for_lack_of_space(pressure, account));
            let (ended, _) = tokio::join!(biased; wait, async { sender.send_replace(later) });
            assert_eq!(ended.ok().map(|()| started.elapsed()), lifetime, "{at_start:?}, then {later:?}");
        }
    }
}
