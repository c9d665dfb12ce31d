//! Tests of one-shot transactions, and of the closures that `transact` runs.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use flotilla_client::{
    Bytes, Client, ClientError, Code, ErrorKind, Expected, Op, OpResult, Ops, Reply, Txn, WriteResult,
};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, CommandRequest};
use flotilla_types::limits::{TXN_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};
use flotilla_types::shard_of_key;

use crate::fake::{Behavior, FakeCluster, FakeNode, SHARDS, TIME_MS, connect, ok, refuse};

fn txn_of(command: &CommandRequest) -> Option<&kv::Txn> {
    match command.op.as_ref()?.kind.as_ref()? {
        Kind::Txn(txn) => Some(txn),
        _ => None,
    }
}

fn received_txns(node: &FakeNode) -> Vec<Txn> {
    node.received().iter().filter_map(txn_of).cloned().map(Txn::from).collect()
}

fn with_code(code: Code, reply: Reply) -> Reply {
    Reply { code: code.into(), ..reply }
}

/// Makes `node` fail the comparisons of the first `conflicts` transactions. A get returns its key as the
/// value, and its index among the node's commands as the version. Keys that start with "missing" do not
/// exist.
fn script(node: &FakeNode, conflicts: u32) {
    let txns = AtomicU32::new(0);
    node.on_command(move |nth, command| {
        let get = |op: &Op| match op.key().cloned() {
            Some(key) if key.starts_with(b"missing") => with_code(Code::NoKey, ok(command)),
            Some(key) if key.starts_with(b"refused") => refuse(Code::TooLarge, 1),
            value => Reply { value, version: nth as u64, ..ok(command) },
        };
        Behavior::Reply(match txn_of(command) {
            None => get(command.op.as_ref().unwrap()),
            Some(_) if txns.fetch_add(1, Ordering::SeqCst) < conflicts => {
                with_code(Code::CompareFailed, ok(command))
            }
            Some(txn) => Reply { results: txn.then_ops.iter().map(get).collect(), ..ok(command) },
        })
    });
}

async fn scripted(conflicts: u32) -> (FakeNode, Client) {
    let (_cluster, node) = FakeCluster::single().await;
    script(&node, conflicts);
    let client = connect(&[&node]).await;
    (node, client)
}

#[tokio::test]
async fn txn_goes_to_its_highest_shard_and_returns_the_results_of_the_branch_that_ran() {
    let (cluster, one, two) = FakeCluster::pair().await;
    let low = shard_of_key(b"b", SHARDS).get();
    let high = shard_of_key(b"a", SHARDS).get();
    assert!(low < high);
    cluster.assign_shards(|shard| if shard == high { 2 } else { 1 });
    two.on_command(|nth, command| {
        let result = |code| with_code(code, Reply::default());
        let (code, results) = match nth {
            0 => (Code::Ok, vec![result(Code::Ok), result(Code::NoKey), result(Code::NoKey)]),
            _ => (Code::CompareFailed, vec![Reply { version: 7, ..Reply::ok() }]),
        };
        Behavior::Reply(Reply { results, ..with_code(code, ok(command)) })
    });
    let client = connect(&[&one]).await;
    let then = Ops::new().put("b", "x").delete("b").get("b");
    let txn = Txn::new().when("b", Expected::Exists).then(then).otherwise(Ops::new().put("a", "y"));

    let result = client.txn(txn.clone()).await.unwrap();
    let participant = OpResult::Written(WriteResult { version: 0, config: 0, gid: 0 });
    assert!(result.succeeded);
    assert_eq!(result.results, [participant, OpResult::NoKey, OpResult::Read(None)]);
    let result = client.txn(txn).await.unwrap();
    assert!(!result.succeeded);
    assert_eq!((result.results, result.written.gid), (vec![OpResult::Written(result.written)], 2));
    assert!(one.received().is_empty());
}

#[tokio::test]
async fn incomplete_txn_reply_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(300));
    for (code, results) in [
        (Code::Ok, vec![Reply::ok()]),
        (Code::Ok, vec![Reply::ok(), Reply::default()]),
        (Code::CompareFailed, vec![Reply::ok(), Reply::ok()]),
        (Code::NoKey, Vec::new()),
    ] {
        node.on_command(move |_, command| {
            Behavior::Reply(Reply { results: results.clone(), ..with_code(code, ok(command)) })
        });
        let error = client.txn(Ops::new().put("a", "x").put("b", "y")).await.unwrap_err();
        assert!(error.is_indeterminate(), "{error}");
    }
}

