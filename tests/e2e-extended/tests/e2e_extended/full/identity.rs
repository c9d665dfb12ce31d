//! `flotilla init`, duplicate node ids and addresses, replaced disks, and `ctl remove-node`.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use flotilla_client::{Client, ClientOptions, Environment, ErrorKind};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, NodeProcess, NodeSpec, binary, eventually, ports, secure};
use flotilla_e2e::rows::{assert_get_all, make_rows, put_all};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::bootstrap_v1::bootstrap_service_client::BootstrapServiceClient;
use flotilla_proto::bootstrap_v1::{AcceptPlanRequest, Plan};
use flotilla_types::Wire;

/// Returns a process like `node` of the cluster, with ports and a directory of its own. It is not started.
pub fn twin(cluster: &Cluster, node: u64, name: &str, change: impl FnOnce(&mut NodeSpec)) -> NodeProcess {
    let [listen, peer_listen] = [(); 2].map(|()| format!("127.0.0.1:{}", ports::allocate()));
    let advertise = listen.clone();
    let peer_advertise = peer_listen.clone();
    let original = cluster.node(node).spec().clone();
    let mut spec = NodeSpec { listen, advertise, peer_listen, peer_advertise, http: None, ..original };
    change(&mut spec);
    NodeProcess::new(spec, &cluster.dir().join(name))
}

/// Waits until the process has exited with code 1, and checks that it gave `cause` as the reason.
pub async fn expect_exit(process: &NodeProcess, cause: &[&str]) {
    let exited = async || process.exit_status().ok_or_else(|| process.log_tail());
    let status = eventually("the node exits", WAIT_TIMEOUT, exited).await;
    let log = process.log_text();
    let error = log.lines().rfind(|line| line.starts_with("error:")).unwrap_or_default();
    assert!(status.code() == Some(1) && cause.iter().all(|part| error.contains(part)), "{status}: {log}");
}

/// Returns the names of the replicas in the process's data directory.
fn replicas_on_disk(process: &NodeProcess) -> BTreeSet<String> {
    let entries = fs::read_dir(process.data_dir().join("data")).expect("the directory exists");
    entries.map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned()).collect()
}

/// Waits until the nodes have opened their replicas of group `gid`, and the controller knows that it has
/// started.
async fn wait_for_replicas(cluster: &Cluster, client: &Client, gid: u64, count: usize) {
    eventually("the group has started", WAIT_TIMEOUT, async || {
        let is_initialised = cluster.registry(client).await.group(gid).is_some_and(|group| group.initialised);
        let view = cluster.view().await;
        (is_initialised && view.replicas(gid).count() == count).then_some(()).ok_or_else(|| view.describe())
    })
    .await;
}

