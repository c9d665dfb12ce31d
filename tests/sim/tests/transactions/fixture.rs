//! A cluster in which the primary and each participant of a transaction are on different nodes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::{Client, ClientError, GroupId, Ops, ShardId, TxnResult};
use flotilla_proto::kv_v1::{ShardPhase, ShardStatus};
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::net::{FIRST_CLIENT_HOST, HostId};
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use flotilla_sim::{observe, run};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::scripted;

/// A group, and the shard that it owns at first.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Owner {
    pub shard: u32,
    pub gid: u64,
    pub nodes: &'static [HostId],
}

/// The participant that suffers no faults. Its group is also the target of moves.
pub const SPARE: Owner = Owner { shard: 0, gid: 3, nodes: &[8] };
pub const PARTICIPANT: Owner = Owner { shard: 1, gid: 2, nodes: &[5, 6, 7] };
/// The highest shard is the primary, so this group's leader is the coordinator.
pub const PRIMARY: Owner = Owner { shard: 2, gid: 1, nodes: &[2, 3, 4] };
const OWNERS: [Owner; 3] = [SPARE, PARTICIPANT, PRIMARY];

/// The client number of the transactions under test.
const WRITER: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Fixture {
    pub world: Arc<World>,
    /// A client that suffers no faults.
    pub client: Client,
}

/// A transaction that has reached a step of the protocol.
pub struct Running {
    /// The prefix of its keys.
    pub name: String,
    call: JoinHandle<Result<TxnResult, ClientError>>,
}

/// Runs `script` on eight nodes. Node 1 hosts only the controller.
pub fn simulate(script: impl AsyncFnOnce(Fixture)) {
    let groups = [PRIMARY, PARTICIPANT, SPARE].map(|owner| (owner.gid, owner.nodes.to_vec()));
    let mut plan = SimPlan { controllers: 1, ..scripted::plan(8, 3, groups.to_vec()) };
    plan.settings.balance_replicas_after_ms = 0;
    scripted::with_cluster(plan, async |world, client| {
        let fixture = Fixture { world, client: client.with_timeout(TIMEOUT) };
        for owner in OWNERS {
            fixture.move_shard(owner.shard, owner.gid).await;
        }
        Box::pin(script(fixture)).await;
    });
}

/// Returns the keys of the transaction `name`, one for each shard.
pub fn keys(name: &str) -> [String; 3] {
    OWNERS.map(|owner| key_in_shard(&format!("{name}/"), owner.shard, 3))
}

impl Fixture {
    /// Starts a transaction that appends "x" to its three keys, and returns once it has hit the probe `step`.
    /// `fault` runs at that very point, before the node can do anything else.
    pub async fn start_at(
        &self,
        name: String,
        step: &'static str,
        fault: impl Fn(&Arc<World>) + Send + Sync + 'static,
    ) -> Running {
        let writer = Box::pin(self.world.workload_context().connect(WRITER)).await.expect("a client");
        let reached = self.on_step(step, fault);
        let ops = keys(&name).into_iter().fold(Ops::new(), |ops, key| ops.append(key, "x"));
        let call = tokio::spawn(async move { writer.with_timeout(TIMEOUT).txn(ops).await });
        reached.await;
        Running { name, call }
    }

    /// Runs `fault` at the next hit of the probe `step`. The result waits for that.
    pub fn on_step(
        &self,
        step: &'static str,
        fault: impl Fn(&Arc<World>) + Send + Sync + 'static,
    ) -> impl Future<Output = ()> {
        let world = Arc::downgrade(&self.world);
        let reached = Arc::new(Notify::new());
        let notify = reached.clone();
        let has_fired = AtomicBool::new(false);
        self.world.failpoints.on_probe(move |probe| {
            if probe == step && !has_fired.swap(true, Ordering::Relaxed) {
                world.upgrade().iter().for_each(&fault);
                notify.notify_one();
            }
        });
        async move { timeout(TIMEOUT, reached.notified()).await.unwrap_or_else(|_| panic!("nothing hit {step}")) }
    }

    /// Returns whether the transaction `name` was applied. Panics unless it was applied to all of its keys
    /// once or to none. Plain gets come first, because nothing but a lock makes them wait.
    pub async fn is_applied(&self, name: &str) -> bool {
        let get = async |key| self.client.get(key).await.unwrap_or_else(|error| panic!("{name}: {error}"));
        let mut rows = futures::future::join_all(keys(name).map(get)).await;
        rows.extend(self.client.get_many(keys(name)).await.unwrap_or_else(|error| panic!("{name}: {error}")));
        let is_applied = rows.iter().all(|row| row.as_ref().is_some_and(|row| row.value == "x"));
        assert!(is_applied || rows.iter().all(Option::is_none), "{name} left {rows:?}");
        is_applied
    }

    /// Returns a shard's status at the leader of group `gid`.
    pub fn shard_status(&self, shard: u32, gid: u64) -> Option<ShardStatus> {
        let node = observe::leader(&self.world, gid)?;
        let replicas = self.world.host(node).with_node(|node| node.status().replicas)?;
        let group = replicas.into_iter().find(|replica| replica.gid == gid)?.group?;
        group.shards.into_iter().find(|status| status.shard == shard)
    }

    /// Moves a shard, and waits until the source has deleted it.
    pub async fn move_shard(&self, shard: u32, gid: u64) {
        let deadline = Instant::now() + TIMEOUT;
        while self.shard_status(shard, gid).is_none_or(|status| status.phase() != ShardPhase::Serving) {
            let moved = Box::pin(self.client.admin().move_shard(ShardId(shard), GroupId(gid))).await;
            assert!(Instant::now() < deadline, "shard {shard} did not reach group {gid}: {moved:?}");
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Ends all faults, and waits until the replicas agree and no intent, decision or waiter is left.
    pub async fn heal(&self, name: &str) {
        run::heal(&self.world);
        let converged = Box::pin(run::wait_for_convergence(&self.world, &self.client)).await;
        converged.unwrap_or_else(|error| panic!("{name}: {}", error.message));
    }
}

impl Running {
    /// Waits for the client to report success.
    pub async fn expect_success(self) {
        let result = self.call.await.expect("the call does not panic");
        assert!(result.as_ref().is_ok_and(|result| result.succeeded), "{}: {result:?}", self.name);
    }

    /// Kills the client, which closes its connections and never retries.
    pub fn kill_client(self, world: &World) {
        self.call.abort();
        world.net.detach(FIRST_CLIENT_HOST + WRITER, Crash::Kill);
    }
}
