//! Tests of the write latency that clients see during moves, restarts and slow fsyncs, with default node
//! settings. Simulated time counts only round trips, fsyncs and timers, so tight bounds can be asserted
//! regardless of the test host's load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, Ops};
use flotilla_node::NodeSettings;
use flotilla_node::code_probe;
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};
use flotilla_types::{GroupId, ShardId, shard_of_key};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use flotilla_sim::host::Crash;
use flotilla_sim::net::HostId;
use flotilla_sim::observe::Digests;
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::world::World;
use flotilla_sim::{fault_matrix, observe, schedule_workload};

use crate::scripted::{self, WAIT_TIMEOUT, wait_until};

const WRITERS: usize = 4;
/// The nodes of groups 1 and 2, as in the fault matrix.
const SOURCE: [HostId; 3] = [4, 5, 6];
const TARGET: [HostId; 3] = [7, 8, 9];

/// Two groups on disjoint nodes, each with one shard under a constant write load.
struct Fixture {
    world: Arc<World>,
    client: Client,
    /// The writers of the shards that groups 1 and 2 own initially.
    shards: [Writers; 2],
}

struct Writers {
    shard: ShardId,
    acks: Arc<Mutex<AckStats>>,
}

struct AckStats {
    last: Instant,
    gap_max: Duration,
    failures: Vec<String>,
}

impl Writers {
    fn start(client: &Client, gid: u64) -> Self {
        let owned = client.config().owners().find(|(_, owner)| owner.get() == gid);
        let (shard, _) = owned.expect("each group has a shard");
        let acks = AckStats { last: Instant::now(), gap_max: Duration::ZERO, failures: Vec::new() };
        let acks = Arc::new(Mutex::new(acks));
        let keys = (0..).map(|number| format!("key-{number}"));
        let keys: Vec<_> = keys.filter(|key| shard_of_key(key.as_bytes(), 2) == shard).take(200).collect();
        for writer_keys in keys.chunks(keys.len() / WRITERS) {
            tokio::spawn(write_loop(client.clone(), writer_keys.to_vec(), acks.clone()));
        }
        Self { shard, acks }
    }

    /// Returns the longest time without an acknowledgement since the last call. Panics if any write has
    /// failed.
    fn gap_ms(&self) -> u128 {
        let mut acks = self.acks.lock();
        assert_eq!(acks.failures, Vec::<String>::new());
        std::mem::take(&mut acks.gap_max).max(acks.last.elapsed()).as_millis()
    }
}

async fn write_loop(client: Client, keys: Vec<String>, acks: Arc<Mutex<AckStats>>) {
    for key in keys.iter().cycle() {
        let written = client.put(key.clone(), vec![b'x'; 100]).await;
        let mut acks = acks.lock();
        match written {
            Ok(_) => (acks.gap_max, acks.last) = (acks.gap_max.max(acks.last.elapsed()), Instant::now()),
            Err(error) => acks.failures.push(error.to_string()),
        }
    }
}

impl Fixture {
    /// Starts a cluster with up to 1 ms of network latency and `sync_ms` of fsync latency.
    async fn start(sync_ms: u64, settings: NodeSettings) -> Self {
        let mut plan = fault_matrix::matrix_plan(SimPlan::from_seed(
            1,
            &Overrides { no_faults: true, ..Overrides::default() },
        ));
        plan.sync_ms = (sync_ms, sync_ms);
        plan.controllers = 3;
        plan.settings = NodeSettings { block_cache_bytes: 1 << 20, balance_leaders_after_ms: 0, ..settings };
        let world = scripted::new_world(plan);
        let client = scripted::start_cluster(&world).await;
        sleep(Duration::from_secs(8)).await;
        let fixture = Self { shards: [1, 2].map(|gid| Writers::start(&client, gid)), world, client };
        sleep(Duration::from_secs(1)).await;
        fixture.gaps_ms();
        fixture
    }

    fn gaps_ms(&self) -> [u128; 2] {
        self.shards.each_ref().map(Writers::gap_ms)
    }

    fn leader(&self, gid: u64) -> Option<HostId> {
        observe::leader(&self.world, gid)
    }

    /// Returns the replica status of group 2's leader.
    fn target_status(&self) -> Option<ReplicaStatus> {
        let status = self.world.host(self.leader(2)?).with_node(|node| node.status())?;
        status.replicas.into_iter().find(|replica| replica.gid == 2)
    }

