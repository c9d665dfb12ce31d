//! What a node's certificate is good for.

use flotilla_admin::users;
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_env::connections::with_metadata;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::ctrl_v1::{
    GetAccessRequest, NodeHeartbeat, NodeHeartbeatRequest, Register, RegisterRequest,
};
use flotilla_types::Wire;
use tonic::Code;

use super::*;
use crate::full::identity::expect_exit;

#[tokio::test(flavor = "multi_thread")]
async fn node_certificate_speaks_only_for_its_node_and_dies_with_it() {
    let Fixture { cluster, .. } = Fixture::start(Cluster::builder().nodes(2)).await;
    let as_node_2 =
        |address: &str| ShardCtrlerServiceClient::new(connect(address, &cluster.node_tls(2), None));
    let mut peer = as_node_2(&cluster.peer_address(1));
    let mut client = as_node_2(&cluster.endpoints()[0]);
    let heartbeat = |node| NodeHeartbeatRequest {
        heartbeat: Some(NodeHeartbeat { node, ..Default::default() }),
        signed_copy: Vec::new(),
    };
    let register = |node| RegisterRequest {
        register: Some(Register { node, disk: 7, ..Default::default() }),
        signed_copy: Vec::new(),
    };
    peer.node_heartbeat(heartbeat(2)).await.expect("a node speaks for itself");
    client.get_access(GetAccessRequest {}).await.expect("a node is an admin");
    assert_eq!(peer.node_heartbeat(heartbeat(1)).await.expect_err("forged").code(), Code::PermissionDenied);
    assert_eq!(peer.register(register(3)).await.expect_err("forged").code(), Code::PermissionDenied);

    // As a relay, node 2 can pass on only what node 1 has signed.
    let service = connect(&cluster.peer_address(1), &cluster.node_tls(2), None);
    let mut relay =
        ShardCtrlerServiceClient::new(with_metadata(service, "flotilla-on-behalf-of-node", "node 1 1"));
    let sign = |signer, purpose, stopping| {
        let message = NodeHeartbeat { node: 1, stopping, ..Default::default() }.to_bytes();
        cluster.node_tls(signer).sign(purpose, &message).expect("a signature")
    };
    let genuine = sign(1, "heartbeat", false);
    let own = sign(2, "heartbeat", false);
    let with_other_certificate = [&own[..2], &genuine[2..]].concat();
    for signed_copy in
        [Vec::new(), own, with_other_certificate, sign(1, "register", false), sign(1, "heartbeat", true)]
    {
        let forged = relay.node_heartbeat(NodeHeartbeatRequest { signed_copy, ..heartbeat(1) }).await;
        assert!(forged.expect_err("forged").message().contains("no signature of node 1"));
    }
    assert!(relay.register(register(1)).await.expect_err("forged").message().contains("no signature"));
    relay
        .node_heartbeat(NodeHeartbeatRequest { signed_copy: genuine, ..heartbeat(1) })
        .await
        .expect("signed");

    eventually("node 2 has the topology", WAIT_TIMEOUT, async || {
        let known = cluster.query_stale(2, None).await.map_err(|status| status.to_string())?;
        known.config.as_ref().map(drop).ok_or(format!("{known:?}"))
    })
    .await;
    cluster.flotilla(&["ctl", "drain", "2"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "remove-node", "2"]).await.expect(0, &[]);
    expect_exit(cluster.node(2), &["node 2 was removed"]).await;
    eventually("the certificate is refused", WAIT_TIMEOUT, async || {
        let codes = [
            peer.register(register(2)).await.err().map(|status| status.code()),
            client.get_access(GetAccessRequest {}).await.err().map(|status| status.code()),
        ];
        (codes == [Some(Code::PermissionDenied); 2]).then_some(()).ok_or(format!("{codes:?}"))
    })
    .await;

    cluster.node(2).wipe();
    cluster.node(2).restart();
    expect_exit(cluster.node(2), &["node 2 was removed", "a new node id"]).await;
}

/// Counts the log lines in which `callers` say that they reached `node` and hung up.
fn refusals(cluster: &Cluster, callers: [u64; 2], node: u64) -> usize {
    let line = format!("{}, but it was removed or its certificate was revoked", cluster.peer_address(node));
    callers.iter().map(|caller| cluster.node(*caller).log_text().matches(&line).count()).sum()
}

/// Returns the index of the last entry of group 1 on `node`.
async fn last_log(cluster: &Cluster, node: u64) -> u64 {
    cluster
        .wait_view("the node reports its log", |view| {
            let found = view.replicas(1).find(|it| it.node == node && it.replica.last_log > 0);
            Ok(found.ok_or("no replica")?.replica.last_log)
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn node_with_a_revoked_certificate_receives_no_writes_until_it_has_a_new_one() {
    let cluster = Cluster::builder().controllers(1).shards(1).secure().start().await;
    let root = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    cluster.join(&root, &[(1, &[1, 2, 3])]).await;
    root.put("before", "v").await.expect("a write");
    cluster.check_digests().await;
    // A follower makes no calls, so only the leader's check of the server's certificate cuts it off.
    let (revoked, others) = if cluster.wait_leader(1).await == 3 { (2, [1, 3]) } else { (3, [1, 2]) };
    let serial = cluster.node_tls(revoked).certificate().expect("a certificate").serial;
    cluster.flotilla(&["user", "revoke-cert", &serial]).await.expect(0, &["is revoked"]);
    eventually("the other nodes confirm the revocation", WAIT_TIMEOUT, async || {
        let status = users::access_rules(&root.admin()).await.map_err(|error| error.to_string())?.status;
        let is_confirmed = status.unconfirmed_nodes.iter().all(|node| *node == revoked);
        is_confirmed.then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
    let leader = cluster.wait_leader_other_than(1, revoked).await;
    let revoked_at = last_log(&cluster, leader).await;

    let check_cut_off = async |key: &'static str, earlier_refusals: usize| {
        root.put(key, "secret").await.expect("the other nodes keep serving");
        eventually("a node refuses the certificate", WAIT_TIMEOUT, async || {
            let count = refusals(&cluster, others, revoked);
            (count > earlier_refusals).then_some(()).ok_or(format!("{count} refusals"))
        })
        .await;
        root.put(key, "later secret").await.expect("the other nodes keep serving");
        let received = last_log(&cluster, revoked).await;
        assert!(received <= revoked_at, "{key}: the node has entry {received}, revoked at {revoked_at}");
    };
    Box::pin(check_cut_off("while it runs", 0)).await;
    // The others restart too, so they must take the revocation from their disks. They start last, because
    // they log a refusal only every 30 seconds.
    cluster.kill9(&[1, 2, 3]);
    let earlier_refusals = refusals(&cluster, others, revoked);
    cluster.restart(&[revoked]);
    last_log(&cluster, revoked).await;
    cluster.restart(&others);
    Box::pin(check_cut_off("after a restart", earlier_refusals)).await;

    let renew = ["create-node", &revoked.to_string(), "--hosts", "127.0.0.1", "--overwrite"];
    secure::cert(&cluster.certs_dir(), &renew).await.expect(0, &[]);
    eventually("the node receives writes again", WAIT_TIMEOUT, async || {
        let received = last_log(&cluster, revoked).await;
        (received > revoked_at).then_some(()).ok_or(format!("its last entry is {received}"))
    })
    .await;
    cluster.finish().await;
}
