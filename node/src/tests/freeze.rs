//! Tests freezing groups over RPC: refused writes, served reads, the lease, and dumps of the frozen groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_cloud_migration::options::JobOptions;
use flotilla_cloud_migration::{Job, limits};
use flotilla_node_backup::dumper::DumpError;
use flotilla_node_backup::freeze::{self, FreezeSpec};
use flotilla_proto::kv_v1::{Append, Code, CompareAndSet, Delete, Op, Txn, op};
use flotilla_types::{ConfigNum, GroupId};
use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::cluster::{TestCluster, put, to_bytes, wait_until};
use super::dump::{dump_on_node, keys_in};

const SPEC: FreezeSpec = FreezeSpec { freeze: 3, migration: 9, lease_ms: 30_000, writes_wait: false };

/// Returns one write of each kind.
fn writes(key: &str) -> Vec<op::Kind> {
    let key = to_bytes(key);
    let single = op::Kind::Delete(Delete { key: key.clone() });
    vec![
        put("k", "v", 0),
        op::Kind::Append(Append { key: key.clone(), suffix: to_bytes("v") }),
        op::Kind::Delete(Delete { key: key.clone() }),
        op::Kind::CompareAndSet(CompareAndSet { key, expected: None, new: Some(to_bytes("v")), ttl_ms: 0 }),
        op::Kind::Txn(Txn { then_ops: vec![Op { kind: Some(single) }], ..Txn::default() }),
    ]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_group_refuses_all_writes_and_serves_reads() {
    let cluster = TestCluster::start(1, 4).await;
    assert_eq!(cluster.put("k", "before").await.code(), Code::Ok);
    let (acks, _) = cluster.freeze_all(SPEC).await;
    for (node, write) in (0..3).flat_map(|node| writes("k").into_iter().map(move |write| (node, write))) {
        let reply = cluster.execute_on(node, "k", write.clone()).await;
        let is_leader = cluster.replica(node, GroupId(1)).is_leader();
        let expected = if is_leader { Code::ReadOnly } else { Code::WrongLeader };
        assert_eq!(reply.code(), expected, "node {node}: {write:?}");
        assert!(!is_leader || (reply.migration == 9 && reply.message.contains("migration 9")), "{reply:?}");
    }
    assert_eq!(cluster.get("k").await, Some(to_bytes("before")));
    let prove = || freeze::verify(cluster.peers(1), GroupId(1), ConfigNum(1), SPEC.freeze, acks[0]);
    assert_eq!(prove().await, Ok(true));

    cluster.thaw_all(SPEC.freeze).await;
    assert_eq!(cluster.put("k", "after").await.code(), Code::Ok);
    assert_eq!(prove().await, Ok(false));
    let late = freeze::freeze(cluster.peers(0), GroupId(1), ConfigNum(1), SPEC).await;
    assert!(late.expect_err("a thawed freeze cannot restart").0.contains("OutDated"));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn freeze_expires_unless_renewed() {
    let cluster = TestCluster::start(2, 4).await;
    let spec = FreezeSpec { lease_ms: 5000, ..SPEC };
    cluster.freeze_all(spec).await;
    let frozen = |gid: u64| (0..3).any(|node| cluster.replica(node, GroupId(gid)).machine().is_frozen());
    let started = Instant::now();
    while frozen(1) || started.elapsed() < 2 * Duration::from_millis(spec.lease_ms) {
        assert!(
            started.elapsed() < Duration::from_secs(30),
            "the first group's freeze should expire without renewals"
        );
        freeze::renew(cluster.peers(2), GroupId(2), ConfigNum(1), spec.freeze)
            .await
            .expect("renew the freeze");
        sleep(Duration::from_millis(100)).await;
    }
    assert!(frozen(2), "the second group's freeze was renewed");
    wait_until("the second group thaws itself", || async { !frozen(2) }).await;
    let late = freeze::renew(cluster.peers(0), GroupId(2), ConfigNum(1), spec.freeze).await;
    assert!(late.expect_err("an expired freeze cannot be renewed").0.contains("OutDated"));
    cluster.stop().await;
}

/// Puts keys sequentially until the group is read-only. Returns the acknowledged keys in order.
async fn write_until_refused(cluster: &TestCluster, writer: usize, written: &AtomicUsize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        let key = format!("w{writer}-{number}");
        match cluster.put(&key, "x").await.code() {
            Code::Ok => acknowledged.push(key),
            Code::ReadOnly => return acknowledged,
            code => panic!("{key}: {code:?}"),
        }
        written.fetch_add(1, Ordering::Relaxed);
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_has_all_acknowledged_writes_and_is_identical_on_replicas() {
    let cluster = Arc::new(TestCluster::start(4, 32).await);
    cluster.execute("expired", put("expired", "x", 30)).await;
    cluster.execute("expires-later", put("expires-later", "x", 3_600_000)).await;
    cluster.put("rewritten", &"1".repeat(5000)).await;
    sleep(Duration::from_millis(50)).await;

    let written = Arc::new(AtomicUsize::new(0));
    let writers = (0..8).map(|writer| {
        let cluster = cluster.clone();
        let written = written.clone();
        tokio::spawn(async move { write_until_refused(&cluster, writer, &written).await })
    });
    let writers: Vec<_> = writers.collect();
    wait_until("50 writes are acknowledged", || async { written.load(Ordering::Relaxed) >= 50 }).await;
    let (acks, barrier) = cluster.freeze_all(SPEC).await;
    let acknowledged: Vec<String> =
        join_all(writers).await.into_iter().flat_map(|writer| writer.expect("no panic")).collect();
    println!(
        "freeze barrier of {} groups under 8 writers: {barrier:?}; {} writes before it",
        acks.len(),
        acknowledged.len()
    );
    assert!(acknowledged.len() >= 50, "too few writes were acknowledged");

    let mut job = cluster.frozen_job(SPEC, &acks);
    job.options = Some(JobOptions { file_bytes: 2000, ..JobOptions::default() });
    let first = dump_on_node(&cluster, 0, &job).await;
    for node in 1..3 {
        let other = dump_on_node(&cluster, node, &job).await;
        assert_eq!(
            first.keys().collect::<Vec<_>>(),
            other.keys().collect::<Vec<_>>(),
            "every replica must produce the same plan"
        );
        for (key, file) in &first {
            assert!(*file == other[key], "{key} differs on node {node}");
        }
    }
    assert!(first.len() > 32, "no shard was split: only {} files", first.len());
    // The job's file limit overrides `file_bytes`. With `FILES_MAX / 2` shards, each shard gets at most two
    // files.
    let options = Some(JobOptions { file_bytes: 1, ..JobOptions::default() });
    let many_shards = Job { shards: limits::FILES_MAX / 2, options, ..job.clone() };
    let dumper = cluster.dumper(0);
    for gid in &cluster.groups {
        let plan =
            dumper.plan_files(&many_shards, *gid, &CancellationToken::new()).await.expect("plan the files");
        assert!(
            plan.iter().all(|file| file.file_number < 2),
            "group {gid} was split into {} files",
            plan.len()
        );
    }

    let keys = keys_in(&first);
    let lost: Vec<_> = acknowledged.iter().filter(|key| !keys.contains_key(*key)).collect();
    assert!(lost.is_empty(), "acknowledged before the freeze and not in the dump: {lost:?}");
    assert!(
        keys.contains_key("expires-later") && !keys.contains_key("expired"),
        "the dump must omit exactly the keys that expired before the freeze"
    );
    cluster.thaw_all(SPEC.freeze).await;
    for key in keys.keys().take(20) {
        assert_eq!(cluster.put(key, "later").await.code(), Code::Ok);
    }
    // The checkpoint predates the thaw, so dumping again gives the same files.
    let redumped = dump_on_node(&cluster, 1, &job).await;
    assert!(redumped == first, "the files differ when dumped after the thaw");

    for staging in (0..3).map(|node| cluster.staging(node)) {
        assert_eq!(staging.job_ids().expect("list the jobs"), vec![9]);
        staging.discard(9).expect("discard the job");
        assert_eq!(staging.job_ids().expect("list the jobs"), Vec::<u64>::new());
    }
    let dumper = cluster.dumper(0);
    let lost = dumper.plan_files(&job, GroupId(1), &CancellationToken::new()).await;
    // The dumper cannot tell that the thaw was legitimate. The controller can, and would treat this as a lost
    // checkpoint.
    assert!(matches!(lost, Err(DumpError::FreezeBroken { .. })), "{lost:?}");
    Arc::into_inner(cluster).expect("the writers have dropped their references").stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_waits_for_reopened_replica() {
    let cluster = TestCluster::start(1, 4).await;
    let (acks, _) = cluster.freeze_all(SPEC).await;
    let replica = cluster.replica(0, GroupId(1));
    replica.shutdown().await;
    replica.stopped().await;
    drop(replica);
    // The node reopens the stopped replica at its next periodic check.
    let dumper = cluster.dumper(0);
    let plan =
        dumper.plan_files(&cluster.frozen_job(SPEC, &acks), GroupId(1), &CancellationToken::new()).await;
    assert!(plan.is_ok(), "{plan:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dump_runs_at_its_rate_limit() {
    const RATE: u64 = 10_000;
    let cluster = TestCluster::start(1, 4).await;
    for number in 0..40 {
        assert_eq!(cluster.put(&format!("key{number}"), &"v".repeat(5000)).await.code(), Code::Ok);
    }
    let (acks, _) = cluster.freeze_all(SPEC).await;
    let mut job = cluster.frozen_job(SPEC, &acks);
    job.options =
        Some(JobOptions { file_bytes: 20_000, dump_bytes_per_second: RATE, ..JobOptions::default() });
    cluster.dumper(0).get_or_create_checkpoint(&job, GroupId(1)).await.expect("take a checkpoint");

    // The nodes need real time, so the dump gets a runtime of its own.
    let rate = tokio::task::block_in_place(|| {
        let paused = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        paused.expect("a runtime").block_on(async {
            let started = Instant::now();
            let dump = dump_on_node(&cluster, 0, &job).await;
            let bytes: u64 = dump.values().flat_map(|(_, file)| &file.meta).map(|meta| meta.raw_bytes).sum();
            bytes as f64 / started.elapsed().as_secs_f64()
        })
    });
    assert!((0.99..1.01).contains(&(rate / RATE as f64)), "{rate} bytes per second");
    cluster.stop().await;
}
