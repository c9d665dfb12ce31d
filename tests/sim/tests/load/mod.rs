//! Each API's operations count towards the load of their shards, at the leader only.

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Client, Expected, GroupId, Ops, ScanOptions, ScanRange, ShardId, Txn, WatchOptions};
use flotilla_node::load::counters::{READ_COST, Totals};
use flotilla_proto::kv_v1::{Code, CommandRequest, Get, Op, Put, op};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{GetRequest, PutRequest};
use flotilla_sim::liveness::key_in_shard;
use flotilla_sim::net::{address, connect};
use flotilla_sim::world::World;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use crate::redis::keyspace::Connection;
use crate::{batches, scripted, watch};

/// The group of each shard. Node 1 leads group 1, node 2 leads group 2, and node 3 only follows.
const OWNERS: [u64; 3] = [1, 1, 2];

fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(3, 3, vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])]);
    scripted::with_cluster(plan, async |world, client| {
        for (shard, gid) in (0..).zip(OWNERS) {
            let latest = client.admin().query(None).await.expect("a reply").config.expect("a config");
            if latest.shards[shard as usize] != gid {
                client.admin().move_shard(ShardId(shard), GroupId(gid)).await.expect("a move");
                sleep(Duration::from_secs(3)).await;
            }
        }
        for gid in [1, 2] {
            scripted::place_leader(&world, &client, gid, gid).await;
        }
        Box::pin(script(world, client)).await;
    });
}

fn key(shard: u32, name: impl std::fmt::Display) -> String {
    format!("{{{}}}{name}", key_in_shard("tag", shard, 3))
}

/// Returns the work of each shard's leader during `work`. Panics if another node counts any.
async fn measure(world: &World, work: impl AsyncFnOnce()) -> [Totals; 3] {
    let totals = |node: u64| {
        let counters = world.host(node).with_node(|node| node.loads().counters.clone()).expect("a node");
        [0, 1, 2].map(|shard| counters.totals(ShardId(shard)))
    };
    let before = [1, 2, 3].map(totals);
    Box::pin(work()).await;
    let mut at_leaders = [Totals::default(); 3];
    for (node, before) in (1..).zip(before) {
        for (shard, after) in totals(node).into_iter().enumerate() {
            let added = after.since(before[shard]);
            match OWNERS[shard] == node {
                true => at_leaders[shard] = added,
                false => assert_eq!(added, Totals::default(), "shard {shard} on node {node}"),
            }
        }
    }
    at_leaders
}

/// Returns the operations and the cost in whole reads of each shard.
async fn count(world: &World, work: impl AsyncFnOnce()) -> [(u64, u64); 3] {
    measure(world, work).await.map(|totals| (totals.ops, totals.cost / READ_COST))
}

#[test]
fn single_and_batched_operations_count_one_each_and_bytes_add_to_the_cost() {
    simulate(async |world, client| {
        let puts = async || {
            try_join_all((0..50).map(|name| client.put(key(1, name), "v"))).await.expect("writes");
        };
        assert_eq!(count(&world, puts).await, [(0, 0), (50, 200), (0, 0)]);
        let gets = async || {
            try_join_all((0..60).map(|name| client.get(key(1, name)))).await.expect("reads");
        };
        assert_eq!(count(&world, gets).await, [(0, 0), (60, 60), (0, 0)]);
        let refused = async || {
            client.compare_and_set(key(0, "absent"), Expected::Exists, None).await.expect("an outcome");
        };
        assert_eq!(count(&world, refused).await, [(1, 4), (0, 0), (0, 0)]);
        let large = async || {
            client.put(key(2, "large"), vec![0; 80 * 1024]).await.expect("a write");
            client.get(key(2, "large")).await.expect("a read");
        };
        assert_eq!(count(&world, large).await, [(0, 0), (0, 0), (2, 44 + 11)]);
        let through_gateway = async || {
            let mut kv = KvClient::new(connect(&world.client_env(1), &address(3)));
            kv.put(PutRequest { key: key(0, 0).into(), ..Default::default() }).await.expect("a write");
            kv.get(GetRequest { key: key(2, 0).into(), ..Default::default() }).await.expect("a read");
        };
        assert_eq!(count(&world, through_gateway).await, [(1, 4), (0, 0), (1, 1)]);
    });
}

