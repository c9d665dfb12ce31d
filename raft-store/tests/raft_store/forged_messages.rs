//! Raft messages that no correct member sends must leave the group working, also after a restart.

use bytes::Bytes;
use flotilla_env::tls::{Certificate, Subject};
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::raft_service_client::RaftServiceClient;
use flotilla_proto::raft_v1::raft_service_server::RaftService;
use flotilla_raft_store::test_machine::{PUT, command};
use flotilla_raft_store::{GroupLimits, RaftServer, Role};
use flotilla_types::Wire;
use futures::StreamExt;
use tonic::Code;
use tonic::transport::Channel;

use crate::common::{CLUSTER, Cluster, Node, TEST_TIMEOUT, eventually, start_single_node};

/// A member id that the group does not have.
const FORGER: u64 = 9;
const TERM: u64 = 1000;

fn route(from_member: u64, to: &Node) -> Option<pb::Route> {
    let protocol = flotilla_proto::identity::PROTOCOL;
    let gid = 1;
    let incarnation = 1;
    let to_member = to.n;
    Some(pb::Route { cluster_high: 0, cluster_low: 42, gid, incarnation, from_member, to_member, protocol })
}

fn leader_vote(term: u64) -> Option<pb::Vote> {
    Some(pb::Vote { term, member: FORGER, committed: true })
}

fn candidate_vote(term: u64) -> Option<pb::Vote> {
    Some(pb::Vote { term, member: FORGER, committed: false })
}

async fn connect(node: &Node) -> RaftServiceClient<Channel> {
    let endpoint = Channel::from_shared(format!("http://{}", node.address)).expect("an address");
    RaftServiceClient::new(endpoint.connect().await.expect("connect"))
}

/// Returns an append that adds `payload` to the node's log and commits it.
fn append(node: &Node, payload: pb::entry::Payload) -> pb::AppendRequest {
    let (term, index) = node.group.last_log_id().expect("the log has entries");
    let log_id = Some(pb::LogId { term: TERM, index: index + 1 });
    pb::AppendRequest {
        route: route(FORGER, node),
        vote: leader_vote(TERM),
        prev_log_id: Some(pb::LogId { term, index }),
        entries: vec![pb::Entry { log_id, payload: Some(payload), ..pb::Entry::default() }],
        leader_commit: log_id,
        no_quorum: false,
    }
}

fn commands(command: Bytes) -> pb::entry::Payload {
    pb::entry::Payload::Commands(pb::CommandBatch { commands: vec![command] }.to_bytes())
}

/// Sends `request` on an append stream, and returns whether Raft answered it.
async fn reaches_raft(node: &Node, request: pb::AppendRequest) -> bool {
    let message =
        pb::Appends { appends: vec![pb::TaggedAppend { id: 1, request: Some(request) }], fragment: None };
    let messages = futures::stream::iter([message]).chain(futures::stream::pending());
    let mut client = connect(node).await;
    let mut replies = client.stream_appends(messages).await.expect("open the stream").into_inner();
    let message = tokio::time::timeout(TEST_TIMEOUT, replies.message()).await.expect("a reply in time");
    message.expect("no error").expect("a reply").replies[0].reply.is_some()
}

