//! Tests writes that arrive in one stream message and share a Raft proposal.

use std::collections::BTreeMap;

use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_node_backup::freeze::FreezeSpec;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{Code, CommandRequest, CommandStreamRequest, Op, Reply, TaggedCommand, WriteId};
use flotilla_types::GroupId;

use super::cluster::{TestCluster, now_ms, put, to_bytes};

/// Returns a put of the key `k{number}`, with a client id unique to `number`.
fn write(number: u64) -> Option<CommandRequest> {
    let id = Some(WriteId { client: 1000 + number, lane: 0, seq: 1, issued_at_ms: now_ms() });
    let op = Some(Op { kind: Some(put(&format!("k{number}"), "v", 0)) });
    Some(CommandRequest { gid: 1, id, op, timeout_ms: 5000, ..CommandRequest::default() })
}

/// The replica that receives a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipient {
    Leader,
    Follower,
}

/// Sends the commands in one message to the leader, or to a follower, and returns the replies in their order.
async fn send(cluster: &TestCluster, to: Recipient, commands: Vec<Option<CommandRequest>>) -> Vec<Reply> {
    let to_leader = to == Recipient::Leader;
    let node = (0..3).find(|node| cluster.replica(*node, GroupId(1)).is_leader() == to_leader);
    let address = cluster.nodes[node.expect("a replica with the requested role")].address().to_string();
    let env = Environment::real();
    let service = env.network.connect(&address, ConnectionClass::Client).expect("connect to the node");
    let commands = commands.into_iter().zip(0..).map(|(command, tag)| TaggedCommand { tag, command });
    let requests = futures::stream::iter([CommandStreamRequest { commands: commands.collect() }]);
    let stream = ShardKvServiceClient::new(service).command_stream(requests).await;
    let mut stream = stream.expect("open the stream").into_inner();
    let mut replies = BTreeMap::new();
    while let Some(message) = stream.message().await.expect("a message") {
        for tagged in message.replies {
            assert_eq!(
                replies.insert(tagged.tag, tagged.reply.expect("a reply")),
                None,
                "a command got two replies"
            );
        }
    }
    replies.into_values().collect()
}

fn codes(replies: &[Reply]) -> Vec<Code> {
    replies.iter().map(Reply::code).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_write_of_a_batch_gets_its_own_reply() {
    let cluster = TestCluster::start(1, 1).await;
    assert_eq!(cluster.put("warm-up", "v").await.code(), Code::Ok);
    let one = write(1);
    let two = write(2);

    let first = send(&cluster, Recipient::Leader, vec![one.clone(), None, two.clone()]).await;
    assert_eq!(codes(&first), [Code::Ok, Code::Invalid, Code::Ok]);
    assert!(first[0].version < first[2].version, "a batch is applied in order");

    let redirected = send(&cluster, Recipient::Follower, vec![write(3), write(4)]).await;
    assert_eq!(codes(&redirected), [Code::WrongLeader; 2]);

    // A frozen group rejects new writes before it proposes, and still answers a retry.
    cluster.freeze_all(FreezeSpec { freeze: 1, migration: 1, lease_ms: 60_000, writes_wait: false }).await;
    let mixed = send(&cluster, Recipient::Leader, vec![write(5), two, write(6), one]).await;
    assert_eq!(codes(&mixed), [Code::ReadOnly, Code::Ok, Code::ReadOnly, Code::Ok]);
    assert_eq!((mixed[1].version, mixed[3].version), (first[2].version, first[0].version));

    assert_eq!((cluster.get("k2").await, cluster.get("k5").await), (Some(to_bytes("v")), None));
    cluster.stop().await;
}
