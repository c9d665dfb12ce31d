//! Scripted runs of a watcher whose leader is deposed, whose shard moves, or that stays away for too long.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{
    Client, ClientError, ErrorKind, GroupId, ScanRange, ShardId, Watch, WatchCursor, WatchEvent,
    WatchEventKind, WatchItem, WatchOptions,
};
use flotilla_sim::host::Crash;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::run;
use flotilla_sim::world::World;
use tokio::time::{Instant, sleep, timeout};

use crate::scripted::{self, leader, messages, separate};

mod shared;
mod transactions;

const NODES: [u64; 3] = [2, 3, 4];
const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `script` on one shard and two groups, which are on nodes 2 to 4. Node 1 hosts the controller.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let mut plan = scripted::plan(4, 1, vec![(1, NODES.to_vec()), (2, NODES.to_vec())]);
    plan.settings.snapshot_log_entries = 10;
    plan.settings.balance_replicas_after_ms = 0;
    scripted::with_cluster(SimPlan { controllers: 1, ..plan }, async |world, client| {
        Box::pin(script(world, client.with_timeout(TIMEOUT))).await;
    });
}

async fn watch_from(client: &Client, from: Option<WatchCursor>) -> Watch {
    let options = WatchOptions { from, ..WatchOptions::default() };
    Box::pin(client.watch(ScanRange::All, options)).await.expect("a watch")
}

/// Returns the events of all writes that have been acknowledged and not handed out yet.
pub async fn events_until_synced(watch: &mut Watch) -> Vec<WatchEvent> {
    Box::pin(watch.sync()).await.expect("a sync");
    let mut events = Vec::new();
    loop {
        match Box::pin(watch.next()).await.expect("an item") {
            WatchItem::Event(event) => events.push(event),
            WatchItem::Synced => return events,
            _ => {}
        }
    }
}

async fn next_event(watch: &mut Watch) -> Result<WatchEvent, ClientError> {
    let event = async {
        loop {
            if let WatchItem::Event(event) = watch.next().await? {
                return Ok(event);
            }
        }
    };
    timeout(TIMEOUT, Box::pin(event)).await.expect("an event or an error")
}

/// Returns the first event after the cursor `from`.
pub async fn resume(
    client: &Client,
    range: ScanRange,
    from: Option<WatchCursor>,
) -> Result<WatchEvent, ClientError> {
    let options = WatchOptions { from, ..WatchOptions::default() };
    next_event(&mut Box::pin(client.watch(range, options)).await?).await
}

#[test]
fn watcher_leaves_a_deposed_leader_that_it_can_still_reach() {
    simulate(async |world, client| {
        let gid = client.put("key", "old").await.expect("a write").gid;
        let watcher = Box::pin(world.workload_context().connect(1)).await.expect("a client");
        let mut watch = watch_from(&watcher.with_timeout(TIMEOUT), None).await;
        let write = async {
            // The watcher's poll is waiting at the leader by now.
            sleep(Duration::from_millis(100)).await;
            separate(&world, &[leader(&world, gid)], &[1, 2, 3, 4]);
            (client.put("key", "new").await.expect("the others elect a leader").version, Instant::now())
        };
        let (event, (version, written_at)) = tokio::join!(next_event(&mut watch), Box::pin(write));
        let event = event.expect("an event");
        assert_eq!((event.version, &event.value[..]), (version, &b"new"[..]));
        // A poll waits for 5 s, and its leader then fails to confirm that it leads.
        assert!(written_at.elapsed() < Duration::from_secs(10), "{:?}", written_at.elapsed());
    });
}

