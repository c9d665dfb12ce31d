//! Forged node-to-node requests, each of which would destroy data or stop writes if a node obeyed it.

use bytes::Bytes;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{eventually, shards_of};
use flotilla_e2e::move_fixture::hashtag_for_shard;
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::freeze_v1::FreezeRequest;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{self, DeleteShardsDataRequest, GetShardsDataRequest, ReplicaStatus, ShardPhase};
use flotilla_proto::raft_v1 as raft;
use flotilla_proto::raft_v1::raft_service_client::RaftServiceClient;
use flotilla_shardkv::api::freeze::Freeze;
use tonic::{Code, Status};

use super::*;

/// The nodes of group 1, which is attacked. Both are attacked, so it does not matter which one leads.
const VICTIMS: [u64; 2] = [2, 3];
const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;

#[derive(Clone, Debug)]
enum Forgery {
    Vote(raft::VoteRequest),
    Append(raft::AppendRequest),
    Check(raft::LeaderCheck),
    Freeze(FreezeRequest),
    Seal(GetShardsDataRequest),
    Delete(DeleteShardsDataRequest),
}

impl Forgery {
    /// Returns `Ok` if a handler responds, whatever it says.
    async fn send(&self, service: &GrpcService) -> Result<(), Status> {
        let mut raft = RaftServiceClient::new(service.clone());
        let mut kv = ShardKvServiceClient::new(service.clone());
        let mut freeze = FreezeServiceClient::new(service.clone());
        match self.clone() {
            Self::Vote(request) => Box::pin(raft.vote(request)).await.map(drop),
            Self::Append(request) => {
                let appends = vec![raft::TaggedAppend { id: 1, request: Some(request) }];
                let messages = futures::stream::iter([raft::Appends { appends, fragment: None }]);
                Box::pin(raft.stream_appends(messages)).await.map(drop)
            }
            Self::Check(check) => {
                let messages = futures::stream::iter([raft::LeaderChecks { checks: vec![check] }]);
                Box::pin(raft.check_leaders(messages)).await.map(drop)
            }
            Self::Freeze(request) => Box::pin(freeze.step(request)).await.map(drop),
            Self::Seal(request) => Box::pin(kv.get_shards_data(request)).await.map(drop),
            Self::Delete(request) => Box::pin(kv.delete_shards_data(request)).await.map(drop),
        }
    }

    /// Sends the request to `node` in every way that is open to someone who is not a node.
    async fn assert_refused(&self, cluster: &Cluster, node: u64) {
        let mut callers = vec![cluster.env().clone()];
        if cluster.credentials().tls.is_some() {
            callers.push(Environment::real().with_credentials(Some(&cluster.anonymous_tls()), None));
            for env in callers.iter().chain([&Environment::real()]) {
                let peer_port = env.network.connect(&cluster.peer_address(node), ConnectionClass::Client);
                let status = self.send(&peer_port.expect("an address")).await.expect_err("not a node");
                assert_ne!(status.code(), Code::InvalidArgument, "a handler saw {self:?}: {status}");
            }
        }
        for env in callers {
            let client_port = env.network.connect(&cluster.node(node).spec().listen, ConnectionClass::Client);
            self.assert_fails(
                &client_port.expect("an address"),
                Code::Unimplemented,
                "only on the peer port",
            )
            .await;
        }
    }

    /// Retries after other errors, because a connection can time out on a slow host.
    async fn assert_fails(&self, service: &GrpcService, code: Code, text: &str) {
        eventually(&format!("{self:?} fails with {code:?}"), WAIT_TIMEOUT, async || {
            let Err(status) = self.send(service).await else { panic!("a handler accepted {self:?}") };
            (status.code() == code && status.message().contains(text)).then_some(()).ok_or(status.to_string())
        })
        .await;
    }
}

/// Returns a vote, an append and a leader check for `to`, in the name of the other member of its group.
fn forge_raft_messages(cluster_id: &str, to: &ReplicaStatus) -> [Forgery; 3] {
    let [cluster_high, cluster_low] =
        [&cluster_id[..16], &cluster_id[16..]].map(|half| u64::from_str_radix(half, 16).expect("hex digits"));
    let member = to.members.iter().map(|it| it.member).find(|it| *it != to.member).expect("another member");
    let route = Some(raft::Route {
        cluster_high,
        cluster_low,
        gid: to.gid,
        incarnation: to.incarnation,
        from_member: member,
        to_member: to.member,
        protocol: flotilla_proto::identity::PROTOCOL,
    });
    let absurd = Some(raft::Vote { term: u64::MAX, member, committed: false });
    let log_id = Some(raft::LogId { term: to.term + 1, index: to.last_log + 1 });
    let payload = Some(raft::entry::Payload::Commands(Bytes::from_static(&[0xff])));
    [
        Forgery::Vote(raft::VoteRequest { route, vote: absurd, ..Default::default() }),
        Forgery::Append(raft::AppendRequest {
            route,
            vote: Some(raft::Vote { term: to.term + 1, member, committed: true }),
            prev_log_id: Some(raft::LogId { term: to.term, index: to.last_log }),
            entries: vec![raft::Entry { log_id, payload, ..Default::default() }],
            leader_commit: log_id,
            no_quorum: false,
        }),
        // Repeated often enough, this would keep the member from replacing a dead leader.
        Forgery::Check(raft::LeaderCheck {
            route,
            vote: Some(raft::Vote { term: to.term, member, committed: true }),
            hibernating_at: Some(raft::LogId { term: to.term, index: to.last_log }),
        }),
    ]
}

