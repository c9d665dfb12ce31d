//! Shard moves: cancellation, progress reporting, rate limits, write throttling, and rebalancing by size and
//! load.
//!
//! In `TwoGroupFixture`, nodes 1 to 3 run the controller and group 1, and nodes 4 to 6 run group 2.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, ClusterView, shards_of};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::load::Appenders;
use flotilla_e2e::move_fixture::hashtag_for_shard;
use flotilla_e2e::rows::{assert_get_all, assert_scan, make_rows, put_all};
use flotilla_proto::kv_v1::{MoveProgress, ShardPhase};
use tokio::task::JoinSet;

const CONTROLLER_NODES: &[u64] = &[1, 2, 3];
const OTHER_NODES: &[u64] = &[4, 5, 6];
const SHARDS: u32 = 4;
/// At this rate, a move of 60 rows leaves a test over ten seconds to slow it down or cancel it.
const SLOW_BYTES_PER_SECOND: u64 = 4000;

/// Two groups on disjoint nodes, with one shard of group 1 filled with rows of 1 kB.
struct TwoGroupFixture {
    cluster: Cluster,
    client: Client,
    shard: u32,
    tag: String,
    rows: Rows,
}

impl TwoGroupFixture {
    async fn start(builder: ClusterBuilder, count: usize) -> Self {
        let cluster = builder.nodes(6).shards(SHARDS).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, CONTROLLER_NODES), (2, OTHER_NODES)]).await;
        let shard = shards_of(&cluster.config(&client).await, 1)[0];
        let tag = hashtag_for_shard(shard, SHARDS);
        let rows = make_rows(&format!("{tag}row-"), count, 1000);
        put_all(&client, &rows).await;
        Self { cluster, client, shard, tag, rows }
    }

    /// Requests the move to group 2 and waits until part of the shard has been copied. Returns the config
    /// number.
    async fn move_to_mid_copy(&self) -> u64 {
        let config = self.cluster.move_no_wait(&self.client, self.shard, 2).await;
        let shard = self.shard;
        self.cluster
            .wait_view("the base phase is in progress", |view| {
                let moving =
                    view.shard(2, shard).and_then(|status| status.moving.clone()).unwrap_or_default();
                if moving.bytes_done > 5000 { Ok(()) } else { Err(format!("{moving:?}")) }
            })
            .await;
        config
    }

    async fn cancel(&self, code: i32, expected_text: &[&str]) {
        let shard = self.shard.to_string();
        self.cluster.flotilla(&["ctl", "move", "--cancel", &shard]).await.expect(code, expected_text);
    }

    /// Sets the cluster's rate limit for moves (0: unlimited), and asserts that it has the new value.
    async fn set_move_rate(&self, bytes_per_second: u64) {
        let change = format!("move-bytes-per-second={bytes_per_second}");
        let json = self.cluster.flotilla(&["--json", "ctl", "settings", &change]).await.expect(0, &[]).json();
        let setting = &json["settings"]["move-bytes-per-second"];
        assert_eq!(setting["value"], bytes_per_second, "{setting}");
        assert_eq!(setting["source"], "cluster", "{setting}");
    }

    /// Moves an empty shard from group 2 to group 1 while the fixture's shard is still moving the other way,
    /// and asserts that this second move cannot be cancelled once it has arrived.
    async fn assert_cancel_refused_after_arrival(&self) {
        self.set_move_rate(100).await;
        let owned = shards_of(&self.cluster.config(&self.client).await, 2);
        let other = owned.into_iter().find(|shard| *shard != self.shard).expect("group 2 owns another shard");
        self.cluster.move_no_wait(&self.client, other, 1).await;
        self.cluster
            .wait_view("the empty shard has arrived", |view| match view.phase(1, other) {
                ShardPhase::Serving | ShardPhase::Gcing => Ok(()),
                phase => Err(format!("the phase is {phase:?}")),
            })
            .await;
        let cancelled = self.cluster.flotilla(&["ctl", "move", "--cancel", &other.to_string()]).await;
        cancelled.expect(1, &["not moving", "group 1 serves it"]);
    }

    async fn finish(self, gid: u64) {
        self.cluster.wait_settled(&self.client).await;
        assert_scan(&self.client, &format!("{}row-", self.tag), &self.rows).await;
        let (key, _) = self.rows.first_key_value().expect("there are rows");
        let found = self.client.get(key.clone()).await.expect("a read").expect("a row");
        assert_eq!(found.gid, gid, "the final owner");
        self.cluster.finish().await;
    }
}

