//! The cluster moves hot shards apart by itself, with the fewest moves, and only when it may.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, GroupId, ShardId};
use flotilla_cloud_migration::{JobOptions, JobState};
use flotilla_node::NodeSettings;
use flotilla_proto::ctrl_v1::GetSchedulerStatusResponse;
use flotilla_sim::disk::Stall;
use flotilla_sim::host::Crash;
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::migration_workload::MigrationWorkload;
use flotilla_sim::net::HostId;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::redis::keyspace::Connection;
use crate::scripted;

const SHARDS: u32 = 12;
/// The reads per second of a hot shard, which are sent as one pipeline.
const PIPELINE_READS: usize = 10;
/// The time in which the cluster spreads hot shards, or would if nothing kept it from that.
const REACTION_TIME: Duration = Duration::from_secs(100);

/// Three groups on nodes 1 to 3.
struct Cluster {
    world: Arc<World>,
    client: Client,
    /// The owner of each shard in the last config that [`Cluster::moves_in`] has seen, and its number.
    seen: (Vec<u64>, u64),
    readers: Vec<AbortOnDropHandle<()>>,
}

/// Runs `script` on `nodes` nodes with the cluster `settings`. All other settings have their defaults, except
/// that little traffic is worth a move: more than one read per pipeline, and less than all.
fn simulate(nodes: u64, settings: &[(&str, &str)], script: impl AsyncFnOnce(Cluster)) {
    let groups = (1..=3).map(|gid| (gid, vec![1, 2, 3])).collect();
    let node_settings = NodeSettings { balance_traffic_min: 4, ..NodeSettings::default() };
    let plan = SimPlan { settings: node_settings, ..scripted::plan(nodes, SHARDS, groups) };
    scripted::with_cluster(plan, async |world, client| {
        for (name, value) in settings {
            client.admin().configure(name, value).await.expect("the setting exists");
        }
        let config = client.admin().query(None).await.expect("a config").config.expect("a config");
        let seen = (config.shards, config.num);
        Box::pin(script(Cluster { world, client, seen, readers: Vec::new() })).await;
    });
}

/// Like [`simulate`], in a cluster that chooses its own groups, as after `flotilla init`.
fn simulate_default(script: impl AsyncFnOnce(Cluster)) {
    simulate(3, &[("auto-groups", "1")], script);
}

