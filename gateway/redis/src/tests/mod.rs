//! Tests of the overlay's transactions, and of the executor against a group that is slow or never answers.

mod blocking;
mod client;
mod connection;
mod direct_reads;
mod execution;
mod forwarding;
mod hashes_sets_lists;
mod large;
mod local_replicas;
mod paging;
mod pubsub;
mod role;
mod sentinel;
mod sorted_sets;
mod speculation;
mod store;
mod streams;
mod working_memory;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{GroupRecord, NodeRecord, Registry, Replica, Reply, ShardConfig, TopologyView};
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_env::{Environment, Rng};
use flotilla_gateway::{Call, Error, Gateway, GatewayOptions, Reason};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{CommandStreamRequest, CommandStreamResponse, TaggedReply, Txn};
use flotilla_server::auth::{Access, Caller, Enforcement};
use flotilla_server::quota::ClientQuota;
use flotilla_types::{ClusterId, NodeId, Wire};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use http_body_util::BodyExt;
use tokio::io::{DuplexStream, duplex};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use self::client::Client;
use crate::commands::table::{self, Handler, Request};
use crate::execution::batch::{self, AtomicBatch, BatchOutcome};
use crate::execution::executor::Executor;
use crate::overlay::Overlay;
use crate::resp::value::Value;
use crate::{NodeInfo, RedisServer};

const INFO: NodeInfo = NodeInfo { node: NodeId(1), version: "test", fsyncs: true };

/// A network whose nodes receive everything and never reply.
struct SilentNetwork;

impl Network for SilentNetwork {
    fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        Ok(GrpcService::new(tower::service_fn(|request: http::Request<tonic::body::Body>| async {
            let mut body = request.into_body();
            while let Some(Ok(_)) = body.frame().await {}
            std::future::pending().await
        })))
    }
}

/// A network that keeps making progress, and answers every command with a large value after 15 seconds.
struct SlowNetwork;

impl Network for SlowNetwork {
    fn connect(&self, _: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        Ok(GrpcService::new(tower::service_fn(|request: http::Request<tonic::body::Body>| async {
            tokio::time::sleep(Duration::from_secs(15)).await;
            let replies = request.into_body().map_frame(|frame| frame.map_data(reply_with_large_value));
            Ok(http::Response::new(tonic::body::Body::new(replies)))
        })))
    }

    fn last_progress(&self, _: &str, _: ConnectionClass) -> Option<Instant> {
        Some(Instant::now())
    }
}

/// Answers one length-prefixed message of a command stream.
fn reply_with_large_value(message: Bytes) -> Bytes {
    let request = CommandStreamRequest::decode_from(message.slice(5..)).expect("one message");
    let reply = Reply { value: Some(vec![7; 1 << 20].into()), version: 1, ..Reply::ok() };
    let replies = request.commands.iter().map(|it| TaggedReply { tag: it.tag, reply: Some(reply.clone()) });
    let response = CommandStreamResponse { replies: replies.collect() }.to_bytes();
    let length = u32::try_from(response.len()).expect("a short message");
    [&[0][..], &length.to_be_bytes(), &response[..]].concat().into()
}

/// Returns a gateway whose groups never reply.
fn silent_gateway() -> Gateway {
    gateway_in(&Environment { network: Arc::new(SilentNetwork), ..Environment::real() })
}

/// Returns a gateway of a cluster with two groups, each of which has one shard.
fn gateway_in(env: &Environment) -> Gateway {
    gateway_at(env, 1)
}

/// Like [`gateway_in`], at `cluster_version`.
fn gateway_at(env: &Environment, cluster_version: u32) -> Gateway {
    let node = NodeRecord {
        node: 2,
        address: "client:2".into(),
        peer_address: "peer:2".into(),
        ..Default::default()
    };
    let replicas = vec![Replica { node: 2, ..Default::default() }];
    let groups =
        [1, 2].map(|gid| GroupRecord { gid, replicas: replicas.clone(), ..Default::default() }).into();
    let registry = Registry { revision: 1, shards: 2, nodes: vec![node], groups, ..Default::default() };
    gateway_of(env, NodeId(1), registry, ShardConfig { num: 1, shards: vec![1, 2], cluster_version })
}

/// Returns the gateway of `node` in a cluster whose topology never changes.
fn gateway_of(env: &Environment, node: NodeId, registry: Registry, config: ShardConfig) -> Gateway {
    let view = TopologyView { config: Arc::new(config), registry: Arc::new(registry) };
    let topology = stream::iter([view]).chain(stream::pending()).boxed();
    Gateway::new(GatewayOptions { cluster: ClusterId::default(), node, topology }, env)
}

/// Returns a server without access control.
fn server_on(gateway: &Gateway) -> RedisServer {
    RedisServer::new(gateway, Access::new(Enforcement::Off), INFO, || None)
}

/// Returns the client's end of a new connection, which buffers `bytes` in each direction.
fn connect(server: &RedisServer, bytes: usize) -> DuplexStream {
    let (client, stream) = duplex(bytes);
    tokio::spawn(server.clone().serve_in_memory(stream, ClientQuota::standalone(), CancellationToken::new()));
    client
}