fn copy_dir(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").arg(from).arg(to).status().expect("cp runs").success());
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_wait_for_init_which_needs_all_controllers_and_works_once() {
    let cluster = Cluster::builder().http().start_uninitialised().await;
    cluster.wait_for_status(1, "node 3").await;
    cluster.node(1).wait_for_log(&["waiting: the node is not initialised"]).await;
    let (code, page) = cluster.http(1, "GET /readyz", "").await;
    assert!(code == 503 && page.contains("run flotilla init"), "{code}: {page}");
    cluster.flotilla(&["status"]).await.expect(1, &["is waiting: the node is not initialised"]);
    cluster.flotilla_with_timeout("3s", &["get", "key"]).await.expect(3, &["run flotilla init"]);

    cluster.kill9(&[3]);
    cluster.flotilla_with_timeout("3s", &["init"]).await.expect(3, &["node 3", "does not answer"]);
    cluster.restart(&[3]);
    cluster.flotilla(&["init", "--cluster", &"f".repeat(32)]).await.expect(1, &["wrong cluster"]);
    cluster.flotilla(&["init", "--shards", "0"]).await.expect(2, &["--shards"]);
    cluster
        .flotilla(&["init", "--shards", "4", "--groups-per-node=0"])
        .await
        .expect(0, &["4 shards", "nodes 1,2,3"]);
    // `--if-needed` finishes a command that was interrupted before its groups joined, and then does nothing.
    let repeated = ["init", "--if-needed", "--shards", "9", "--join"];
    let bad_group = cluster.flotilla(&[&repeated[..], &["0=1,2,3"]].concat()).await;
    bad_group.expect(2, &["reserved for the controller", "repeat the command"]);
    cluster
        .flotilla(&[&repeated[..], &["1=1,2,3"]].concat())
        .await
        .expect(0, &["4 shards", "created group 1"]);
    cluster.flotilla(&["put", "key", "kept"]).await.expect(0, &[]);
    cluster.flotilla(&[&repeated[..], &["2=1,2,3"]].concat()).await.expect(0, &["nothing was changed"]);
    cluster.flotilla(&["init", "--shards", "4"]).await.expect(1, &["already initialised"]);
    cluster.flotilla(&["get", "key"]).await.expect(0, &["kept"]);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_init_is_finished_by_running_it_again() {
    let cluster = Cluster::builder().start_uninitialised().await;
    // Node 2 cannot create its file, so init stops after node 1 has accepted the plan.
    let obstacle = cluster.node(2).data_dir().join("bootstrap.new");
    cluster.wait_for_status(1, &format!("node 2 ({}) is waiting", cluster.node(2).spec().listen)).await;
    fs::create_dir(&obstacle).expect("the directory can be created");
    let file = cluster.node(1).data_dir().join("bootstrap");
    eventually("init fails at node 2", WAIT_TIMEOUT, async || {
        let init = cluster.flotilla_with_timeout("1s", &["init", "--shards", "4"]).await;
        let has_failed = init.exit_code == 3 && init.stderr.contains("node 2") && file.exists();
        has_failed.then_some(()).ok_or(format!("{init:?}"))
    })
    .await;
    fs::remove_dir(&obstacle).expect("the directory can be removed");

    // The plan is bound to the disks that it names.
    let stored = fs::read(&file).expect("node 1 stored the plan").split_off(4);
    let plan = Plan::decode_from(stored.into()).expect("a plan follows the checksum");
    let other_disk = twin(&cluster, 3, "other disk", |_| {});
    other_disk.start();
    eventually("another disk refuses the plan", WAIT_TIMEOUT, async || {
        let service = cluster.env().network.connect(&other_disk.spec().peer_listen, ConnectionClass::Client);
        let mut node = BootstrapServiceClient::new(service.expect("a valid address"));
        let status = node.accept_plan(AcceptPlanRequest { plan: Some(plan.clone()) }).await.unwrap_err();
        status.message().contains("not for this node").then_some(()).ok_or(status.to_string())
    })
    .await;
    other_disk.kill9();

    cluster.kill9(&[1]);
    cluster.restart(&[1]);
    cluster
        .flotilla(&["init", "--shards", "5"])
        .await
        .expect(1, &["finish it with flotilla init --shards 4"]);
    cluster.flotilla(&["init", "--shards", "4", "--groups-per-node=0"]).await.expect(0, &["initialised"]);
    assert_eq!(cluster.registry(&cluster.client().await).await.shards, 4);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_an_earlier_bootstrap_exits_and_keeps_its_data() {
    let cluster = Cluster::builder().shards(2).start().await;
    let old_client = cluster.client().await;
    cluster.join(&old_client, &[(1, &[1, 2, 3])]).await;
    wait_for_replicas(&cluster, &old_client, 1, 3).await;
    old_client.put("old", "x").await.unwrap();
    cluster.kill9(&[1, 2, 3]);
    let replicas = replicas_on_disk(cluster.node(3));

    // Nodes 1 and 2 get empty disks and a list without node 3, under the same cluster id.
    let wiped = [1, 2].map(|node| {
        let mut spec = cluster.node(node).spec().clone();
        spec.controllers.truncate(2);
        NodeProcess::new(spec, &cluster.dir().join("second"))
    });
    wiped.iter().for_each(NodeProcess::start);
    cluster.flotilla(&["init", "--shards", "2", "--groups-per-node=0"]).await.expect(0, &["nodes 1,2"]);
    cluster.flotilla(&["ctl", "join", "1=1,2", "--wait"]).await.expect(0, &[]);
    cluster.restart(&[3]);
    expect_exit(cluster.node(3), &["another flotilla init", "data is left in place"]).await;
    assert_eq!((replicas.len(), replicas_on_disk(cluster.node(3))), (2, replicas));

    // A client of the first cluster does not write to the second one either.
    let misdirected_write =
        old_client.with_timeout(std::time::Duration::from_secs(2)).put("misdirected", "x").await;
    assert!(misdirected_write.is_err(), "{misdirected_write:?}");
    let endpoints = wiped.each_ref().map(|process| process.spec().listen.clone());
    let options = ClientOptions::new(endpoints.clone()).timeout(WAIT_TIMEOUT);
    let new_client = Client::connect_with(options, &Environment::real()).await.unwrap();
    assert_eq!(
        (new_client.get("old").await.unwrap(), new_client.get("misdirected").await.unwrap()),
        (None, None)
    );
    binary::run(&["--endpoints", &endpoints.join(","), "--timeout", "60s", "check"]).await.expect(0, &[]);
    assert!(wiped.iter().all(NodeProcess::is_running));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_that_was_initialised_alone_does_not_stop_the_cluster() {
    let (cluster, client) = Cluster::builder().shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    cluster.kill9(&[1]);
    let spec = cluster.node(1).spec().clone();
    let parent = cluster.dir().join("second");
    let alone = NodeSpec { controllers: spec.controllers[..1].to_vec(), ..spec.clone() };
    let alone = NodeProcess::new(alone, &parent);
    alone.start();
    // It is refused as long as one of the endpoints belongs to the cluster.
    cluster.flotilla(&["init"]).await.expect(1, &["already initialised"]);
    binary::run(&["--endpoints", &spec.listen, "--timeout", "60s", "init", "--groups-per-node=0"])
        .await
        .expect(0, &["nodes 1\n"]);

    // Node 2 tries to register at node 1 first.
    cluster.stop(&[2]).await;
    cluster.restart(&[2]);
    cluster.node(2).wait_for_log(&["created by another flotilla init, so it is ignored"]).await;
    cluster.wait_for_status(1, "another flotilla init").await;
    client.put("key", "value").await.unwrap();

    // With its usual list, the foreign node finds that it is the odd one.
    alone.kill9();
    let usual = NodeProcess::new(spec, &parent);
    usual.start();
    expect_exit(&usual, &["another flotilla init"]).await;
    // Deleting the bootstrap id does not let its replica into the cluster.
    fs::remove_file(usual.data_dir().join("bootstrap")).expect("the file exists");
    usual.restart();
    expect_exit(&usual, &["bootstrap is missing or corrupt"]).await;
    assert_eq!(replicas_on_disk(&usual).len(), 1);
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_id_copied_directory_and_duplicate_address_are_refused() {
    let (cluster, client) = Cluster::builder().shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    wait_for_replicas(&cluster, &client, 1, 3).await;
    let rows = make_rows("row-", 20, 10);
    put_all(&client, &rows).await;
    let before = cluster.registry(&client).await;
    let replicas = replicas_on_disk(cluster.node(3));
    let address = cluster.node(3).spec().advertise.clone();

    let same_id = twin(&cluster, 3, "same id", |_| {});
    same_id.start();
    expect_exit(&same_id, &["node 3 is already running at", &address, "--node"]).await;

    let same_address =
        twin(&cluster, 3, "same address", |spec| (spec.node, spec.advertise) = (4, address.clone()));
    same_address.start();
    expect_exit(&same_address, &["node 3 is already running at", &address, "--advertise"]).await;

    let copy = twin(&cluster, 3, "copy", |_| {});
    cluster.stop(&[3]).await;
    copy_dir(&cluster.node(3).data_dir(), &copy.data_dir());
    cluster.restart(&[3]);
    cluster.wait_for_status(0, "healthy").await;
    copy.start();
    expect_exit(&copy, &["node 3 is already running at", &address, "is a copy"]).await;

    let after = cluster.registry(&client).await;
    assert_eq!((&after.nodes, &after.removed_disks), (&before.nodes, &Vec::new()));
    assert_eq!(replicas_on_disk(cluster.node(3)), replicas);
    assert_get_all(&client, &rows).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_directory_does_not_replace_the_only_replica_of_a_group() {
    let (cluster, client) =
        Cluster::builder().nodes(2).controllers(1).shards(2).http().start_with_groups(&[(1, &[2])]).await;
    client.put("key", "kept").await.unwrap();

    // The node starts while its disk is not mounted.
    let mounted = cluster.node(2).data_dir();
    let unmounted = cluster.dir().join("unmounted");
    cluster.stop(&[2]).await;
    fs::rename(&mounted, &unmounted).expect("the directory can be moved");
    cluster.restart(&[2]);
    cluster.wait_for_status(1, "without which group 1 has no quorum").await;
    let (code, page) = cluster.http(2, "GET /readyz", "").await;
    assert!(code == 503 && page.contains("that the disk is mounted"), "{code}: {page}");

    cluster.stop(&[2]).await;
    cluster.node(2).wipe();
    fs::rename(&unmounted, &mounted).expect("the directory can be moved");
    cluster.restart(&[2]);
    assert_eq!(client.get("key").await.unwrap().expect("the key exists").value, "kept");
    cluster.wait_for_status(0, "healthy").await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_that_resumes_exits_and_keeps_its_data() {
    let (cluster, client) = Cluster::builder().shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    wait_for_replicas(&cluster, &client, 1, 3).await;
    let replicas = replicas_on_disk(cluster.node(3));

    cluster.node(3).pause();
    let successor = twin(&cluster, 3, "successor", |_| {});
    successor.start();
    eventually("the successor has taken over every replica", WAIT_TIMEOUT, async || {
        let registry = cluster.registry(&client).await;
        let is_done =
            registry.removed_disks.len() == 1 && registry.groups.iter().all(|it| it.change.is_none());
        is_done.then_some(()).ok_or(format!("{registry:?}"))
    })
    .await;
    cluster.node(3).resume();
    expect_exit(cluster.node(3), &["node 3 was replaced", "data is left in place"]).await;
    assert_eq!((replicas.len(), replicas_on_disk(cluster.node(3))), (2, replicas));
    assert!(successor.is_running());
    client.put("key", "value").await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn remove_node_forgets_and_decommissions_a_dead_or_drained_node() {
    let (cluster, client) =
        Cluster::builder().nodes(5).controllers(1).shards(2).start_with_groups(&[(1, &[1, 2, 3])]).await;
    wait_for_replicas(&cluster, &client, 1, 3).await;
    cluster.flotilla(&["ctl", "remove-node", "9"]).await.expect(1, &["9 never registered"]);

    // A running node has to be drained first. It then exits.
    let refusal = client.admin().remove_node(5).await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::Admin(flotilla_client::AdminCode::Refused));
    assert!(refusal.to_string().contains("flotilla ctl drain 5 --wait"), "{refusal}");
    cluster.flotilla(&["ctl", "drain", "5", "--wait"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "remove-node", "5"]).await.expect(0, &["node 5 was removed"]);
    expect_exit(cluster.node(5), &["node 5 was removed from the cluster"]).await;

    // A dead node's replicas have to move first.
    cluster.kill9(&[3]);
    let replicas = replicas_on_disk(cluster.node(3));
    eventually("node 3 counts as dead", WAIT_TIMEOUT, async || {
        let refusal = client.admin().remove_node(3).await.unwrap_err().to_string();
        refusal.contains("group 1 still has a replica on node 3").then_some(()).ok_or(refusal)
    })
    .await;
    cluster.flotilla(&["ctl", "drain", "3", "--wait"]).await.expect(0, &[]);
    for _ in 0..2 {
        cluster.flotilla(&["ctl", "remove-node", "3"]).await.expect(0, &["node 3 was removed"]);
    }
    let nodes: Vec<u64> = cluster.registry(&client).await.nodes.iter().map(|record| record.node).collect();
    assert_eq!(nodes, [1, 2, 4]);
    cluster.wait_for_status(0, "healthy").await;

    cluster.restart(&[3]);
    expect_exit(cluster.node(3), &["node 3 was removed from the cluster", "data is left in place"]).await;
    assert_eq!((replicas.len(), replicas_on_disk(cluster.node(3))), (1, replicas));
    cluster.node(3).wipe();
    cluster.restart(&[3]);
    eventually("the id is used again with an empty disk", WAIT_TIMEOUT, async || {
        let registry = cluster.registry(&client).await;
        registry.node(3).filter(|record| !record.drained).map(drop).ok_or(format!("{registry:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_node_at_the_addresses_of_a_dead_one_is_reachable_over_tls() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(1).secure().http().start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    let wait_until_registered = async |node: u64| {
        eventually("the node registers", WAIT_TIMEOUT, async || {
            cluster.registry(&client).await.node(node).map(drop).ok_or(format!("no node {node}"))
        })
        .await;
    };
    wait_until_registered(2).await;
    cluster.kill9(&[2]);
    secure::cert(&cluster.certs_dir(), &["create-node", "3", "--hosts", "127.0.0.1"]).await.expect(0, &[]);
    let successor = NodeProcess::new(NodeSpec { node: 3, ..cluster.node(2).spec().clone() }, cluster.dir());
    successor.start();
    wait_until_registered(3).await;
    cluster.join_no_wait(&client, &[(1, &[3])]).await;

    cluster.flotilla(&["--relay", "never", "put", "key", "stored"]).await.expect(0, &[]);
    // The second gateway is the successor's own.
    for node in [1, 2] {
        cluster.wait_for_page(node, "GET /v1/kv/key", 200, "").await;
    }
}