#[tokio::test]
async fn txn_limits_are_inclusive_and_checked_before_sending() {
    let (cluster, node) = FakeCluster::single().await;
    cluster.topology.send_modify(|(config, registry)| (config.shards, registry.shards) = (vec![1; 128], 128));
    script(&node, 0);
    let client = connect(&[&node]).await;
    let count = |len: usize| {
        let gets = (2..len).fold(Ops::new(), |ops, _| ops.get("a"));
        Txn::new().when("a", Expected::Absent).then(gets).otherwise(Ops::new().get("a"))
    };
    let size = |other_key: &'static str, first: usize, total: usize| {
        let txn = Txn::new().when("a", Expected::Value(vec![0; first].into()));
        txn.otherwise(Ops::new().put(other_key, vec![0; total - first - 2]))
    };
    let span = |shards: u32| {
        let key_in =
            |shard| (0..).map(|n| format!("{n}")).find(|key| shard_of_key(key.as_bytes(), 128).0 == shard);
        Txn::from((0..shards).filter_map(key_in).fold(Ops::new(), Ops::delete))
    };
    let at_limit = |excess: usize| {
        let bytes = TXN_BYTES_MAX + excess;
        [count(TXN_OPS_MAX + excess), size("a", VALUE_BYTES_MAX, bytes), size("b", VALUE_BYTES_MAX, bytes)]
    };
    let branch = |kind| Txn::new().then(vec![Op { kind }]);
    let malformed = [
        Txn::new(),
        Txn::new().when("", Expected::Absent),
        kv::Txn { compares: vec![kv::Compare { key: "a".into(), condition: None }], ..Default::default() }
            .into(),
        branch(None),
        branch(Some(Kind::Txn(count(2).into()))),
        branch(Some(Kind::CompareAndSet(kv::CompareAndSet { key: "a".into(), ..Default::default() }))),
    ];
    for (index, txn) in at_limit(1).into_iter().chain(malformed).enumerate() {
        assert_eq!(client.txn(txn).await.map_err(|error| error.kind()), Err(ErrorKind::Invalid), "{index}");
    }
    assert!(node.received().is_empty());
    for txn in at_limit(0).into_iter().chain([span(128)]) {
        client.txn(txn).await.unwrap();
    }
}

#[tokio::test]
async fn get_many_is_one_read_only_txn() {
    let (node, client) = scripted(0).await;
    let found = client.with_idempotency_key("unused").get_many(["b", "missing", "a"]).await.unwrap();
    let values: Vec<_> = found.into_iter().map(|found| found.map(|found| found.value)).collect();
    assert_eq!(values, [Some("b".into()), None, Some("a".into())]);
    assert_eq!(client.get_many(Vec::<Bytes>::new()).await.unwrap(), []);
    let [command] = &node.received()[..] else { panic!("{:?}", node.received()) };
    assert!(command.id.is_some() && command.idempotency_key.is_none());

    // The time in the reply to a read may be old, so it must not set the session clock.
    node.on_command(|_, command| {
        Behavior::Reply(Reply { results: vec![Reply::ok()], time_ms: TIME_MS / 2, ..ok(command) })
    });
    client.get_many(["a"]).await.unwrap();
    client.put("a", "x").await.unwrap();
    assert!(node.received()[2].id.unwrap().issued_at_ms >= command.id.unwrap().issued_at_ms);

    node.on_command(|_, _| Behavior::Reply(refuse(Code::Timeout, 1)));
    let error = client.with_timeout(Duration::from_millis(100)).get_many(["a", "b"]).await.unwrap_err();
    assert!(error.is_retryable() && !error.is_indeterminate(), "{error}");
}

#[tokio::test]
async fn transact_reads_its_own_writes_and_commits_their_net_effect() {
    let (node, client) = scripted(0).await;
    let ttl = Duration::from_secs(1);
    let transaction = async move {
        let body = |tx: flotilla_client::Transaction| async move {
            tx.get("read").await?;
            tx.append("appended", "+1");
            tx.append("appended", "+2");
            tx.append("blind", "+1");
            tx.put_with_ttl("put", "new", ttl);
            tx.append("put", "+1");
            tx.delete("recreated");
            tx.append("recreated", "+1");
            tx.put("deleted", "new");
            tx.delete("deleted");
            tx.get_many(["read", "missing", "appended", "put", "recreated", "deleted"]).await
        };
        client.transact(body).await
    };
    // Spawning checks that the future is `Send`.
    let values = tokio::spawn(transaction).await.unwrap().unwrap();
    let expected = [Some("read"), None, Some("appended+1+2"), Some("new+1"), Some("+1"), None];
    assert_eq!(values, expected.map(|value| value.map(Bytes::from)));
    let writes = Ops::new().append("appended", "+1+2").append("blind", "+1").delete("deleted");
    let commit = Txn::from(writes.put_with_ttl("put", "new+1", ttl).put("recreated", "+1"))
        .when("appended", Expected::Version(2))
        .when("missing", Expected::Absent)
        .when("read", Expected::Version(0));
    assert_eq!(received_txns(&node), [commit]);
    assert_eq!(node.received().len(), 4, "each key is read at most once");
}