#[test]
fn redirected_requests_do_not_count() {
    simulate(async |world, _| {
        let now_ms = world.client_env(1).clock.now_ms();
        let commands = |shard| {
            let get = op::Kind::Get(Get { key: key(shard, 0).into(), ..Get::default() });
            let put = op::Kind::Put(Put { key: key(shard, 0).into(), ..Put::default() });
            let command =
                |kind| CommandRequest { op: Some(Op { kind: Some(kind) }), ..batches::put(1, now_ms) };
            vec![Some(command(get)), Some(command(put))]
        };
        let redirects = async || {
            for (node, shard, code) in [(3, 0, Code::WrongLeader), (1, 2, Code::WrongGroup)] {
                let replies = batches::send(&world, node, commands(shard)).await;
                assert!(replies.iter().all(|reply| reply.code() == code), "{replies:?}");
            }
        };
        assert_eq!(count(&world, redirects).await, [(0, 0); 3]);
    });
}

#[test]
fn transactions_count_each_operation_in_its_own_shard() {
    simulate(async |world, client| {
        let keys = |counts: [u32; 3]| {
            let of_shard = |(shard, count)| (0..count).map(move |name| key(shard, name));
            (0..).zip(counts).flat_map(of_shard).collect::<Vec<_>>()
        };
        let puts = |counts| keys(counts).into_iter().fold(Ops::new(), |ops, key| ops.put(key, "v"));
        let txn = async |txn: Txn| {
            let totals = measure(&world, async || drop(client.txn(txn).await.expect("an outcome"))).await;
            // The participants release their locks after the reply.
            sleep(Duration::from_secs(1)).await;
            totals.map(|totals| (totals.ops, totals.writes, totals.cost / READ_COST))
        };
        assert_eq!(txn(puts([10, 40, 0]).into()).await, [(10, 1, 40), (40, 1, 160), (0, 0, 0)]);
        assert_eq!(txn(puts([3, 2, 5]).into()).await, [(3, 1, 27), (2, 1, 18), (5, 1, 45)]);
        let refused = Txn::new().when(key(0, 0), Expected::Absent).then(puts([0, 1, 1]));
        assert_eq!(txn(refused).await, [(0, 0, 1), (1, 1, 9), (1, 1, 9)]);

        let read = async |counts| {
            count(&world, async || drop(client.get_many(keys(counts)).await.expect("a read"))).await
        };
        assert_eq!(read([10, 50, 0]).await, [(10, 10), (50, 50), (0, 0)]);
        // A read across groups checks its keys in a second round.
        assert_eq!(read([10, 0, 20]).await, [(10, 20), (0, 0), (20, 40)]);

        client.put(key(0, 0), vec![0; 80 * 1024]).await.expect("a write");
        assert_eq!(read([1, 0, 0]).await[0], (1, 11));
        for other in 1..3 {
            assert_eq!(txn(Ops::new().get(key(0, 0)).delete(key(other, 0)).into()).await[0], (1, 0, 11));
        }
    });
}

#[test]
fn scans_count_their_rows_and_watches_their_events() {
    simulate(async |world, client| {
        let mut watcher = client.watch(ScanRange::All, WatchOptions::default()).await.expect("a watch");
        let watched_writes = async || {
            try_join_all((0..80).map(|name| client.put(key(1, name), vec![0; 1024]))).await.expect("writes");
            assert_eq!(watch::events_until_synced(&mut watcher).await.len(), 80);
        };
        // A sync may abandon a poll whose events were in flight.
        let [(0, _), (160.., _), (0, _)] = count(&world, watched_writes).await else { panic!("no events") };
        drop(watcher);
        sleep(Duration::from_secs(1)).await;
        let scan = async || {
            let mut scan = client.scan(ScanRange::All, ScanOptions::default());
            while scan.next_page().await.expect("a page").is_some() {}
        };
        // A scan of one page reads the keys a second time, without their values.
        assert_eq!(count(&world, scan).await, [(0, 1), (160, 31), (0, 2)]);
    });
}