#[test]
fn event_costs_one_message_and_its_stream_survives_a_deposed_leader() {
    simulate(async |world, client| {
        let watcher = Box::pin(world.workload_context().connect(1)).await.expect("a client");
        let mut watch = watch_from(&watcher.with_timeout(TIMEOUT), None).await;
        let mut write_and_receive = async || {
            let written = Box::pin(client.put("key", "value")).await.expect("a write");
            assert_eq!(next_event(&mut watch).await.expect("an event").version, written.version);
            written.gid
        };
        write_and_receive().await;
        let gid = write_and_receive().await;
        let before = messages(&world, "Changes");
        for _ in 0..20 {
            write_and_receive().await;
        }
        assert_eq!(messages(&world, "Changes") - before, 20);

        separate(&world, &[leader(&world, gid)], &[1, 2, 3, 4]);
        let version = client.put("key", "new").await.expect("the others elect a leader").version;
        let written_at = Instant::now();
        assert_eq!(next_event(&mut watch).await.expect("an event").version, version);
        assert!(written_at.elapsed() < Duration::from_secs(10), "{:?}", written_at.elapsed());
    });
}

#[test]
fn cursor_stays_valid_across_a_move_a_snapshot_and_a_power_cut() {
    simulate(async |world, client| {
        let from = watch_from(&client, None).await.cursor();
        let ttl = client.put_with_ttl("short", "value", Duration::from_secs(1)).await.expect("a write");
        let target = 3 - ttl.gid;
        let mut versions = vec![ttl.version];
        world.crash(NODES[0], Crash::Kill);
        client.admin().move_shard(ShardId(0), GroupId(target)).await.expect("a move");
        for round in 0..60 {
            versions.push(client.put("key", round.to_string()).await.expect("a write").version);
            sleep(Duration::from_millis(50)).await;
        }
        NODES.iter().for_each(|node| assert_eq!(world.crash(*node, Crash::PowerCut), *node != NODES[0]));
        run::heal(&world);
        scripted::converge(&world, &client).await;
        client.admin().transfer_leader(GroupId(target), NODES[0]).await.expect("a transfer");
        sleep(Duration::from_secs(3)).await;
        assert_eq!(leader(&world, target), NODES[0], "the replica that was down serves the events");

        let events = events_until_synced(&mut watch_from(&client, from).await).await;
        let (puts, others): (Vec<_>, Vec<_>) = events.iter().partition(|it| it.kind == WatchEventKind::Put);
        assert_eq!(puts.iter().map(|event| event.version).collect::<Vec<_>>(), versions);
        let others: Vec<_> = others.iter().map(|event| (event.kind, &event.key[..])).collect();
        assert_eq!(others, [(WatchEventKind::Expired, &b"short"[..])]);
    });
}

#[test]
fn watched_shard_moves_although_it_is_written_faster_than_the_rate_limit() {
    simulate(async |_, client| {
        client.admin().configure("move-bytes-per-second", "20000").await.expect("a setting");
        let target = 3 - client.put("key", "value").await.expect("a write").gid;
        let mut watch = watch_from(&client, None).await;
        let mut versions = Vec::new();
        loop {
            let written = client.put("key", vec![7; 20_000]).await.expect("a write");
            versions.push(written.version);
            if written.gid == target {
                break;
            }
            if versions.len() == 5 {
                client.admin().move_shard(ShardId(0), GroupId(target)).await.expect("a move");
            }
            assert!(versions.len() < 200, "the move takes four times as long as the shard's size requires");
            sleep(Duration::from_millis(100)).await;
        }
        let events = events_until_synced(&mut watch).await;
        assert_eq!(events.iter().map(|event| event.version).collect::<Vec<_>>(), versions);
    });
}

#[test]
fn absent_watcher_hears_compacted_while_a_present_one_keeps_up_with_retention() {
    simulate(async |world, client| {
        run::shorten_retention(&world, &client).await;
        let from = watch_from(&client, None).await.cursor();
        let present = client.watch(ScanRange::Key("quiet".into()), WatchOptions::default()).await;
        let mut present = present.expect("a watch");
        let writes = async {
            for _ in 0..30 {
                client.put("busy", "value").await.expect("a write");
                sleep(Duration::from_secs(1)).await;
            }
            client.put("quiet", "value").await.expect("a write")
        };
        let (event, written) = tokio::join!(next_event(&mut present), Box::pin(writes));
        assert_eq!(event.expect("an event").version, written.version);

        let resumed = resume(&client, ScanRange::All, from).await;
        assert_eq!(resumed.expect_err("the events are gone").kind(), ErrorKind::Compacted);
    });
}
