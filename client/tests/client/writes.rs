//! Tests of writes: all attempts share one write id, and errors distinguish definite failures from unknown
//! outcomes.

use std::time::Duration;

use crate::fake::{
    Behavior, FakeCluster, TIME_MS, closed_port, connect, hinted, now_ms, ok, options, refuse, try_connect,
};
use flotilla_client::{CasResult, ClientError, ErrorKind, Expected, Ops};
use flotilla_env::{Clock, Environment};
use flotilla_proto::identity::Rejection;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, CommandRequest, Hint, Reply, WriteId};
use flotilla_types::Bytes;
use tonic::Status;

fn ids(received: &[CommandRequest]) -> Vec<WriteId> {
    received.iter().map(|command| command.id.expect("a write has an id")).collect()
}

#[tokio::test]
async fn retries_reuse_the_write_id() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| match nth {
        0 | 2 => Behavior::BreakStream,
        1 => Behavior::Reply(refuse(Code::NotReady, 1)),
        3 => Behavior::Reply(refuse(Code::Timeout, 1)),
        _ => Behavior::Reply(ok(command)),
    });
    let client = connect(&[&node]).await;
    client.append("k", "v").await.unwrap();
    let first = ids(&node.received());
    assert_eq!(first.len(), 5);
    assert!(first.iter().all(|id| *id == first[0] && id.seq == 1), "{first:?}");
    client.append("k", "v").await.unwrap();
    let second = *ids(&node.received()).last().unwrap();
    assert_eq!((second.client, second.lane, second.seq), (first[0].client, first[0].lane, 2));
}

#[tokio::test]
async fn idempotency_key_is_sent_with_every_attempt_of_a_write_and_with_no_other_call() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(
        |nth, command| if nth == 0 { Behavior::BreakStream } else { Behavior::Reply(ok(command)) },
    );
    let client = connect(&[&node]).await;
    let keyed = client.with_idempotency_key("name").with_timeout(Duration::from_secs(30));
    keyed.append("k", "v").await.unwrap();
    keyed.get("k").await.unwrap();
    client.append("k", "v").await.unwrap();
    for name in [String::new(), "n".repeat(256)] {
        let error = client.with_idempotency_key(name).append("k", "v").await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    }
    let sent: Vec<_> = node.received().into_iter().map(|sent| Some(sent.idempotency_key?.key)).collect();
    assert_eq!(sent, [Some(Bytes::from("name")), Some(Bytes::from("name")), None, None]);
}

/// A write that the client kept retrying would hold a lane, which writes without a key need too.
#[tokio::test]
async fn shard_without_capacity_for_an_idempotency_key_fails_the_call_at_once() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| {
        Behavior::Reply(Reply { retry_after_ms: 1, ..refuse(Code::IdempotencyKeysFull, 1) })
    });
    let error = connect(&[&node]).await.with_idempotency_key("name").put("k", "v").await.unwrap_err();
    assert!(error.is_retryable() && !error.is_indeterminate(), "{error}");
    assert_eq!(node.received().len(), 1);
}

#[tokio::test]
async fn increment_reply_without_an_integer_is_retried() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|nth, command| {
        let value = [None, Some("x"), Some("-4")][nth].map(Bytes::from);
        Behavior::Reply(Reply { value, ttl_ms: 9, ..ok(command) })
    });
    let result = connect(&[&node]).await.increment("k", -4).await.unwrap();
    assert_eq!((result.value, result.ttl), (-4, Some(Duration::from_millis(9))));
}

#[tokio::test]
async fn expiry_times_are_sent_and_returned_and_zero_does_not_mean_never() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, command| Behavior::Reply(Reply { ttl_ms: 9, expires_at_ms: 70, ..ok(command) }));
    let client = connect(&[&node]).await;
    client.put_until("k", "v", 70).await.unwrap();
    client.expire_at("k", 0).await.unwrap();
    let sent: Vec<_> = node.received().into_iter().map(|command| command.op.unwrap()).collect();
    assert!(matches!(&sent[0].kind, Some(Kind::Put(put)) if (put.ttl_ms, put.expires_at_ms) == (0, 70)));
    assert!(matches!(&sent[1].kind, Some(Kind::Expire(it)) if (it.ttl_ms, it.expires_at_ms) == (0, 1)));
    assert_eq!(Ops::new().put_until("k", "v", 70).expire_at("k", 0), Ops::from(sent));
    assert_eq!(client.read("k").await.unwrap().expires_at_ms, Some(70));
}