async fn read_forever(world: Arc<World>, node: HostId, shard: u32) {
    let tag = key_in_shard("tag", shard, SHARDS);
    let pipeline: Vec<String> = (0..PIPELINE_READS).map(|index| format!("EXISTS {{{tag}}}{index}")).collect();
    let mut connection = Connection::open(&world, node).await;
    loop {
        connection.send(&pipeline.join("\r\n")).await;
        for _ in 0..PIPELINE_READS {
            connection.read_line().await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

impl Cluster {
    fn shards_of(&self, gid: u64) -> impl Iterator<Item = u32> {
        (0..SHARDS).filter(move |shard| self.seen.0[*shard as usize] == gid)
    }

    /// Makes Redis clients of `node` read `shards`, and no others.
    fn read(&mut self, shards: &[u32], node: HostId) {
        let spawn = |shard: &u32| tokio::spawn(read_forever(self.world.clone(), node, *shard));
        self.readers = shards.iter().map(spawn).map(AbortOnDropHandle::new).collect();
    }

    /// Makes Redis clients of `node` read three shards of group 1, and returns those.
    fn overload_group_1(&mut self, node: HostId) -> Vec<u32> {
        let hot: Vec<u32> = self.shards_of(1).take(3).collect();
        self.read(&hot, node);
        hot
    }

    /// Waits for `duration`, and returns the shard of each move since the last call.
    async fn moves_in(&mut self, duration: Duration) -> Vec<u32> {
        sleep(duration).await;
        let mut moved = Vec::new();
        let admin = self.client.admin();
        while let Some(next) = admin.query(Some(self.seen.1 + 1)).await.expect("a response").config {
            moved.extend((0..SHARDS).filter(|it| next.shards[*it as usize] != self.seen.0[*it as usize]));
            self.seen = (next.shards, next.num);
        }
        moved
    }

    async fn assert_nothing_moves(&mut self, duration: Duration) {
        assert_eq!(self.moves_in(duration).await, [0; 0], "{:?}", self.status().await);
    }

    /// Asserts that `moves` moves of `hot` shards, and no others, soon put each into a group of its own.
    async fn assert_spreads(&mut self, hot: &[u32], moves: usize) {
        let moved = self.moves_in(REACTION_TIME).await;
        let mut owners: Vec<u64> = hot.iter().map(|shard| self.seen.0[*shard as usize]).collect();
        owners.sort_unstable();
        let is_minimal = moved.len() == moves && moved.iter().all(|shard| hot.contains(shard));
        let status = self.status().await;
        assert!(is_minimal && owners == [1, 2, 3], "{moved:?} moved; {hot:?} are in {owners:?}; {status:?}");
    }

    async fn status(&self) -> GetSchedulerStatusResponse {
        self.client.admin().scheduler_status().await.expect("a status")
    }
}

#[test]
fn hot_shards_are_spread_with_the_fewest_moves_and_again_after_a_shift() {
    simulate_default(async |mut cluster| {
        let next: Vec<u32> = cluster.shards_of(2).take(3).collect();
        let hot = cluster.overload_group_1(1);
        cluster.assert_spreads(&hot, 2).await;
        cluster.assert_nothing_moves(Duration::from_secs(330)).await;
        assert_eq!(cluster.status().await.shard_balancing, "");

        cluster.read(&next, 1);
        cluster.assert_spreads(&next, 2).await;
        cluster.assert_nothing_moves(REACTION_TIME).await;
    });
}

#[test]
fn cluster_with_groups_joined_by_hand_only_gets_a_suggestion() {
    simulate(3, &[], async |mut cluster| {
        cluster.overload_group_1(1);
        cluster.assert_nothing_moves(REACTION_TIME).await;
        let status = cluster.status().await;
        assert!(status.shard_balancing_is_manual && !status.shard_balancing.is_empty(), "{status:?}");
    });
}

#[test]
fn shards_that_an_operator_moved_stay_until_released() {
    simulate_default(async |mut cluster| {
        let admin = cluster.client.admin();
        let hot: Vec<u32> = cluster.shards_of(2).take(3).collect();
        for shard in &hot {
            admin.move_shard(ShardId(*shard), GroupId(1)).await.expect("a move");
        }
        assert_eq!(cluster.moves_in(Duration::ZERO).await, hot);
        cluster.read(&hot, 1);
        cluster.assert_nothing_moves(REACTION_TIME).await;
        assert!(cluster.status().await.shard_balancing.contains("its shards are pinned"));
        for shard in &hot {
            admin.release_shard(ShardId(*shard)).await.expect("a release");
        }
        cluster.assert_spreads(&hot, 2).await;
    });
}

#[test]
fn nothing_moves_while_a_node_is_down() {
    simulate_default(async |mut cluster| {
        assert!(cluster.world.crash(3, Crash::Kill));
        let hot = cluster.overload_group_1(1);
        cluster.assert_nothing_moves(REACTION_TIME).await;
        cluster.world.start(3);
        cluster.assert_spreads(&hot, 2).await;
    });
}

#[test]
fn nothing_moves_while_a_replica_is_replaced() {
    simulate(4, &[("auto-rebalance", "1")], async |mut cluster| {
        let admin = cluster.client.admin();
        sleep(Duration::from_secs(5)).await;
        cluster.world.host(4).disk.stall(Stall::Log);
        admin.change_replicas(GroupId(2), 4, 3).await.expect("a change");
        let hot = cluster.overload_group_1(1);
        sleep(REACTION_TIME).await;
        let registry = admin.registry().await.expect("the registry");
        assert!(registry.group(2).is_some_and(|group| group.change.is_some()), "{registry:?}");
        assert!(cluster.status().await.nodes.iter().all(|node| node.health == "alive"));
        cluster.assert_nothing_moves(Duration::ZERO).await;
        cluster.world.host(4).disk.heal();
        cluster.assert_spreads(&hot, 2).await;
    });
}

#[test]
fn nothing_moves_while_a_backup_runs() {
    simulate_default(async |mut cluster| {
        cluster.client.put("key", vec![0; 100_000]).await.expect("a write");
        let mut backups = MigrationWorkload::new(cluster.world.clone());
        let slow = JobOptions { upload_bytes_per_second: 500, uncompressed: true, ..JobOptions::default() };
        let id = backups.start_with(slow).await.expect("a backup");
        let hot = cluster.overload_group_1(1);
        cluster.assert_nothing_moves(REACTION_TIME).await;
        backups.cancel(id, &CancellationToken::new()).await;
        scripted::wait_for_state(&backups, id, JobState::Cancelled).await;
        cluster.assert_spreads(&hot, 2).await;
    });
}

#[test]
fn single_hot_shard_stays_and_is_named() {
    simulate_default(async |mut cluster| {
        let shard = cluster.shards_of(2).next().expect("a shard");
        cluster.read(&[shard; 3], 1);
        cluster.assert_nothing_moves(REACTION_TIME).await;
        let named = cluster.status().await.hot_shards;
        assert_eq!(Vec::from_iter(named.iter().map(|it| (it.shard, it.gid))), [(shard, 2)]);
    });
}

#[test]
fn controller_failover_during_the_moves_adds_none() {
    simulate_default(async |mut cluster| {
        sleep(Duration::from_secs(20)).await;
        let leader = scripted::leader(&cluster.world, 0);
        let hot = cluster.overload_group_1(leader % 3 + 1);
        let config = || cluster.world.host(leader).with_node(|node| node.status().config);
        while config() == Some(cluster.seen.1) {
            assert!(cluster.world.stopwatch.now_ns() < 200_000_000_000, "nothing has moved");
            sleep(Duration::from_millis(2)).await;
        }
        assert_eq!(scripted::leader(&cluster.world, 0), leader);
        assert!(cluster.world.crash(leader, Crash::PowerCut));
        sleep(Duration::from_secs(5)).await;
        cluster.world.start(leader);
        cluster.assert_spreads(&hot, 2).await;
        cluster.assert_nothing_moves(REACTION_TIME).await;
    });
}

#[test]
fn shards_leave_a_full_disk_if_its_replica_cannot() {
    let plan = scripted::plan(4, 4, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 4])]);
    let settings = NodeSettings { replica_changes_max: 0, ..NodeSettings::default() };
    scripted::with_cluster(SimPlan { settings, ..plan }, async |world, client| {
        client.admin().configure("auto-rebalance", "1").await.expect("the setting exists");
        let keys = || (0..4).map(|shard| key_in_shard("key", shard, 4));
        for key in keys() {
            client.put(key, vec![7; 10_000]).await.expect("a write");
        }
        world.host(4).disk.fill(100 * 1024);
        sleep(REACTION_TIME).await;
        let config = client.admin().query(None).await.expect("a config").config.expect("a config");
        assert_eq!(config.shards, [1; 4]);
        for key in keys() {
            client.put(key, "value").await.expect("a write to a group with space");
        }
    });
}