#[test]
fn redis_pipelines_scripts_and_collections_count_and_name_their_busiest_key() {
    simulate(async |world, client| {
        let mut redis = Connection::open(&world, 3).await;
        let mut ops = async |commands: Vec<String>| {
            let pipeline = async || {
                redis.send(&commands.join("\r\n")).await;
                for _ in &commands {
                    let reply = redis.read_line().await;
                    assert!(!reply.starts_with('-'), "{reply}");
                }
            };
            measure(&world, pipeline).await.map(|totals| totals.ops)
        };
        let fifty = |command: &dyn Fn(String) -> String| (0..50).map(|name| command(key(1, name))).collect();
        assert_eq!(ops(fifty(&|key| format!("GET {key}"))).await, [0, 50, 0]);
        assert_eq!(ops(fifty(&|key| format!("SET {key} 1"))).await, [0, 50, 0]);
        let script =
            "for i = 1, 20 do redis.call('SET', KEYS[1] .. i, redis.call('EXISTS', KEYS[2] .. i)) end";
        let eval = |script: &str| vec![format!("EVAL \"{script}\" 2 {} {}", key(0, ""), key(2, ""))];
        // The follower reads its own replicas, unless the script needs a TTL.
        assert_eq!(ops(eval(script)).await, [20, 0, 0]);
        let counted = ops(eval(&script.replace("EXISTS", "PTTL"))).await;
        // The gateway also loads the declared keys, and may load a key before it writes it.
        assert!(matches!(counted, [20..=41, 0, 20..=21]), "{counted:?}");

        ops(vec!["SELECT 2".to_owned()]).await;
        sleep(Duration::from_secs(20)).await;
        for field in 0..100 {
            let command = format!("HSET {} {field} {}", key(2, "hash"), "v".repeat(1000));
            assert!(matches!(ops(vec![command]).await, [0, 0, (1..)]));
        }
        let status = client.status().await.nodes.remove(1).response.expect("a status");
        let keys: Vec<_> = status.busy_keys.into_iter().map(|it| (it.shard, it.database, it.key)).collect();
        assert_eq!(keys, [(2, 2, key(2, "hash"))]);
    });
}

#[test]
fn controller_learns_the_rate_within_five_seconds_of_a_move_or_a_leader_change() {
    simulate(async |world, client| {
        let reader = client.clone();
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(Duration::from_millis(100));
            loop {
                ticks.tick().await;
                drop(reader.get_many((0..50).map(|name| key(0, name))).await);
            }
        });
        let admin = client.admin();
        let expect_rate = async |index: usize, changed_at: Instant| {
            tokio::time::sleep_until(changed_at + Duration::from_secs(5)).await;
            let plan = admin.plan_rebalance(0).await.expect("a plan");
            let milli_ops = plan.groups.get(index).map_or(0, |group| group.milli_ops);
            assert!((450_000..550_000).contains(&milli_ops), "{plan:?}");
            // The next change falls on another second of the report interval.
            sleep(Duration::from_secs(1)).await;
        };
        for node in [3, 1, 3, 1, 3] {
            admin.transfer_leader(GroupId(1), node).await.expect("a transfer");
            scripted::wait_until("the transfer", || {
                let replica = world.host(node).with_node(|node| node.replicas().shard_group(GroupId(1)))?;
                replica?.is_leader().then_some(())
            })
            .await;
            expect_rate(0, Instant::now()).await;
        }
        admin.move_shard(ShardId(0), GroupId(2)).await.expect("a move");
        expect_rate(1, Instant::now()).await;
    });
}