#[tokio::test]
async fn write_lost_until_deadline_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::BreakStream);
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(300));
    let error = client.put("k", "v").await.unwrap_err();
    assert!(error.is_indeterminate() && !error.is_retryable(), "{error}");
    let read = client.get("k").await.unwrap_err();
    assert!(!read.is_indeterminate(), "a read changes nothing: {read}");
    // The lane's next write has a higher sequence number than the lost one.
    node.on_command(|_, command| Behavior::Reply(ok(command)));
    client.put("k", "w").await.unwrap();
    assert_eq!(node.received().last().unwrap().id.unwrap().seq, 2);
}

#[tokio::test]
async fn write_without_reply_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Hang);
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(200));
    assert!(client.put("k", "v").await.unwrap_err().is_indeterminate());
}

#[tokio::test]
async fn missing_reply_or_unknown_code_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await.with_timeout(Duration::from_millis(300));
    for code in [None, Some(0), Some(999)] {
        node.on_command(move |_, command| {
            code.map_or(Behavior::EmptyReply, |code| Behavior::Reply(Reply { code, ..ok(command) }))
        });
        let requests = node.received().len();
        let error = client.put("k", "v").await.unwrap_err();
        assert!(error.is_indeterminate() && node.received().len() > requests, "{code:?}: {error}");
        let error = client.get("k").await.unwrap_err();
        assert!(!error.is_indeterminate(), "a read changes nothing: {error}");
    }
}

#[tokio::test]
async fn refusal_after_lost_attempt_is_indeterminate() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Reply(refuse(Code::ReadOnly, 1)));
    let client = connect(&[&node]).await;
    let refused = client.put("k", "v").await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Refused(Code::ReadOnly));
    assert!(!refused.is_indeterminate() && refused.is_retryable());
    for code in [Code::ReadOnly, Code::SessionExpired, Code::TooLarge, Code::PermissionDenied] {
        let requests = node.received().len();
        node.on_command(move |nth, _| {
            if nth == requests { Behavior::BreakStream } else { Behavior::Reply(refuse(code, 1)) }
        });
        let error = client.put("k", "v").await.unwrap_err();
        assert!(error.is_indeterminate(), "{code:?} after a lost attempt: {error}");
        assert!(error.to_string().contains("injected refusal"), "the error includes the refusal: {error}");
    }
}

#[tokio::test]
async fn write_on_an_accepted_stream_is_indeterminate_whatever_status_ends_it() {
    for status in [
        Status::resource_exhausted("too many requests"),
        Status::invalid_argument("too many commands in one message"),
        Rejection::Denied.mark(Status::unauthenticated("the token has been revoked")),
    ] {
        let (_cluster, node) = FakeCluster::single().await;
        let code = status.code();
        node.on_command(move |nth, _| match nth {
            0 => Behavior::EndStream(status.clone()),
            _ => Behavior::Reply(refuse(Code::TooLarge, 1)),
        });
        let error = connect(&[&node]).await.put("k", "v").await.unwrap_err();
        assert!(error.is_indeterminate(), "{code:?}: {error}");
    }
}

#[tokio::test]
async fn write_waits_for_a_short_freeze_until_its_deadline() {
    let (_cluster, node) = FakeCluster::single().await;
    let frozen = |retry_after_ms| Behavior::Reply(Reply { retry_after_ms, ..refuse(Code::ReadOnly, 1) });
    node.on_command(move |nth, command| if nth < 5 { frozen(1) } else { Behavior::Reply(ok(command)) });
    let client = connect(&[&node]).await;
    client.put("k", "v").await.unwrap();
    let attempts = ids(&node.received());
    assert_eq!(attempts, [attempts[0]; 6]);
    // One freeze outlasts the deadline, and the other is not meant to be short.
    for (retry_after_ms, requests) in [(u64::MAX, 7), (0, 8)] {
        node.on_command(move |_, _| frozen(retry_after_ms));
        assert_eq!(client.put("k", "v").await.unwrap_err().kind(), ErrorKind::Refused(Code::ReadOnly));
        assert_eq!(node.received().len(), requests);
    }
}

#[tokio::test]
async fn unsent_write_is_a_definite_failure() {
    let (cluster, node) = FakeCluster::single().await;
    cluster.register_node(2, &closed_port().await);
    cluster.topology.send_modify(|(_, registry)| {
        registry.groups[0].replicas[0].node = 2;
        registry.revision += 1;
    });
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(1));
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
    assert!(error.to_string().to_lowercase().contains("connection refused"), "{error}");
}

