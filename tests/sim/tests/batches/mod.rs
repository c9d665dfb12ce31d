//! Commands that reach a node without a client: in one message, at a stale leader, and without a caller.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_node::code_probe;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, CommandStreamRequest, Get, Op, Put, Reply, TaggedCommand, WriteId, op,
};
use flotilla_sim::net::{HostId, address, connect};
use flotilla_sim::world::World;
use tokio::time::sleep;

use crate::scripted;

const WARM_UP_GETS: usize = 300;

/// Sends the commands to `node` in one message, and returns the replies in their order.
pub async fn send(world: &World, node: HostId, commands: Vec<Option<CommandRequest>>) -> Vec<Reply> {
    let service = connect(&world.client_env(1), &address(node));
    let commands = commands.into_iter().zip(0..).map(|(command, tag)| TaggedCommand { tag, command });
    let requests = futures::stream::iter([CommandStreamRequest { commands: commands.collect() }]);
    let stream = ShardKvServiceClient::new(service).command_stream(requests).await;
    let mut stream = stream.expect("the stream opens").into_inner();
    let mut replies = BTreeMap::new();
    while let Some(message) = stream.message().await.expect("a message") {
        for tagged in message.replies {
            let earlier = replies.insert(tagged.tag, tagged.reply.expect("a reply"));
            assert_eq!(earlier, None, "a command got two replies");
        }
    }
    replies.into_values().collect()
}

/// Returns the only write of client `number`.
pub fn put(number: u64, issued_at_ms: u64) -> CommandRequest {
    let id = Some(WriteId { client: 1000 + number, lane: 0, seq: 1, issued_at_ms });
    let put = Put { key: format!("k{number}").into(), value: "v".into(), ..Put::default() };
    let op = Some(Op { kind: Some(op::Kind::Put(put)) });
    CommandRequest { gid: 1, id, op, timeout_ms: 5000, ..CommandRequest::default() }
}

fn codes(replies: &[Reply]) -> Vec<Code> {
    replies.iter().map(Reply::code).collect()
}

#[test]
fn each_write_of_a_batch_gets_its_own_reply() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, client| {
        client.put("warm-up", "v").await.expect("a write");
        let leader = scripted::leader(&world, 1);
        let issued_at_ms = world.client_env(1).clock.now_ms();
        let write = |number| Some(put(number, issued_at_ms));

        let first = send(&world, leader, vec![write(1), None, write(2)]).await;
        assert_eq!(codes(&first), [Code::Ok, Code::Invalid, Code::Ok]);
        assert!(first[0].version < first[2].version, "a batch is applied in order");

        let redirected = send(&world, leader % 3 + 1, vec![write(3), write(4)]).await;
        assert_eq!(codes(&redirected), [Code::WrongLeader; 2]);

        // A frozen group rejects new writes before it proposes, and still answers a retry.
        scripted::freeze(&world, 1, Duration::from_secs(60)).await;
        let mixed = send(&world, leader, vec![write(5), write(2), write(6), write(1)]).await;
        assert_eq!(codes(&mixed), [Code::ReadOnly, Code::Ok, Code::ReadOnly, Code::Ok]);
        assert_eq!((mixed[1].version, mixed[3].version), (first[2].version, first[0].version));
        assert!(client.get("k2").await.expect("a read").is_some());
        assert_eq!(client.get("k5").await.expect("a read"), None);
    });
}

/// Returns enough gets of the key `small` that a new stream begins to batch, and then gets of `keys`.
fn gets(keys: &[&'static str]) -> Vec<Option<CommandRequest>> {
    let get = |key: &&'static str| {
        let op = Some(Op { kind: Some(op::Kind::Get(Get { key: (*key).into(), any_type: false })) });
        Some(CommandRequest { gid: 1, op, timeout_ms: 5000, ..CommandRequest::default() })
    };
    ["small"; WARM_UP_GETS].iter().chain(keys).map(get).collect()
}

#[test]
fn gets_of_a_batch_share_a_confirmation_and_each_gets_its_own_reply() {
    const LARGE_BYTES: usize = 600 * 1024;
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, client| {
        client.put("small", "v").await.expect("a write");
        client.put("large", vec![0; LARGE_BYTES]).await.expect("a write");
        client.put_with_ttl("expired", "v", Duration::from_millis(1)).await.expect("a write");
        let leader = scripted::leader(&world, 1);
        let confirmations = || world.failpoints.probes().get(code_probe::READ_INDEX_REQUESTED).copied();
        let before = confirmations().unwrap_or(0);

        let replies =
            send(&world, leader, gets(&["missing", "expired", "large", "large", "large", "small"])).await;
        let sizes: Vec<_> = replies.iter().map(|reply| reply.value.as_ref().map(bytes::Bytes::len)).collect();
        let large = Some(LARGE_BYTES);
        assert_eq!(sizes[..WARM_UP_GETS], [Some(1); WARM_UP_GETS]);
        assert_eq!(sizes[WARM_UP_GETS..], [None, None, large, large, large, Some(1)]);
        assert!(replies.iter().all(Reply::is_outcome));
        let used = confirmations().expect("a confirmation") - before;
        assert!(used < WARM_UP_GETS as u64 / 2, "{used} confirmations");

        let redirected = send(&world, leader % 3 + 1, gets(&[])).await;
        assert_eq!(codes(&redirected), [Code::WrongLeader; WARM_UP_GETS]);
    });
}

#[test]
fn stale_leader_accepts_no_writes_during_freeze() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1, 2, 3])]), async |world, client| {
        client.put("warm-up", "v").await.expect("a write");
        let old = scripted::leader(&world, 1);
        world.pause(old);
        sleep(Duration::from_secs(10)).await;
        scripted::freeze(&world, 1, Duration::from_secs(60)).await;

        // The write waits at the paused node, and so arrives together with the news of the election.
        let write = Some(put(1, world.client_env(1).clock.now_ms()));
        let resume = async {
            sleep(Duration::from_millis(100)).await;
            world.resume(old);
        };
        let (replies, ()) = tokio::join!(send(&world, old, vec![write]), resume);
        assert_ne!(replies[0].code(), Code::Ok);
        assert_eq!(client.get("k1").await.expect("a read"), None);
    });
}

#[test]
fn handler_without_a_caller_denies_commands() {
    scripted::with_cluster(scripted::plan(3, 1, vec![(1, vec![1])]), async |world, client| {
        client.put("warm-up", "v").await.expect("a write");
        let handler = world.host(1).with_node(|node| node.commands()).expect("the node is up");
        let reply = Box::pin(handler.command(put(1, world.client_env(1).clock.now_ms()))).await;
        assert_eq!(reply.code(), Code::PermissionDenied);
    });
}
