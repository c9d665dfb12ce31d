//! Moves that are taken back, watched, throttled and chased; groups that are made equal by weight.
//!
//! Nodes 1 to 3 run the controller and group 1; nodes 4 to 6 run group 2.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Builder, Cluster, View, shards_of};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::move_fixture::tag_of;
use flotilla_e2e::rows::{assert_scan, get_all, put_all, rows};
use flotilla_e2e::words::Rows;
use flotilla_proto::kv_v1::{MoveProgress, ShardPhase};
use tokio::task::JoinSet;

const NEAR: &[u64] = &[1, 2, 3];
const FAR: &[u64] = &[4, 5, 6];
const SHARDS: u32 = 4;

/// Two groups apart from each other, and a shard of the first with these many rows of a kilobyte.
struct Scene {
    cluster: Cluster,
    client: Client,
    shard: u32,
    tag: String,
    rows: Rows,
}

impl Scene {
    async fn set(builder: Builder, count: usize) -> Self {
        let cluster = builder.nodes(6).shards(SHARDS).start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, NEAR), (2, FAR)]).await;
        let shard = shards_of(&cluster.config(&client).await, 1)[0];
        let tag = tag_of(shard, SHARDS);
        let rows = rows(&format!("{tag}row-"), count, 1000);
        put_all(&client, &rows).await;
        Self { cluster, client, shard, tag, rows }
    }

    /// Orders the move to group 2 and waits until a part of it has arrived.
    async fn to_mid_copy(&self) -> u64 {
        let config = self.cluster.move_only(&self.client, self.shard, 2).await;
        let shard = self.shard;
        self.cluster
            .wait_view("the copy is under way", |view| {
                let moving =
                    view.shard(2, shard).and_then(|status| status.moving.clone()).unwrap_or_default();
                if moving.bytes_done > 5000 { Ok(()) } else { Err(format!("{moving:?}")) }
            })
            .await;
        config
    }

    async fn cancel(&self, code: i32, words: &[&str]) {
        let shard = self.shard.to_string();
        self.cluster.flotilla(&["ctl", "cancel-move", &shard]).await.expect(code, words);
    }

    /// An empty shard goes the other way and arrives, while the first one is still leaving the group that gets it.
    async fn refuses_what_has_arrived(&self) {
        let slowly = self.cluster.flotilla(&["ctl", "settings", "move-bytes-per-second=100"]).await;
        slowly.expect(0, &["move-bytes"]);
        let owned = shards_of(&self.cluster.config(&self.client).await, 2);
        let other = owned.into_iter().find(|shard| *shard != self.shard).expect("its own");
        self.cluster.move_only(&self.client, other, 1).await;
        self.cluster
            .wait_view("the empty shard has arrived", |view| match view.phase(1, other) {
                ShardPhase::Serving | ShardPhase::Gcing => Ok(()),
                phase => Err(format!("it is {phase:?}")),
            })
            .await;
        let cancelled = self.cluster.flotilla(&["ctl", "cancel-move", &other.to_string()]).await;
        cancelled.expect(1, &["not moving", "group 1 serves it"]);
    }

    async fn finish(self, gid: u64) {
        self.cluster.wait_settled(&self.client).await;
        assert_scan(&self.client, &format!("{}row-", self.tag), &self.rows).await;
        let (key, _) = self.rows.first_key_value().expect("there are rows");
        let found = self.client.get(key.clone()).await.expect("a read").expect("a row");
        assert_eq!(found.gid, gid, "who serves in the end");
        self.cluster.finish().await;
    }
}

