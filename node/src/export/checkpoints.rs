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
use tokio::time::{sleep, timeout};

/// How long a checkpoint outlasts its last renewal.
const LEASE: Duration = Duration::from_secs(30);
/// The most checkpoints of one replica, and of these the most for one user who is not an admin. An admin
/// counts only those of admins, so that other users cannot prevent its export.
const CHECKPOINTS_MAX: usize = 16;
const USER_CHECKPOINTS_MAX: usize = 4;
/// A checkpoint keeps files that compaction would free, so a full disk ends its lease. One that was taken on
/// a full disk gets this long, because such a cluster must be able to export.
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
        context.env.spawner.spawn(async move {
            tokio::select! {
                biased;
                () = wait_for_lease_end(renewals) => {}
                () = wait_for_full_disk(pressure) => {}
            }
            drop(lease);
        });
        Ok((id, checkpoint))
    }

    pub fn get(&self, id: u64) -> Option<Arc<ExportCheckpoint<ShardKv>>> {
        self.0.lock().get(&id).map(|entry| entry.checkpoint.clone())
    }

    pub fn renew(&self, id: u64) {
        if let Some(entry) = self.0.lock().get(&id) {
            entry.is_released.send_modify(|_| {});
        }
    }

    pub fn release(&self, id: u64) {
        if let Some(entry) = self.0.lock().get(&id) {
            entry.is_released.send_replace(true);
        }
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

async fn wait_for_lease_end(mut is_released: watch::Receiver<bool>) {
    while matches!(timeout(LEASE, is_released.changed()).await, Ok(Ok(()))) {
        if *is_released.borrow_and_update() {
            return;
        }
    }
}

async fn wait_for_full_disk(mut pressure: watch::Receiver<DiskPressure>) {
    let was_full = *pressure.borrow() == DiskPressure::Full;
    if was_full {
        sleep(FULL_DISK_LIFETIME).await;
    }
    // An error means that the store has closed.
    drop(pressure.wait_for(|pressure| *pressure == DiskPressure::Full).await);
}