/// Parses a command whose words are separated by spaces.
pub(crate) fn request(command: &str) -> Request {
    let args = command.split(' ').map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
    Request::resolve(args).expect(command)
}

fn batch(commands: &[&str]) -> Arc<AtomicBatch> {
    let actions = commands.iter().map(|command| request(command).into());
    Arc::new(AtomicBatch::new(call(), 0, actions.collect()))
}

pub(crate) fn call() -> Call {
    Call { caller: Caller::unrestricted(), quota: ClientQuota::standalone(), deadline: None, holder: None }
}

async fn execute(executor: &Executor, batch: Arc<AtomicBatch>) -> BatchOutcome {
    executor.execute(&[batch]).await.remove(0)
}

/// Runs `commands` at the time 1000. A key whose name begins with `old` holds `x`, has the version 7 and
/// expires at 5000. Returns the replies, the number of loads and a summary of the commit.
fn run(commands: &[&str]) -> Result<(Vec<Value>, usize, String), Error> {
    let mut overlay = Overlay::new(1000);
    let batches = [batch(commands)];
    let mut loads = 0;
    loop {
        overlay.begin_run(1000);
        let outcomes = batch::run(
            &mut overlay,
            &mut Default::default(),
            &batches,
            Instant::now() + Duration::from_secs(3600),
        );
        if !overlay.has_missing_keys() {
            let commit = overlay.to_txn(&[], &Rng::new(0)).map(summary).unwrap_or_default();
            return match outcomes.expect("a complete run").remove(0) {
                BatchOutcome::Done(replies) => Ok((replies, loads, commit)),
                BatchOutcome::Failed(error) => Err(error),
                other => panic!("{other:?}"),
            };
        }
        let missing = overlay.take_missing_keys();
        overlay.load(missing.into_iter().map(|key| {
            let value = key.0.starts_with(b"old").then(|| Bytes::from("x"));
            (key, Reply { value, version: 7, expires_at_ms: 5000, ttl_ms: 3000, ..Reply::default() })
        }))?;
        loads += 1;
    }
}

fn summary(txn: Txn) -> String {
    let compares = txn.compares.iter().map(|it| match it.condition.as_ref().expect("a condition") {
        Condition::Unchanged(seen) => {
            format!("{} v{}@{}", it.key.escape_ascii(), seen.version, seen.expires_at_ms)
        }
        other => format!("{} {other:?}", it.key.escape_ascii()),
    });
    let ops = txn.then_ops.iter().map(|op| match &op.kind {
        Some(Kind::Put(put)) => {
            format!("put {:?} {:?} {} {}", put.key, put.value, put.ttl_ms, put.expires_at_ms)
        }
        Some(Kind::Expire(it)) => format!("expire {:?} {} {}", it.key, it.ttl_ms, it.expires_at_ms),
        _ => format!("delete {:?}", op.key().expect("a key")),
    });
    let mut parts: Vec<_> =
        compares.chain(ops).map(|part| part.replace(" b\"", " ").replace('"', "")).collect();
    parts.sort();
    parts.join(", ")
}

#[test]
fn commit_compares_exactly_what_was_observed_and_applies_the_net_writes() {
    let cases: [(&[&str], usize, &str); 15] = [
        (&["set old 1", "incr old", "get old"], 0, "put old 2 0 0"),
        (&["mget old new", "exists old2"], 1, ""),
        (&["del old new"], 1, "delete old, new Exists(false), old Exists(true)"),
        (&["expire old 9"], 1, "expire old 9000 0, old Exists(true)"),
        (&["expire old 9", "append old y"], 1, "old v7@5000, put old xy 9000 0"),
        (&["set old y keepttl"], 1, "old v7@5000, put old y 0 5000"),
        (&["rename old new"], 1, "delete old, old v7@5000, put new x 0 5000"),
        (&["renamenx old new"], 1, "delete old, new Exists(false), old v7@5000, put new x 0 5000"),
        (&["set new v pxat 999"], 0, "delete new"),
        // `WATCH` must notice a key that has existed in between.
        (&["set new v", "del new"], 0, "delete new, put new  0 0"),
        // A write that may hold the time must not replace a later one.
        (&["time", "set old v"], 1, "old v7@5000, put old v 0 0"),
        // A TTL whose end the client knows is stored as that time.
        (&["expire old 9", "time"], 1, "expire old 0 10000, old v7@5000"),
        (&["expire old 9", "expiretime old"], 1, "expire old 0 10000, old v7@5000"),
        // An error reply depends on the value too.
        (&["incr old", "set new v"], 1, "old v7@5000, put new v 0 0"),
        // The shard's TTL counts, although the gateway's clock would leave 4 seconds.
        (&["pexpire old 3500 gt"], 1, "expire old 3500 0, old v7@5000"),
    ];
    for (commands, loads, commit) in cases {
        let (_, actual_loads, actual_commit) = run(commands).expect("within the limits");
        assert_eq!((actual_loads, actual_commit.as_str()), (loads, commit), "{commands:?}");
    }
}

