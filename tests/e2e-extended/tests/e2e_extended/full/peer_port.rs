//! The client address and the peer address of a node: who uses which, and what a mix-up reports.

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{AdminRequest, Cluster, NodeProcess, binary, eventually, new_groups};
use flotilla_e2e::proxy::LinkFaults;
use flotilla_e2e::raw_requests;
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_proto::ctrl_v1::Join;
use flotilla_proto::kv_v1::{Code, CommandRequest, CommandStreamRequest, Reply, ScanRequest, TaggedCommand};

use crate::full::identity::{expect_exit, twin};

/// Returns the replies of `node` to a read of group 1 by each RPC that clients route with hints.
async fn read_replies(cluster: &Cluster, node: u64) -> Vec<Option<Reply>> {
    let mut kv = cluster.kv_client(node);
    let get = CommandRequest { gid: 1, ..raw_requests::get("key") };
    let single = kv.command(get.clone()).await.expect("a response").into_inner().reply;
    let message = CommandStreamRequest { commands: vec![TaggedCommand { tag: 1, command: Some(get) }] };
    let mut stream =
        kv.command_stream(futures::stream::iter([message])).await.expect("a stream").into_inner();
    let streamed = stream.message().await.expect("a response").expect("a message").replies.remove(0).reply;
    let scan =
        kv.scan(ScanRequest { gid: 1, shards: vec![0], ..ScanRequest::default() }).await.expect("a response");
    vec![single, streamed, scan.into_inner().refusal]
}

#[tokio::test(flavor = "multi_thread")]
async fn hints_name_client_addresses_and_raft_members_have_peer_addresses() {
    let (cluster, _) =
        Cluster::builder().nodes(2).controllers(2).shards(1).start_with_groups(&[(1, &[1, 2])]).await;
    let address = |node: u64| cluster.node(node).spec().advertise.clone();
    eventually("the followers name the leaders' client addresses", WAIT_TIMEOUT, async || {
        let leader = cluster.wait_leader(1).await;
        let replies = read_replies(&cluster, 3 - leader).await;
        let names_leader = |reply: &Reply| {
            reply.code() == Code::WrongLeader
                && reply.hint.as_ref().is_some_and(|it| it.address == address(leader))
        };
        if !replies.iter().all(|reply| reply.as_ref().is_some_and(names_leader)) {
            return Err(format!("node {leader} leads group 1: {replies:?}"));
        }
        let leader = cluster.wait_leader(0).await;
        let status = cluster.ctrl_status(3 - leader).await.map_err(|status| status.to_string())?;
        let hint = status.leader.unwrap_or_default();
        let lists_all =
            hint.controllers.len() == 2 && [1, 2].iter().all(|it| hint.controllers.contains(&address(*it)));
        (hint.address == address(leader) && lists_all).then_some(()).ok_or(format!("{hint:?}"))
    })
    .await;
    let view = cluster.view().await;
    let members: Vec<_> =
        view.nodes.values().flat_map(|node| &node.replicas).flat_map(|it| &it.members).collect();
    assert!(
        !members.is_empty() && members.iter().all(|it| it.address == cluster.peer_address(it.node)),
        "{members:?}"
    );
    cluster.flotilla(&["ctl", "nodes"]).await.expect(0, &[&address(2), &cluster.peer_address(2)]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_address_in_controllers_and_peer_address_in_endpoints_are_named() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(1).start().await;
    let address = cluster.node(1).spec().advertise.clone();
    let peer_address = cluster.peer_address(1);

    // A client checks a single endpoint and a list in different ways.
    let explanation =
        [&format!("{peer_address} is the peer address of node 1"), address.as_str(), "--endpoints"];
    let commands: [&[&str]; 5] =
        [&["get", "key"], &["status"], &["ctl", "nodes"], &["init"], &["migration", "status"]];
    for endpoints in [peer_address.clone(), format!("{peer_address},127.0.0.1:1")] {
        for command in commands {
            // On a slow host, a command may time out on the endpoint before it has answered.
            let run = eventually("the command is refused", WAIT_TIMEOUT, async || {
                let run = binary::run(&[&["--endpoints", &endpoints], command].concat()).await;
                if run.exit_code == 2 { Ok(run) } else { Err(format!("{run:?}")) }
            });
            run.await.expect(2, &explanation);
        }
    }

    // A new node can never join with such a list, so it exits.
    let explanation = format!("{address} is the client address of node 1");
    let new =
        twin(&cluster, 2, "new", |spec| (spec.node, spec.controllers) = (3, vec![(1, address.clone())]));
    new.start();
    let peer_port = peer_address.rsplit(':').next().expect("a port");
    expect_exit(&new, &[&explanation, "--controllers", peer_port]).await;

    // A member finds the controller through its registry, so it only warns.
    cluster.stop(&[2]).await;
    let mut spec = cluster.node(2).spec().clone();
    spec.controllers = vec![(1, address)];
    let member = NodeProcess::new(spec, cluster.dir());
    let registrations = member.log_text().matches("node registered").count();
    member.start();
    eventually("node 2 warns, and registers", WAIT_TIMEOUT, async || {
        let log = member.log_text();
        let has_registered = log.matches("node registered").count() > registrations;
        (log.contains(&explanation) && has_registered).then_some(()).ok_or(log)
    })
    .await;
}

/// The proxies stand for a firewall between the nodes' hosts and their client ports.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_replicate_and_move_shards_while_no_client_address_is_reachable() {
    let cluster = Cluster::builder().shards(2).link_faults(LinkFaults::default()).start().await;
    let client = cluster.client().await;
    let rows = make_rows("row-", 20, 10);
    cluster.join(&client, &[(1, &[1, 2])]).await;
    put_all(&client, &rows).await;
    for node in cluster.nodes() {
        cluster.proxy(node).set_target("127.0.0.1:1");
        cluster.proxy(node).cut_all();
    }
    let groups = new_groups(&[(2, &[2, 3])]);
    cluster.admin_request(AdminRequest::Join(Join { groups })).await;
    eventually("group 2 reports that it has pulled its shard", WAIT_TIMEOUT, async || {
        let registry = cluster.query_stale(1, None).await.map_err(|status| status.to_string())?.registry;
        let group = registry.unwrap_or_default().group(2).cloned();
        group.as_ref().filter(|group| group.settled >= 2).map(drop).ok_or(format!("{group:?}"))
    })
    .await;
    for node in cluster.nodes() {
        cluster.proxy(node).set_target(&cluster.node(node).spec().listen);
    }
    assert_get_all(&client, &rows).await;
    cluster.finish().await;
}