    /// Waits until group 2's leader reports a move that matches `predicate`.
    async fn wait_for_move(
        &self,
        description: &str,
        predicate: impl Fn(&MoveProgress) -> bool,
    ) -> MoveProgress {
        wait_until(description, || self.target_status()?.moves.into_iter().find(&predicate)).await
    }

    async fn start_move(&self) {
        self.client.admin().move_shard(self.shards[0].shard, GroupId(2)).await.expect("Move is accepted");
    }

    /// Partitions group 1's nodes from group 2's when a move first hits the probe `step`.
    fn partition_at(&self, step: &'static str) {
        let net = self.world.net.clone();
        // The controller's nodes reach both groups, and would carry the move.
        net.refuse_relays();
        let fired = Mutex::new(false);
        self.world.failpoints.on_probe(move |probe| {
            if probe == step && !std::mem::replace(&mut *fired.lock(), true) {
                for (source, target) in
                    SOURCE.into_iter().flat_map(|source| TARGET.map(|target| (source, target)))
                {
                    net.block(source, target);
                    net.block(target, source);
                }
            }
        });
    }

    /// Gracefully stops a node, restarts it, and gives it time to catch up.
    async fn restart(&self, node: HostId) {
        assert!(self.world.stop(node));
        wait_until("the node stops", || (!self.world.host(node).is_running()).then_some(())).await;
        self.world.start(node);
        sleep(Duration::from_secs(3)).await;
    }
}

/// As with the default settings, what is left to copy after the seal fits in one chunk.
fn small_chunks() -> NodeSettings {
    let mut settings = NodeSettings { chunk_bytes: 4096, ..NodeSettings::default() };
    settings.kv_limits.seal_threshold_bytes = 4096;
    settings
}

#[tokio::test(start_paused = true)]
async fn move_briefly_pauses_only_the_moving_shard() {
    let fixture = Fixture::start(1, small_chunks()).await;
    fixture.start_move().await;
    fixture.wait_for_move("the shard arrives", |progress| progress.step == "arrived").await;
    sleep(Duration::from_secs(1)).await;
    let [moving, other] = fixture.gaps_ms();
    assert!(moving <= 50 && other <= 15, "gaps of {moving} ms, and {other} ms in the other shard");
}

#[tokio::test(start_paused = true)]
async fn staggered_writes_are_batched_into_shared_entries() {
    let fixture = Fixture::start(1, NodeSettings::default()).await;
    let applied = || fixture.target_status().expect("the group has a leader").applied;
    let keys = (0..).map(|number| format!("single-{number}"));
    let keys = keys.filter(|key| shard_of_key(key.as_bytes(), 2) == fixture.shards[1].shard);
    let before = applied();
    let started = Instant::now();
    let mut writes = JoinSet::new();
    for (number, key) in (0..3000).zip(keys) {
        sleep_until(started + Duration::from_millis(number / 3)).await;
        let client = fixture.client.clone();
        let sent = Instant::now();
        writes.spawn(async move { client.put(key, "x").await.map(|_| sent.elapsed()).expect("a write") });
    }
    let slowest = writes.join_all().await.into_iter().max().expect("at least one write").as_millis();
    let entries = applied() - before;
    assert!(entries <= 400 && slowest <= 15, "{entries} entries in a second, and a write of {slowest} ms");
    sleep(Duration::from_secs(2)).await;
    assert!(fixture.gaps_ms()[1] <= 15, "the remaining writers must not linger for the burst that has ended");
}

