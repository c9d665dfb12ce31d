//! Keeps the reads that hang on one replica's disk from holding the permits that other replicas need.
//!
//! A read that takes too long gives its permit back, and the replica starts no further queued read until that
//! one ends. The reads without a permit are therefore bounded too.

use std::time::Duration;

use flotilla_env::Spawner;
use flotilla_resources::resource::Permit;
use flotilla_types::GroupId;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{ClientQuota, Work};

/// The time after which a read counts as hung.
const HUNG_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The right to run one read of a replica, until it is dropped.
pub struct ReadPermit {
    _running: oneshot::Receiver<()>,
}

/// Counts as a hung read of a group until it is dropped.
struct HungRead<'a> {
    quota: &'a ClientQuota,
    gid: GroupId,
}

impl<'a> HungRead<'a> {
    fn new(quota: &'a ClientQuota, gid: GroupId) -> Self {
        quota.0.node.hung_reads.send_modify(|gids| gids.push(gid));
        Self { quota, gid }
    }
}

impl Drop for HungRead<'_> {
    fn drop(&mut self) {
        self.quota.0.node.hung_reads.send_modify(|gids| {
            if let Some(index) = gids.iter().position(|gid| *gid == self.gid) {
                gids.swap_remove(index);
            }
        });
    }
}

impl ClientQuota {
    /// Waits for a [permit](Self::permit) to read the replica of `gid`. Returns `None` if `spawner` stops.
    pub async fn read_permit(&self, spawner: &Spawner, gid: GroupId) -> Option<ReadPermit> {
        let (mut grant, granted) = oneshot::channel();
        let quota = self.clone();
        // A read blocks its own task, so another one holds the permit and watches the time.
        spawner.spawn(async move {
            let permit = tokio::select! {
                biased;
                () = grant.closed() => return,
                permit = quota.permit_when_not_hung(gid) => permit,
            };
            let (mut read, _running) = oneshot::channel();
            drop(grant.send(ReadPermit { _running }));
            if timeout(HUNG_READ_TIMEOUT, read.closed()).await.is_err() {
                let _hung = HungRead::new(&quota, gid);
                drop(permit);
                read.closed().await;
            }
        });
        granted.await.ok()
    }

    async fn permit_when_not_hung(&self, gid: GroupId) -> Permit {
        let mut hung_reads = self.0.node.hung_reads.subscribe();
        loop {
            // This cannot fail, because the node keeps the sender alive.
            drop(hung_reads.wait_for(|gids| !gids.contains(&gid)).await);
            let permit = self.permit(Work::Read).await;
            if !hung_reads.borrow().contains(&gid) {
                return permit;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

    use flotilla_resources::memory::{LIMIT_BYTES_MIN, MemoryBudget, Share};

    use super::*;
    use crate::quota::NodeQuota;

    const MOMENT: Duration = Duration::from_millis(10);

    fn smallest_node() -> Arc<NodeQuota> {
        Arc::new(NodeQuota::new(&MemoryBudget::new(LIMIT_BYTES_MIN), Share::Connections))
    }

    #[tokio::test(start_paused = true)]
    async fn smallest_node_runs_one_read_at_a_time_on_each_path() {
        let node = smallest_node();
        let spawner = Spawner::default();
        let first = node.connect();
        let second = node.connect();
        let inline = first.try_inline_read().expect("a permit");
        let queued = first.read_permit(&spawner, GroupId(1)).await.expect("a permit");
        assert!(second.try_inline_read().is_none());
        assert!(timeout(MOMENT, second.read_permit(&spawner, GroupId(2))).await.is_err());
        drop((inline, queued));
        assert!(second.try_inline_read().is_some());
        assert!(timeout(MOMENT, second.read_permit(&spawner, GroupId(2))).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn hung_read_blocks_only_its_own_replica() {
        let client = smallest_node().connect();
        let spawner = Spawner::default();
        let read = |gid| client.read_permit(&spawner, GroupId(gid));
        let hung = read(1).await.expect("a permit");
        let mut next = pin!(read(1));
        assert!(timeout(MOMENT, &mut next).await.is_err());
        assert!(timeout(HUNG_READ_TIMEOUT, read(2)).await.is_ok());
        assert!(timeout(10 * HUNG_READ_TIMEOUT, &mut next).await.is_err());
        assert!(timeout(MOMENT, read(2)).await.is_ok());
        drop(hung);
        assert!(timeout(MOMENT, next).await.is_ok());
    }
}
