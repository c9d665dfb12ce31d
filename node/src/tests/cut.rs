//! Tests the cuts of a continuous backup, their write hold, and the limit of a group's backlog.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use flotilla_node_backup::cut::backlog::limit_backlog;
use flotilla_node_backup::cut::{Cut, Cutter};
use flotilla_node_backup::freeze::FreezeSpec;
use flotilla_node_data::kv::reply::commit;
use flotilla_proto::freeze_v1::CutRequest;
use flotilla_proto::freeze_v1::cut_request::Step;
use flotilla_proto::kv_v1::command::{Kind, Tick, Write};
use flotilla_proto::kv_v1::{Code, Expire, Op, Txn, WriteId, op};
use flotilla_shardkv::values::DataRow;
use flotilla_types::{ConfigNum, GroupId, shard_of_key};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::cluster::{TestCluster, now_ms, put, wait_until};

const UNLIMITED: u64 = 1 << 30;

fn new_cutter(cluster: &TestCluster) -> Cutter {
    let node = &cluster.nodes[0];
    Cutter::new(cluster.peers(0).clone(), node.restorer.topology.clone(), node.replicas())
}

async fn take_cut(cutter: &mut Cutter, backlog_bytes_max: u64) -> Cut {
    let retry = async {
        loop {
            match cutter.take_cut(backlog_bytes_max).await {
                Ok(cut) => return cut,
                Err(error) => println!("no cut: {error}"),
            }
        }
    };
    timeout(Duration::from_secs(60), Box::pin(retry)).await.expect("a cut")
}

/// Returns the value that `key` had at `cut`, according to the backlog.
async fn value_at(cluster: &TestCluster, cut: &Cut, key: &str) -> Option<Bytes> {
    let shard = shard_of_key(key.as_bytes(), cluster.shards);
    let position = &cut.shards[shard.get() as usize];
    let group = cluster.replica(0, position.gid);
    let read = || {
        let counter = position.info.counter;
        group.with_scan_view(|kv, rows| kv.changed_rows(rows, shard, 0, counter, usize::MAX)).expect("a read")
    };
    wait_until("the replica has the cut", || std::future::ready(read().is_ok())).await;
    let row = read().expect("a page").rows.into_iter().find(|row| row.key == key)?;
    Some(DataRow::decode(&row.value?)?.value)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cuts_under_contended_transactions_hold_whole_transactions_and_work_during_a_freeze() {
    let cluster = TestCluster::start(2, 2).await;
    assert_ne!(cluster.owner(b"a"), cluster.owner(b"b"));
    let mut cutter = new_cutter(&cluster);
    take_cut(&mut cutter, UNLIMITED).await;
    let is_done = Cell::new(false);
    let writes = Cell::new(0);
    let has_committed = Cell::new(false);
    let write = async |writer: u32| {
        while !is_done.get() {
            let value = writes.replace(writes.get() + 1).to_string();
            let then_ops = ["a", "b"].map(|key| Op { kind: Some(put(key, &value, 0)) }).to_vec();
            let reply = match writer % 2 {
                0 => cluster.execute("a", op::Kind::Txn(Txn { then_ops, ..Txn::default() })).await,
                _ => cluster.put(&value, "v").await,
            };
            assert_eq!(reply.code(), Code::Ok);
            has_committed.set(has_committed.get() || writer.is_multiple_of(2));
        }
    };
    let check = async {
        for _ in 0..8 {
            // Each cut aborts the transactions that are preparing, so at a fixed pace none may ever commit.
            has_committed.set(false);
            sleep(Duration::from_millis(100)).await;
            wait_until("a transaction commits", || std::future::ready(has_committed.get())).await;
            let cut = take_cut(&mut cutter, UNLIMITED).await;
            assert_eq!(value_at(&cluster, &cut, "a").await, value_at(&cluster, &cut, "b").await);
        }
        is_done.set(true);
    };
    tokio::join!(join_all((0..32).map(&write)), check);
    cluster.freeze_all(FreezeSpec { freeze: 1, migration: 1, lease_ms: 60_000, writes_wait: false }).await;
    let cut = take_cut(&mut cutter, UNLIMITED).await;
    assert_eq!(value_at(&cluster, &cut, "b").await, cluster.get("a").await);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_hold_ends_by_itself_and_the_shards_of_a_group_share_one_backlog_limit() {
    let cluster = TestCluster::start(1, 2).await;
    take_cut(&mut new_cutter(&cluster), 1000).await;
    let send = async |step: Step| {
        let request = CutRequest { gid: 1, step: Some(step) };
        let response =
            cluster.peers(0).call(GroupId(1), ConfigNum(1), |peer| peer.cut(request.clone())).await;
        response.is_ok_and(|response| response.refusal.is_none())
    };
    assert!(!send(Step::PauseMs(300)).await, "a late pause must not start a hold");
    let hold = || async { send(Step::DrainMs(3000)).await && send(Step::PauseMs(300)).await };
    wait_until("the leader holds its writes", hold).await;
    for key in ["a", "b"] {
        assert_eq!(cluster.put(key, &"v".repeat(500)).await.code(), Code::Ok);
    }
    wait_until_archiving_ends(&cluster).await;
    cluster.stop().await;
}

async fn wait_until_archiving_ends(cluster: &TestCluster) {
    wait_until("archiving ends", || async {
        for node in 0..3 {
            limit_backlog(&cluster.replica(node, GroupId(1)), &cluster.nodes[0].restorer.job_client).await;
        }
        (0..3).all(|node| cluster.replica(node, GroupId(1)).machine().archives().count() == 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archiving_without_a_continuous_backup_ends_far_below_its_limit() {
    let cluster = TestCluster::start(1, 1).await;
    take_cut(&mut new_cutter(&cluster), UNLIMITED).await;
    for _ in 0..9 {
        assert_eq!(cluster.put("k", &"v".repeat(1 << 20)).await.code(), Code::Ok);
    }
    wait_until_archiving_ends(&cluster).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_renewal_precedes_the_expiry_of_its_key() {
    let cluster = TestCluster::start(1, 1).await;
    assert_eq!(cluster.execute("k", put("k", "v", 100_000)).await.code(), Code::Ok);
    let group =
        (0..3).map(|node| cluster.replica(node, GroupId(1))).find(|it| it.is_leader()).expect("a leader");
    let (on_paused, paused) = tokio::sync::oneshot::channel();
    let mut pause = Box::pin(group.pause_proposals(on_paused));
    futures::future::select(&mut pause, paused).await;
    let now_ms = now_ms();
    let id = Some(WriteId { client: u64::MAX, lane: 0, seq: 1, issued_at_ms: now_ms });
    let kind = Some(op::Kind::Expire(Expire { key: "k".into(), ttl_ms: 900_000, expires_at_ms: 0 }));
    let renewal = Kind::Write(Write { id, op: Some(Op { kind }), now_ms, ..Write::default() });
    let expiry = Kind::Expire(Tick { shard: 0, now_ms: now_ms + 200_000 });
    let mut held = join_all([renewal, expiry].map(|kind| commit(&group, kind)));
    assert!(timeout(Duration::from_millis(200), &mut held).await.is_err(), "the commands were not held");
    drop(pause);
    assert_eq!(held.await, [Ok(()), Ok(())]);
    assert_eq!(cluster.get("k").await, Some("v".into()));
    cluster.stop().await;
}