/// What the leader of a group says of moves of a shard into it.
fn progress(view: &View, gid: u64, shard: u32) -> Vec<MoveProgress> {
    let leader = view.leader(gid).map(|seen| seen.replica.moves.clone()).unwrap_or_default();
    leader.into_iter().filter(|one| one.shard == shard).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn b27_a_cancelled_move_stops_at_once_and_can_be_ordered_again() {
    let scene = Scene::set(Cluster::builder().slow_moves(20_000), 60).await;
    let tag = scene.tag.clone();
    let appenders =
        Appenders::start_on(&scene.cluster, [format!("{tag}appended")], Duration::from_millis(20)).await;
    scene.cancel(1, &["not moving"]).await;
    scene.to_mid_copy().await;
    scene.refuses_what_has_arrived().await;
    // At this speed the next piece takes a quarter of an hour: nobody waits for it.
    scene.cluster.flotilla(&["ctl", "settings", "move-bytes-per-second=1"]).await.expect(0, &["move-bytes"]);
    scene.cancel(0, &["committed"]).await;
    scene.cluster.wait_settled(&scene.client).await;
    // Had it gone there and back, all of it would have been copied.
    let view = scene.cluster.view().await;
    let ended = progress(&view, 2, scene.shard).pop().expect("the move is remembered");
    assert!(ended.ended && ended.step == "taken back" && ended.bytes < 50_000, "{ended:?}");
    assert_eq!(view.phase(2, scene.shard), ShardPhase::Absent, "{}", view.words());
    scene.cancel(1, &["not moving"]).await;
    // The way is free: ordered again, it arrives, with what was written meanwhile.
    scene.cluster.flotilla(&["ctl", "settings", "move-bytes-per-second=0"]).await.expect(0, &["move-bytes"]);
    scene.cluster.move_only(&scene.client, scene.shard, 2).await;
    scene.cluster.wait_settled(&scene.client).await;
    appenders.more(10).await;
    appenders.stop_and_judge(&scene.client).await;
    scene.finish(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn b27_a_move_to_a_dead_group_is_cancelled() {
    let scene = Scene::set(Cluster::builder().slow_moves(20_000), 60).await;
    scene.to_mid_copy().await;
    scene.cluster.kill9(FAR);
    scene.cancel(0, &["committed"]).await;
    let shard = scene.shard;
    scene
        .cluster
        .wait_view("the old owner serves on", |view| match view.phase(1, shard) {
            ShardPhase::Serving => Ok(()),
            phase => Err(format!("it is {phase:?}")),
        })
        .await;
    let key = format!("{}after", scene.tag);
    scene.client.put(key, "x").await.expect("it is served while the other group is dead");
    scene.cancel(1, &["not moving"]).await;
    scene.cluster.restart(FAR);
    scene.finish(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_is_visible_while_it_goes_and_afterwards_and_its_speed_is_a_live_setting() {
    let builder = Cluster::builder().setting("chunk_bytes", 8_000).setting("move_bytes_per_second", 8_000);
    let scene = Scene::set(builder.http(), 120).await;
    scene.to_mid_copy().await;
    let shard = scene.shard;
    let going = scene
        .cluster
        .wait_view("its speed is known", |view| {
            let going = progress(view, 2, shard).pop().ok_or("nothing is said of it")?;
            if going.eta_ms > 0 { Ok(going) } else { Err(format!("{going:?}")) }
        })
        .await;
    assert!(!going.ended && going.from == 1 && going.step == "rows", "{going:?}");
    assert!(going.bytes_remaining > 10_000 && going.bytes_per_second < 100_000, "{going:?}");
    scene.cluster.flotilla(&["status"]).await.expect(0, &["copying rows"]);
    let leader = scene.cluster.wait_leader(2).await;
    let (_, metrics) = scene.cluster.http(leader, "GET /metrics", "").await;
    let sample = |name: &str| format!("flotilla_move_{name}{{gid=\"2\",shard=\"{shard}\"}} ");
    for name in ["received_bytes", "remaining_bytes", "bytes_per_second", "eta_milliseconds", "retries"] {
        assert!(metrics.contains(&sample(name)), "no {name} in {metrics}");
    }
    for line in [sample("step") + "1\n", sample("failing") + "0\n"] {
        assert!(metrics.contains(&line), "no {line} in {metrics}");
    }
    // At its old speed it would take ten seconds and more.
    let started = std::time::Instant::now();
    scene.cluster.flotilla(&["ctl", "settings", "move-bytes-per-second=0"]).await.expect(0, &[]);
    scene.cluster.wait_settled(&scene.client).await;
    assert!(
        started.elapsed() < Duration::from_secs(6),
        "the setting takes effect at once: {:?}",
        started.elapsed()
    );
    let ended = progress(&scene.cluster.view().await, 2, shard).pop().expect("it is remembered");
    assert!(ended.ended && ended.step == "arrived" && ended.pause_ms > 0 && ended.took_ms > 0, "{ended:?}");
    let pause = format!("{}{}\n", sample("pause_milliseconds"), ended.pause_ms);
    let (_, metrics) = scene.cluster.http(leader, "GET /metrics", "").await;
    assert!(metrics.contains(&pause) && !metrics.contains(&sample("step")), "{pause} in {metrics}");
    scene.cluster.flotilla(&["status"]).await.expect(0, &["last moves", "arrived"]);
    scene.cluster.flotilla(&["ctl", "settings", "moves-max=0"]).await.expect(2, &["from 1 to 1024"]);
    scene.finish(2).await;
}

/// Writers that never rest, on many keys of the shard; each knows what it wrote last.
async fn hammer(client: Client, tag: String, id: usize, stop: Arc<AtomicU64>) -> Rows {
    let mut written = Rows::new();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) > 0 {
            break;
        }
        let key = format!("{tag}hot-{id}-{:04}", number % 20).into_bytes();
        let mut value = format!("{number}:").into_bytes();
        value.resize(2000, b'.');
        client.put(key.clone(), value.clone()).await.expect("writes are slowed, not refused");
        written.insert(key, value);
    }
    written
}

#[tokio::test(flavor = "multi_thread")]
async fn b16_a_move_catches_up_with_writers_that_are_faster() {
    // A tenth of what the writers do: without slowing them each round of changes is larger than the one before.
    let _permit = limiter::acquire(Weight::Heavy).await;
    let builder = Cluster::builder().setting("chunk_bytes", 8_000).setting("move_bytes_per_second", 150_000);
    let scene = Scene::set(builder, 20).await;
    let (stop, mut writers) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
    for id in 0..24 {
        writers.spawn(hammer(scene.client.clone(), scene.tag.clone(), id, stop.clone()));
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    scene.cluster.move_only(&scene.client, scene.shard, 2).await;
    let shard = scene.shard;
    let slowed = scene
        .cluster
        .wait_view("writers are slowed, and it shows", |view| {
            let said = progress(view, 1, shard).iter().map(|one| one.slowed_ms).max().unwrap_or(0);
            if said > 0 { Ok(said) } else { Err(format!("{:?}", progress(view, 1, shard))) }
        })
        .await;
    println!("writers were slowed by {slowed} ms, added up, when that was first seen");
    scene.cluster.wait_settled(&scene.client).await;
    stop.store(1, Ordering::Relaxed);
    while let Some(written) = writers.join_next().await {
        get_all(&scene.client, &written.expect("writers do not panic")).await;
    }
    scene.finish(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_are_made_equal_by_weight_when_asked_and_by_themselves() {
    let cluster = Cluster::builder().shards(8).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, NEAR), (2, NEAR)]).await;
    let mut data = Rows::new();
    // Group 1 has everything.
    for shard in shards_of(&cluster.config(&client).await, 1) {
        data.extend(rows(&format!("{}row-", tag_of(shard, 8)), 100, 1000));
    }
    put_all(&client, &data).await;
    let weigh = async || {
        flotilla_e2e::cluster::eventually("every group has reported", Duration::from_secs(30), async || {
            let run = cluster.flotilla(&["--json", "ctl", "rebalance", "--dry-run"]).await;
            let plan = if run.code == 0 { Ok(run.json()) } else { Err(run.err.clone()) };
            plan.and_then(|plan| {
                let bytes: u64 =
                    plan["groups"].as_array().into_iter().flatten().filter_map(|g| g["bytes"].as_u64()).sum();
                if bytes >= 400_000 { Ok(plan) } else { Err(format!("{plan}")) }
            })
        })
        .await
    };
    let plan = weigh().await;
    assert_eq!(plan["moved"], 0, "{plan}");
    assert!(
        plan["before"]["heaviest"].as_f64() > Some(1.3) && plan["after"]["heaviest"].as_f64() < Some(1.2),
        "{plan}"
    );
    let before = cluster.config(&client).await;
    let asked = cluster.flotilla(&["ctl", "rebalance"]).await.expect(0, &["shards moved"]);
    let balanced = cluster.wait_settled(&client).await;
    assert!(balanced.num > before.num, "{}", asked.out);
    assert!(weigh().await["moves"].as_array().is_some_and(Vec::is_empty), "nothing is left to move");
    // By themselves: everything is put on one group, and comes back.
    for shard in shards_of(&balanced, 2) {
        cluster.move_only(&client, shard, 1).await;
    }
    cluster.wait_settled(&client).await;
    cluster
        .flotilla(&["ctl", "settings", "rebalance-pause-seconds=1", "auto-rebalance=1"])
        .await
        .expect(0, &[]);
    flotilla_e2e::cluster::eventually(
        "shards come back by themselves",
        Duration::from_secs(60),
        async || {
            let config = cluster.config(&client).await;
            if shards_of(&config, 2).len() >= 2 { Ok(()) } else { Err(format!("{config:?}")) }
        },
    )
    .await;
    cluster.wait_settled(&client).await;
    get_all(&client, &data).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_holds_no_more_but_is_asked_more_is_to_give_shards_away() {
    let cluster = Cluster::builder().shards(8).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, NEAR), (2, NEAR)]).await;
    let config = cluster.config(&client).await;
    let of = |gid| -> Rows {
        let each = |shard| rows(&format!("{}row-", tag_of(shard, 8)), 10, 1000);
        shards_of(&config, gid).into_iter().flat_map(each).collect()
    };
    let (hot, cold) = (of(1), of(2));
    put_all(&client, &hot).await;
    put_all(&client, &cold).await;
    flotilla_e2e::cluster::eventually("reads weigh", Duration::from_secs(60), async || {
        get_all(&client, &hot).await;
        let run = cluster.flotilla(&["--json", "ctl", "rebalance", "--dry-run"]).await;
        let plan = if run.code == 0 { run.json() } else { return Err(run.err) };
        let ops = |at: usize| plan["groups"][at]["ops_per_s"].as_f64().unwrap_or(0.0);
        let is_seen = ops(0) > 4.0 * ops(1) && plan["moves"][0]["from"] == 1;
        if is_seen { Ok(()) } else { Err(plan.to_string()) }
    })
    .await;
    cluster.finish().await;
}