#[test]
fn keys_of_separate_reads_are_validated_even_if_nothing_is_written() {
    let mut overlay = Overlay::new(0);
    for key in ["a", "b"].map(Bytes::from) {
        overlay.get(&key).expect("a guess");
        let missing = overlay.take_missing_keys();
        overlay.load(missing.into_iter().map(|key| (key, Reply::default()))).expect("a small read");
    }
    for key in ["a", "b"].map(Bytes::from) {
        assert_eq!(overlay.get(&key).expect("a loaded key"), None);
    }
    assert_eq!(
        overlay.to_txn(&[], &Rng::new(0)).map(summary).as_deref(),
        Some("a Exists(false), b Exists(false)")
    );
}

#[test]
fn small_value_does_not_keep_a_discarded_one_in_memory() {
    let message = Bytes::from(vec![0; 100_000]);
    let gets = [("small", message.slice(..1)), ("large", message.slice(1..))].map(|(key, value)| {
        ((Bytes::from(key), crate::overlay::Need::Metadata), Reply { value: Some(value), ..Reply::ok() })
    });
    let mut overlay = Overlay::new(0);
    assert_eq!(overlay.load(gets).expect("a small read"), 1);
    assert!(message.is_unique());
}

#[test]
fn guess_is_never_a_value_that_the_caller_may_not_read() {
    for (caller, is_shown) in [(Caller::unrestricted(), true), (Caller::without_rights(), false)] {
        let mut overlay = Overlay::new(0);
        (0..10).for_each(|_| overlay.begin_run(0));
        let reply = Reply { value: Some(Bytes::from("secret")), ..Reply::ok() };
        overlay.load([((Bytes::from("a"), crate::overlay::Need::Value), reply)]).expect("a small read");
        overlay.begin_run(0);
        overlay.begin_batch(&caller);
        assert_eq!(overlay.get(&Bytes::from("b")).expect("a guess").is_some(), is_shown);
    }
}

#[test]
fn writes_and_replies_of_a_run_are_bounded() {
    let is_too_large = |commands: &[&str]| run(commands).is_err_and(|error| error.reason == Reason::TooLarge);
    assert!(is_too_large(&["setrange a 5000000 x", "setrange b 5000000 x"]));
    assert!(!is_too_large(&["setrange a 5000000 x", "rename a b", "mget b b"]));
    assert!(is_too_large(&["setrange a 8000000 x", "mget a a a a a a a"]));
    assert!(is_too_large(&["setrange a 8000000 x", "get a"].repeat(7)));
}

#[test]
fn no_command_panics_on_extreme_arguments() {
    let words = ["old", "0", "-1", "9223372036854775807", "-9223372036854775808", "ex", "pxat"];
    let has_keys =
        |command: &&table::Command| command.is_data() && !matches!(command.keys, table::Keys::None);
    for command in table::all().filter(has_keys) {
        let mut lines = vec![format!("{} old", command.name)];
        for count in 2..=5 {
            for line in lines.iter().filter(|_| command.accepts(count)) {
                run(&[line]).expect("within the limits");
                drop(batch(&[line]).actions[0].request.direct(1, 1000));
            }
            lines = lines.iter().flat_map(|line| words.map(|word| format!("{line} {word}"))).collect();
        }
    }
}

#[test]
fn every_command_is_found_by_its_name_in_upper_case() {
    for command in table::all() {
        let subcommands =
            if let Handler::Subcommands(subcommands) = command.handler { subcommands } else { &[] };
        for command in subcommands.iter().filter(|it| it.name.contains('|')).chain([command]) {
            let found = table::find(command.name.to_ascii_uppercase().as_bytes());
            assert!(found.is_some_and(|found| std::ptr::eq(found, command)), "{}", command.name);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_commit_is_unknown_for_its_whole_group_and_for_no_other_batch() {
    let executor = Executor::new(silent_gateway());
    // `PING` has no direct form, so these batches wait in one queue. They read nothing.
    let write = || execute(&executor, batch(&["set key value", "ping"]));
    let disconnecting = timeout(Duration::from_secs(1), write());
    let together = join_all([write(), write(), write()]);
    let later = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        execute(&executor, batch(&["incrbyfloat key 1"])).await
    };
    let (disconnected, together, later) = tokio::join!(disconnecting, together, later);
    assert!(disconnected.is_err());
    for outcome in together {
        assert!(matches!(outcome, BatchOutcome::Failed(error) if error.is_outcome_unknown()));
    }
    assert!(
        matches!(later, BatchOutcome::Failed(error) if error.reason == Reason::Unavailable),
        "its read failed"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_load_of_a_large_value_does_not_use_up_the_time_limit() {
    let executor =
        Executor::new(gateway_in(&Environment { network: Arc::new(SlowNetwork), ..Environment::real() }));
    assert!(matches!(execute(&executor, batch(&["GET k", "STRLEN k"])).await, BatchOutcome::Done(_)));
}