#[tokio::test(start_paused = true)]
async fn stuck_source_deletion_reports_source_and_error() {
    let fixture = Fixture::start(1, small_chunks()).await;
    fixture.partition_at(code_probe::MOVE_INSTALLED);
    fixture.start_move().await;
    let stuck =
        fixture.wait_for_move("the move reports an error", |progress| progress.step == "deleting").await;
    assert!(stuck.from == 1 && !stuck.finished && stuck.last_error.contains("group 1"), "{stuck:?}");
    let shards =
        fixture.target_status().and_then(|target| target.group).expect("the target's group status").shards;
    let pending_gc: Vec<_> = shards
        .into_iter()
        .filter_map(|shard| shard.moving)
        .map(|progress| (progress.peer, progress.config))
        .collect();
    assert_eq!(pending_gc, [(1, stuck.config)]);
    assert!(
        fixture.gaps_ms().iter().all(|gap| *gap <= 50),
        "the target must serve while the deletion is stuck"
    );
    fixture.world.net.heal_all();
    wait_until("all moves finish", || {
        fixture.target_status()?.moves.iter().all(|progress| progress.finished).then_some(())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failover_takes_100ms_on_graceful_stop_and_under_1s_on_kill() {
    let fixture = Fixture::start(1, NodeSettings::default()).await;
    for node in SOURCE {
        fixture.restart(fixture.leader(1).unwrap_or(node)).await;
        let [gap, _] = fixture.gaps_ms();
        assert!(gap <= 100, "a gap of {gap} ms in a restart");
    }
    assert!(fixture.world.crash(fixture.leader(1).expect("the group has a leader"), Crash::Kill));
    sleep(Duration::from_secs(2)).await;
    let [gap, _] = fixture.gaps_ms();
    assert!(gap < 1000, "a gap of {gap} ms after a kill");
}

#[tokio::test(start_paused = true)]
async fn slow_fsync_causes_no_elections_or_failed_writes() {
    let fixture = Fixture::start(100, NodeSettings::default()).await;
    let terms = || -> BTreeMap<u64, Option<u64>> {
        let views = observe::poll_nodes(&fixture.world, Digests::Skip);
        (0..=2).map(|gid| (gid, observe::find_leader(&views, gid).map(|(_, leader)| leader.term))).collect()
    };
    let before = terms();
    fixture.start_move().await;
    fixture.wait_for_move("the shard arrives", |progress| progress.step == "arrived").await;
    sleep(Duration::from_secs(60)).await;
    assert!(before.values().all(Option::is_some) && terms() == before, "{before:?}, then {:?}", terms());
    fixture.gaps_ms();
    fixture.restart(fixture.leader(2).expect("the group has a leader")).await;
    let gaps = fixture.gaps_ms();
    assert!(gaps.iter().all(|gap| *gap < 1000), "gaps of {gaps:?} ms");
}

#[tokio::test(start_paused = true)]
async fn continuous_backup_adds_points_under_contended_transactions_and_slow_links() {
    let fixture = Fixture::start(10, NodeSettings::default()).await;
    let world = &fixture.world;
    scripted::start_continuous_backup(world, "continuous", 86_400_000, 2000).await;
    let chain = || schedule_workload::controller_state(world).0.chain;
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let client = fixture.client.with_timeout(WAIT_TIMEOUT);
        writers.spawn(async move {
            loop {
                if let Err(error) = Box::pin(client.txn(Ops::new().increment("a", 1).increment("b", 1))).await
                {
                    return error;
                }
            }
        });
    }
    for (delay_ms, gap_ms_max) in [(0, 100), (25, 500), (100, 1500)] {
        for from in world.host_ids() {
            for to in world.host_ids() {
                world.net.degrade(from, to, Duration::from_millis(delay_ms), 0);
            }
        }
        fixture.gaps_ms();
        let started = Instant::now();
        let first = chain().expect("a chain").number;
        wait_until("three more points", || chain().filter(|chain| chain.number >= first + 3)).await;
        let gaps = fixture.gaps_ms();
        println!("a delay of {delay_ms} ms: gaps of {gaps:?} ms, three points in {:?}", started.elapsed());
        assert!(gaps.iter().all(|gap| *gap < gap_ms_max), "gaps of {gaps:?} ms");
    }
    let failure = writers.try_join_next();
    assert!(failure.is_none(), "{failure:?}");
}

mod full {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn groups_partitioned_mid_move_keep_serving_and_resume() {
        let fixture = Fixture::start(1, small_chunks()).await;
        fixture.partition_at(code_probe::MOVE_MID_COPY);
        fixture.start_move().await;
        let stuck =
            fixture.wait_for_move("the move reports an error", |progress| progress.retries >= 2).await;
        assert!(stuck.bytes > 0 && stuck.step == "rows" && stuck.last_error.contains("group 1"), "{stuck:?}");
        let gaps = fixture.gaps_ms();
        assert!(gaps.iter().all(|gap| *gap <= 15), "gaps of {gaps:?} ms");
        fixture.world.net.heal_all();
        fixture.wait_for_move("the shard arrives", |progress| progress.step == "arrived").await;
        let [moving, other] = fixture.gaps_ms();
        assert!(moving <= 50 && other <= 15, "gaps of {moving} ms, and {other} ms in the other shard");
    }
}