async fn restart_and_write(cluster: &mut Cluster) {
    cluster.restart().await;
    cluster.propose(command(PUT, "after", "restart")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn absurd_terms_and_undecodable_entries_are_rejected_before_they_are_stored() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let valid = command(PUT, "forged", "1").to_bytes();
    for node in cluster.nodes.values() {
        eventually("the node has the write", || node.group.machine().applied() == 1).await;
        let route = route(FORGER, node);
        let mut client = connect(node).await;
        let request = pb::VoteRequest { route, vote: candidate_vote(u64::MAX), ..Default::default() };
        assert_eq!(client.vote(request).await.expect_err("an absurd term").code(), Code::InvalidArgument);
        let from_leader = leader_vote(u64::MAX);
        let transfer = pb::TransferLeaderRequest { route, from_leader, last_log_id: None, to_leader: node.n };
        assert_eq!(
            client.transfer_leader(transfer).await.expect_err("the same").code(),
            Code::InvalidArgument
        );

        let good = append(node, commands(valid.clone()));
        let mut future_entry = good.clone();
        future_entry.entries[0].log_id.as_mut().expect("an id").term = u64::MAX;
        let forged = [
            ("an absurd term", pb::AppendRequest { vote: leader_vote(u64::MAX), ..good.clone() }),
            ("no election", pb::AppendRequest { vote: candidate_vote(TERM), ..good }),
            ("an entry of a later term", future_entry),
            ("an undecodable batch", append(node, pb::entry::Payload::Commands(Bytes::from_static(&[0xff])))),
            ("an undecodable command", append(node, commands(Bytes::from_static(&[0xff])))),
            ("an unknown field", append(node, commands([&valid[..], &[0x7a, 1, 9]].concat().into()))),
            ("no voters", append(node, pb::entry::Payload::Membership(pb::Membership::default()))),
        ];
        for (name, request) in forged {
            assert!(!reaches_raft(node, request).await, "Raft saw an append with {name}");
        }
    }
    restart_and_write(&mut cluster).await;
    let leader = cluster.leader().await;
    assert!(leader.group.last_log_id().is_some_and(|(term, _)| term < TERM), "a forged term was stored");
    // The control: without a defect, the same append gets through.
    assert!(reaches_raft(leader, append(leader, commands(valid))).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn group_elects_leaders_after_the_highest_accepted_term() {
    let mut cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let highest = (1 << 32) + cluster.nodes[&1].env.clock.now_ms();
    for node in cluster.nodes.values() {
        let route = route(FORGER, node);
        let vote = leader_vote(highest);
        assert!(reaches_raft(node, pb::AppendRequest { route, vote, ..Default::default() }).await);
    }
    restart_and_write(&mut cluster).await;
    assert!(cluster.leader().await.group.last_log_id().is_some_and(|(term, _)| term > highest));
}

#[tokio::test(flavor = "multi_thread")]
async fn misrouted_requests_are_refused() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let node = start_single_node(dir.path(), &GroupLimits::default()).await;
    let mut client = connect(&node).await;
    let route = route(FORGER, &node).expect("a route");
    let vote = |route: pb::Route, member| pb::VoteRequest {
        route: Some(route),
        vote: Some(pb::Vote { term: TERM, member, committed: false }),
        pre_vote: true,
        ..Default::default()
    };
    client.vote(vote(route, FORGER)).await.expect("a correctly routed request");
    let wrong = [
        pb::Route { cluster_low: 43, ..route },
        pb::Route { gid: 2, ..route },
        pb::Route { incarnation: 2, ..route },
        pb::Route { to_member: 2, ..route },
        pb::Route { protocol: route.protocol + 1, ..route },
    ];
    for wrong in wrong {
        let refused = client.vote(vote(wrong, FORGER)).await.expect_err("the route does not match");
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
    }
    let refused = client.vote(vote(route, 8)).await.expect_err("the candidate is not the sender");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert_eq!(node.group.watch().borrow().role, Role::Leader);
    drop(client);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_cannot_speak_for_a_member_on_another_node() {
    let cluster = Cluster::start(3, GroupLimits::default()).await;
    cluster.propose(command(PUT, "a", "1")).await;
    let node = &cluster.nodes[&1];
    let server = RaftServer::new(CLUSTER);
    server.register(&node.group);
    let as_member_2 = async |subject| {
        let vote = Some(pb::Vote { term: TERM, member: 2, committed: false });
        let request = pb::VoteRequest { route: route(2, node), vote, pre_vote: true, ..Default::default() };
        let mut request = tonic::Request::new(request);
        request.extensions_mut().insert(Certificate {
            subject,
            serial: Default::default(),
            issued_ms: 0,
            not_after_ms: 0,
        });
        server.vote(request).await.map(drop).map_err(|status| status.code())
    };
    assert_eq!(as_member_2(Subject::Node(2)).await, Ok(()));
    assert_eq!(as_member_2(Subject::Node(3)).await, Err(Code::PermissionDenied));
    assert_eq!(as_member_2(Subject::User("root".into())).await, Err(Code::PermissionDenied));
}