#[tokio::test]
async fn conflict_reruns_the_closure_with_fresh_reads_under_a_new_write_id() {
    let (node, client) = scripted(2).await;
    let mut runs = 0;
    let result = client.transact(|tx| {
        runs += 1;
        async move {
            // Concurrent reads of one key must not give the commit a version that the closure has not seen.
            tx.get_many(["a", "a"]).await?;
            tx.put(format!("{{a}}{runs}"), "");
            Ok::<_, ClientError>(runs)
        }
    });
    assert_eq!(result.await.unwrap(), 3);
    for (run, txn) in (0..).zip(received_txns(&node)) {
        let commit = Txn::from(Ops::new().put(format!("{{a}}{}", run + 1), ""));
        assert!(
            [3 * run, 3 * run + 1].map(|at| commit.clone().when("a", Expected::Version(at))).contains(&txn)
        );
    }
    let seqs: Vec<u64> = node.received().iter().filter_map(|command| Some(command.id?.seq)).collect();
    assert_eq!(seqs, [1, 2, 3]);
}

#[tokio::test]
async fn result_without_writes_is_returned_only_if_its_reads_were_consistent() {
    for fails in [false, true] {
        let (node, client) = scripted(1).await;
        let mut runs = 0;
        let result = client.transact(|tx| {
            runs += 1;
            async move {
                tx.get("a").await?;
                tx.get("missing").await?;
                if !fails {
                    return Ok(runs);
                }
                tx.put("discarded", "");
                Err(ClientError::Invalid(runs.to_string()))
            }
        });
        assert_eq!(result.await.map_or_else(|error| error.to_string(), |runs| runs.to_string()), "2");
        let validation = |at| Txn::new().when("a", Expected::Version(at)).when("missing", Expected::Absent);
        assert_eq!(received_txns(&node), [validation(0), validation(3)]);
    }
}

#[tokio::test]
async fn single_read_and_failed_read_are_not_validated() {
    let (node, client) = scripted(u32::MAX).await;
    assert_eq!(client.transact(|tx| async move { tx.get("a").await }).await.unwrap().unwrap(), "a");
    let result = client.transact(|tx| async move {
        tx.get_many(["a", "b"]).await?;
        tx.get("refused").await
    });
    assert_eq!(result.await.unwrap_err().kind(), ErrorKind::Refused(Code::TooLarge));
    assert_eq!(received_txns(&node), []);
}

async fn update(client: &Client, runs: &AtomicU32) -> Result<(), ClientError> {
    let body = |tx: flotilla_client::Transaction| async move {
        runs.fetch_add(1, Ordering::SeqCst);
        tx.put("a", tx.get("a").await?.unwrap_or_default());
        Ok(())
    };
    client.transact(body).await
}

#[tokio::test]
async fn endless_conflicts_end_in_a_definite_error() {
    let (_node, client) = scripted(u32::MAX).await;
    let runs = AtomicU32::new(0);
    let error = update(&client.with_timeout(Duration::from_secs(1)), &runs).await.unwrap_err();
    assert!(error.is_retryable() && !error.is_indeterminate(), "{error}");
    let ClientError::Conflict { attempts, .. } = error else { panic!("{error}") };
    assert_eq!(attempts, runs.into_inner());
    assert!(attempts < 20, "{attempts} runs in a second show that there was no backoff");
}

#[tokio::test]
async fn closure_is_not_rerun_after_an_unknown_outcome() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| match nth {
        0 => Behavior::Reply(ok(command)),
        1 => Behavior::BreakStream,
        _ => Behavior::Reply(refuse(Code::DiskFull, 1)),
    });
    let runs = AtomicU32::new(0);
    let error = update(&connect(&[&node]).await, &runs).await.unwrap_err();
    assert!(error.is_indeterminate(), "{error}");
    assert_eq!(runs.into_inner(), 1);
}

#[tokio::test]
async fn misuse_of_transact_is_invalid() {
    let (node, client) = scripted(0).await;
    let runs = AtomicU32::new(0);
    let with_key = update(&client.with_idempotency_key("payment-1"), &runs).await.unwrap_err();
    let escaped = client.transact(|tx| async move { Ok::<_, ClientError>(tx) }).await.unwrap();
    let after_end = escaped.get("a").await.unwrap_err();
    assert!(node.received().is_empty() && runs.into_inner() == 0);
    for error in [with_key, after_end] {
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
}