/// Returns the progress that the leader of `gid` reports for moves of `shard`.
fn move_progress(view: &ClusterView, gid: u64, shard: u32) -> Vec<MoveProgress> {
    let leader = view.leader(gid).map(|entry| entry.replica.moves.clone()).unwrap_or_default();
    leader.into_iter().filter(|progress| progress.shard == shard).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_move_stops_immediately_and_can_be_retried() {
    // Only the leader that ran a move lists it afterwards.
    let builder = Cluster::builder().stable_leaders().slow_moves(SLOW_BYTES_PER_SECOND);
    let fixture = TwoGroupFixture::start(builder, 60).await;
    let tag = fixture.tag.clone();
    let appenders =
        Appenders::start_on_keys(&fixture.cluster, [format!("{tag}appended")], Duration::from_millis(20))
            .await;
    fixture.cancel(1, &["not moving"]).await;
    fixture.move_to_mid_copy().await;
    fixture.assert_cancel_refused_after_arrival().await;
    // At this rate the next chunk takes a quarter of an hour. Cancellation must not wait for it.
    fixture.set_move_rate(1).await;
    fixture.cancel(0, &["committed"]).await;
    fixture.cluster.wait_settled(&fixture.client).await;
    // If the shard had moved to the target and back, all 60 kB would have been copied.
    let view = fixture.cluster.view().await;
    let finished = move_progress(&view, 2, fixture.shard).pop().expect("the move is still listed");
    assert!(finished.finished && finished.step == "rolled back" && finished.bytes < 50_000, "{finished:?}");
    assert_eq!(view.phase(2, fixture.shard), ShardPhase::Absent, "{}", view.describe());
    fixture.cancel(1, &["not moving"]).await;
    // When requested again, the move completes and includes the writes made in the meantime.
    fixture.set_move_rate(0).await;
    fixture.cluster.move_shard(&fixture.client, fixture.shard, 2).await;
    appenders.wait_for_acks(10).await;
    appenders.stop_and_verify(&fixture.client).await;
    fixture.finish(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_to_a_dead_group_can_be_cancelled() {
    let fixture = TwoGroupFixture::start(Cluster::builder().slow_moves(SLOW_BYTES_PER_SECOND), 60).await;
    fixture.move_to_mid_copy().await;
    fixture.cluster.kill9(OTHER_NODES);
    fixture.cancel(0, &["committed"]).await;
    let shard = fixture.shard;
    fixture
        .cluster
        .wait_view("the source serves the shard", |view| match view.phase(1, shard) {
            ShardPhase::Serving => Ok(()),
            phase => Err(format!("the phase is {phase:?}")),
        })
        .await;
    let key = format!("{}after", fixture.tag);
    fixture.client.put(key, "x").await.expect("the source accepts writes while the target is down");
    fixture.cancel(1, &["not moving"]).await;
    fixture.cluster.restart(OTHER_NODES);
    fixture.finish(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn move_reports_progress_and_applies_rate_limit_changes() {
    let builder =
        Cluster::builder().setting("chunk_bytes", 8_000).cluster_setting("move-bytes-per-second", 8_000);
    let fixture = TwoGroupFixture::start(builder.stable_leaders().http(), 1200).await;
    fixture.move_to_mid_copy().await;
    let shard = fixture.shard;
    let running = fixture
        .cluster
        .wait_view("the move has an ETA", |view| {
            let running = move_progress(view, 2, shard).pop().ok_or("the move is not listed")?;
            if running.eta_ms > 0 { Ok(running) } else { Err(format!("{running:?}")) }
        })
        .await;
    assert!(!running.finished && running.from == 1 && running.step == "rows", "{running:?}");
    assert!(running.bytes_remaining > 10_000 && running.bytes_per_second < 100_000, "{running:?}");
    fixture.cluster.flotilla(&["status"]).await.expect(0, &["copying rows"]);
    let leader = fixture.cluster.wait_leader(2).await;
    let metric = async |name: &str| fixture.cluster.metric(leader, name).await;
    assert_eq!(metric("moves_active{gid=\"2\"}").await, 1.0);
    assert_eq!(metric("moves_failing{gid=\"2\"}").await, 0.0);
    assert!(metric("move_remaining_bytes{gid=\"2\"}").await > 0.0);
    assert!(metric("move_received_bytes_total").await > 0.0);
    let arrived = "moves_finished_total{outcome=\"arrived\"}";
    let moves_before = metric(arrived).await;
    let pauses_before = metric("move_pause_duration_seconds_sum").await;
    // At the old rate, the rest of the move would take over two minutes, and `wait_settled` would fail. The
    // limiter's own test checks in paused time that a new rate applies at once.
    fixture.set_move_rate(0).await;
    fixture.cluster.wait_settled(&fixture.client).await;
    let finished =
        move_progress(&fixture.cluster.view().await, 2, shard).pop().expect("the move is still listed");
    assert!(
        finished.finished && finished.step == "arrived" && finished.pause_ms > 0 && finished.elapsed_ms > 0,
        "{finished:?}"
    );
    let pause = metric("move_pause_duration_seconds_sum").await - pauses_before;
    assert_eq!((pause * 1000.0).round(), finished.pause_ms as f64);
    assert_eq!(metric(arrived).await, moves_before + 1.0);
    assert_eq!(metric("moves_active{gid=\"2\"}").await, 0.0);
    fixture.cluster.flotilla(&["status"]).await.expect(0, &["recent moves", "arrived"]);
    fixture.cluster.flotilla(&["ctl", "settings", "moves-max=0"]).await.expect(2, &["from 1 to 1024"]);
    fixture.finish(2).await;
}

/// Writes 20 keys of the shard in a loop without pausing. Returns the last value written to each key.
async fn write_continuously(client: Client, tag: String, id: usize, stop: Arc<AtomicU64>) -> Rows {
    let mut written = Rows::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) > 0 {
            break;
        }
        let key = format!("{tag}hot-{id}-{:04}", number % 20).into_bytes();
        let mut value = format!("{number}:").into_bytes();
        value.resize(2000, b'.');
        client.put(key.clone(), value.clone()).await.expect("writes are throttled, not refused");
        written.insert(key, value);
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn move_converges_by_throttling_faster_writers() {
    // The move's rate limit is about a tenth of the write rate. Unless the writers are throttled, each delta
    // round is larger than the previous one.
    let _permit = limiter::acquire(Weight::Heavy).await;
    let builder =
        Cluster::builder().setting("chunk_bytes", 8_000).cluster_setting("move-bytes-per-second", 150_000);
    let fixture = TwoGroupFixture::start(builder, 20).await;
    let stop = Arc::new(AtomicU64::new(0));
    let mut writers = JoinSet::new();
    for id in 0..24 {
        writers.spawn(write_continuously(fixture.client.clone(), fixture.tag.clone(), id, stop.clone()));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    fixture.cluster.move_no_wait(&fixture.client, fixture.shard, 2).await;
    let shard = fixture.shard;
    let throttled_ms = fixture
        .cluster
        .wait_view("the source reports write throttling", |view| {
            let throttled_ms =
                move_progress(view, 1, shard).iter().map(|progress| progress.throttled_ms).max().unwrap_or(0);
            if throttled_ms > 0 {
                Ok(throttled_ms)
            } else {
                Err(format!("{:?}", move_progress(view, 1, shard)))
            }
        })
        .await;
    println!("writes had been throttled for {throttled_ms} ms in total when first observed");
    fixture.cluster.wait_settled(&fixture.client).await;
    stop.store(1, Ordering::Relaxed);
    while let Some(written) = writers.join_next().await {
        assert_get_all(&fixture.client, &written.expect("writers do not panic")).await;
    }
    fixture.finish(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_equalizes_group_sizes() {
    let (cluster, client) =
        Cluster::builder().shards(8).start_with_groups(&[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let mut data = Rows::new();
    // Put all data on group 1.
    for shard in shards_of(&cluster.config(&client).await, 1) {
        data.extend(make_rows(&format!("{}row-", hashtag_for_shard(shard, 8)), 100, 1000));
    }
    put_all(&client, &data).await;
    let dry_run_rebalance = async || {
        flotilla_e2e::cluster::eventually("every group has reported", Duration::from_secs(30), async || {
            let run = cluster.flotilla(&["--json", "ctl", "rebalance", "--dry-run"]).await;
            let plan = if run.exit_code == 0 { Ok(run.json()) } else { Err(run.stderr.clone()) };
            plan.and_then(|plan| {
                let bytes: u64 =
                    plan["groups"].as_array().into_iter().flatten().filter_map(|g| g["bytes"].as_u64()).sum();
                if bytes >= 400_000 { Ok(plan) } else { Err(format!("{plan}")) }
            })
        })
        .await
    };
    // The plan also weighs the traffic of the puts above, of which a report may have seen only a part.
    let plan =
        flotilla_e2e::cluster::eventually("the traffic has faded", Duration::from_secs(120), async || {
            let plan = dry_run_rebalance().await;
            let has_faded = plan["groups"][0]["ops_per_s"].as_f64() < Some(1.0);
            if has_faded { Ok(plan) } else { Err(format!("{plan}")) }
        })
        .await;
    assert_eq!(plan["moved"], 0, "{plan}");
    assert!(
        plan["before"]["heaviest"].as_f64() > Some(1.3) && plan["after"]["heaviest"].as_f64() < Some(1.2),
        "{plan}"
    );
    let moved_fraction = plan["bytes"].as_f64().zip(plan["groups"][0]["bytes"].as_f64()).map(|(a, b)| a / b);
    assert!(moved_fraction.is_some_and(|fraction| (0.4..0.6).contains(&fraction)), "{plan}");
    let before = cluster.config(&client).await;
    let output = cluster.flotilla(&["ctl", "rebalance"]).await.expect(0, &["shards moved"]);
    // The shards have just moved, so this command has to wait for their new owner's report.
    let next_plan =
        cluster.flotilla(&["--json", "ctl", "rebalance", "--dry-run"]).await.expect(0, &[]).json();
    let balanced = cluster.wait_settled(&client).await;
    assert!(balanced.num > before.num, "{}", output.stdout);
    assert!(next_plan["moves"].as_array().is_some_and(Vec::is_empty), "nothing is left to move");
    assert_get_all(&client, &data).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rebalance_plan_moves_shards_off_a_hot_group() {
    let (cluster, client) =
        Cluster::builder().shards(8).start_with_groups(&[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let config = cluster.config(&client).await;
    let group_rows = |gid| -> Rows {
        let shard_rows = |shard| make_rows(&format!("{}row-", hashtag_for_shard(shard, 8)), 10, 1000);
        shards_of(&config, gid).into_iter().flat_map(shard_rows).collect()
    };
    let hot = group_rows(1);
    let cold = group_rows(2);
    put_all(&client, &hot).await;
    put_all(&client, &cold).await;
    flotilla_e2e::cluster::eventually(
        "the plan reflects the read load",
        Duration::from_secs(60),
        async || {
            // Light traffic moves nothing, so the reads must outweigh the pauses between these checks.
            for _ in 0..50 {
                assert_get_all(&client, &hot).await;
            }
            let run = cluster.flotilla(&["--json", "ctl", "rebalance", "--dry-run"]).await;
            let plan = if run.exit_code == 0 { run.json() } else { return Err(run.stderr) };
            let ops = |index: usize| plan["groups"][index]["ops_per_s"].as_f64().unwrap_or(0.0);
            let is_planned = ops(0) > 4.0 * ops(1) && plan["moves"][0]["from"] == 1;
            if is_planned { Ok(()) } else { Err(plan.to_string()) }
        },
    )
    .await;
    cluster.finish().await;
}