/// Connects to the peer port of `node` as the other node of its group. The controls use this to show that a
/// forgery names a real replica or move.
fn connect_as_peer(cluster: &Cluster, node: u64) -> GrpcService {
    let other = VICTIMS[usize::from(node == VICTIMS[0])];
    match cluster.credentials().tls {
        Some(_) => connect(&cluster.peer_address(node), &cluster.node_tls(other), None),
        None => cluster.peer_service(node),
    }
}

async fn attack_group(cluster: &Cluster, node: u64, config: u64) {
    let [vote, append, check] = cluster
        .wait_view("the replica knows its group", |view| {
            let found = view.replicas(1).find(|it| it.node == node && it.replica.members.len() == 2);
            Ok(forge_raft_messages(
                &view.nodes.get(&node).ok_or("no status")?.cluster,
                found.ok_or("no replica")?.replica,
            ))
        })
        .await;
    vote.assert_fails(&connect_as_peer(cluster, node), Code::InvalidArgument, "term").await;
    let step = Freeze { freeze: 1, migration: 1, config, lease_ms: 31 * YEAR_MS, ..Freeze::default() };
    let freeze = Forgery::Freeze(FreezeRequest { gid: 1, step: Some(Step::Freeze(step)) });
    for forgery in [vote, append, check, freeze] {
        Box::pin(forgery.assert_refused(cluster, node)).await;
    }
}

async fn attack_move(cluster: &Cluster, node: u64, shard: u32, config: u64) {
    let pull = GetShardsDataRequest { gid: 1, shard, config, bytes_max: 1, ..Default::default() };
    let peer = ShardKvServiceClient::new(connect_as_peer(cluster, node));
    eventually("the source serves the move", WAIT_TIMEOUT, async || {
        let chunks = peer.clone().get_shards_data(pull.clone()).await.map_err(|status| status.to_string())?;
        let chunk = chunks.into_inner().message().await.map_err(|status| status.to_string())?;
        chunk.as_ref().filter(|it| it.code() == kv_v1::Code::Ok).map(drop).ok_or(format!("{chunk:?}"))
    })
    .await;
    let seal = Forgery::Seal(GetShardsDataRequest { seal: true, ..pull });
    for forgery in [seal, Forgery::Delete(DeleteShardsDataRequest { gid: 1, shard, config })] {
        Box::pin(forgery.assert_refused(cluster, node)).await;
    }
}

async fn check_forgeries_have_no_effect(builder: ClusterBuilder) {
    // The move would take over ten minutes, so it lasts until the end of the test.
    let cluster = builder.controllers(1).shards(2).slow_moves(100).start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    let config = cluster.join(&client, &[(1, &VICTIMS), (2, &[1])]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let tag = hashtag_for_shard(shard, 2);
    let rows = make_rows(&tag, 80, 1000);
    put_all(&client, &rows).await;

    for node in VICTIMS {
        Box::pin(attack_group(&cluster, node, config)).await;
    }
    client.put(format!("{tag}before"), "the move").await.expect("the group is alive and not frozen");
    let config = cluster.move_no_wait(&client, shard, 2).await;
    for node in VICTIMS {
        Box::pin(attack_move(&cluster, node, shard, config)).await;
    }

    let key = format!("{tag}during");
    let value = "the move";
    client.put(key.clone(), value).await.expect("the shard is not sealed");
    assert_eq!(client.get(key).await.expect("a read").expect("a value").gid, 1, "the source still serves");
    assert_get_all(&client, &rows).await;
    cluster.wait_phase(2, shard, ShardPhase::Pulling).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_node_requests_have_no_effect_on_the_client_port_of_an_open_cluster() {
    Box::pin(check_forgeries_have_no_effect(Cluster::builder())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_node_requests_have_no_effect_on_any_port_of_a_secure_cluster() {
    Box::pin(check_forgeries_have_no_effect(Cluster::builder().secure())).await;
}