#[tokio::test]
async fn session_expired_corrects_large_clock_offset() {
    struct BrokenClock;
    impl Clock for BrokenClock {
        fn now_ms(&self) -> u64 {
            1_000
        }
    }
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, command| {
        let issued_at_ms = command.id.map_or(0, |id| id.issued_at_ms);
        let code = if issued_at_ms + 60_000 < TIME_MS { Code::SessionExpired } else { Code::Ok };
        let message = "too old".to_owned();
        Behavior::Reply(Reply { code: code.into(), message, gid: 1, time_ms: TIME_MS, ..Reply::default() })
    });
    let env = Environment { clock: std::sync::Arc::new(BrokenClock), ..Environment::real() };
    let client = flotilla_client::Client::connect_with(options(&[&node]), &env).await.unwrap();
    client.put("k", "v").await.unwrap();
    client.put("k", "v").await.unwrap();
    let seqs: Vec<u64> = ids(&node.received()).iter().map(|id| id.seq).collect();
    assert_eq!(seqs, [1, 2, 3], "one refused write, its reissue, and one write with the corrected clock");
}

#[tokio::test]
async fn session_expired_corrects_small_clock_offset() {
    let (_cluster, node) = FakeCluster::single().await;
    let floor_ms = now_ms() + 3_000;
    node.on_command(move |_, command| match command.id {
        Some(id) if id.issued_at_ms > floor_ms => Behavior::Reply(ok(command)),
        _ => Behavior::Reply(Reply { time_ms: floor_ms + 1, ..refuse(Code::SessionExpired, 1) }),
    });
    let client = connect(&[&node]).await;
    client.put("k", "v").await.unwrap();
    let seqs: Vec<u64> = ids(&node.received()).iter().map(|id| id.seq).collect();
    assert_eq!(seqs, [1, 2]);
}

#[tokio::test]
async fn persistent_session_expired_is_returned() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Reply(Reply { time_ms: now_ms(), ..refuse(Code::SessionExpired, 1) }));
    let client = connect(&[&node]).await;
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused(Code::SessionExpired));
    assert_eq!(node.received().len(), 3, "the write is reissued twice");
}

#[tokio::test]
async fn reply_codes_map_to_distinct_results() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, _| Behavior::Reply(Reply { version: 9, gid: 1, ..Reply::refused(Code::NoKey, "") }));
    let client = connect(&[&node]).await;
    assert_eq!(client.get("k").await.unwrap(), None);
    assert_eq!(client.delete("k").await.unwrap(), None);
    let read = client.read("k").await.unwrap();
    assert_eq!(
        (read.value, read.version, read.gid),
        (None, 9, 1),
        "the version is the shard's write counter"
    );
    node.on_command(|_, _| Behavior::Reply(Reply { version: 5, ..Reply::refused(Code::CompareFailed, "") }));
    let cas = client.compare_and_set("k", Expected::Absent, Some("v".into())).await.unwrap();
    assert_eq!(cas, CasResult::Failed { version: 5 });
    node.on_command(|_, command| Behavior::Reply(Reply { value: Some(Bytes::new()), ..ok(command) }));
    assert_eq!(client.get("k").await.unwrap().unwrap().value, "", "an empty value is not a missing key");
    assert_eq!(client.put("k", "v").await.unwrap().version, 7);
}

#[tokio::test]
async fn invalid_request_is_not_sent() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let long = vec![b'k'; 4097];
    let huge = vec![0; 8 * 1024 * 1024 + 1];
    let errors = [
        client.put("", "v").await.unwrap_err(),
        client.put(long, "v").await.unwrap_err(),
        client.append("k", huge).await.unwrap_err(),
        client.put_with_ttl("k", "v", Duration::ZERO).await.unwrap_err(),
    ];
    for error in errors {
        assert!(matches!(error, ClientError::Invalid(_)), "{error}");
    }
    assert!(node.received().is_empty());
}

#[tokio::test]
async fn largest_value_round_trips() {
    let (_cluster, node) = FakeCluster::single().await;
    node.on_command(|_, command| {
        Behavior::Reply(Reply { value: Some(vec![1; 8 * 1024 * 1024].into()), ..ok(command) })
    });
    let client = connect(&[&node]).await;
    client.put("k", vec![1; 8 * 1024 * 1024]).await.unwrap();
    assert_eq!(client.get("k").await.unwrap().unwrap().value.len(), 8 * 1024 * 1024);
}

#[tokio::test]
async fn maximum_timeout_does_not_overflow() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await.with_timeout(Duration::MAX);
    client.put("k", "v").await.unwrap();
    client.digests(1).await;
}

#[tokio::test]
async fn redirect_after_lost_attempt_keeps_write_id() {
    let (cluster, one, two) = FakeCluster::pair().await;
    cluster.assign_all_shards(1);
    one.on_command(|nth, _| match nth {
        0 => Behavior::BreakStream,
        _ => Behavior::Reply(hinted(Code::WrongGroup, 1, Hint { gid: 2, ..Hint::default() })),
    });
    let client = try_connect(options(&[&one])).await.unwrap();
    assert_eq!(client.append("k", "v").await.unwrap().gid, 2);
    assert_eq!(ids(&one.received())[0], ids(&two.received())[0]);
}
