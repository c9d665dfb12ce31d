//! Access control fails closed.

use std::sync::Arc;

use flotilla_env::tls::{Certificate, Subject};
use flotilla_node_data::controller::topology::Topology;
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, CommandRequest, Get, Op};
use flotilla_raft_store::{Disk, RocksDisk, RocksOptions};
use flotilla_server::auth::{Access, Enforcement, Login};

use super::cluster::TestCluster;

#[tokio::test(flavor = "multi_thread")]
async fn router_without_a_caller_denies_commands() {
    let cluster = TestCluster::start(1, 4).await;
    let op = Some(Op { kind: Some(Kind::Get(Get { key: "key".into(), any_type: false })) });
    let request = CommandRequest { gid: cluster.owner(b"key").get(), op, ..CommandRequest::default() };
    assert_eq!(cluster.nodes[0].commands.command(request).await.code(), Code::PermissionDenied);
    cluster.stop().await;
}

#[test]
fn revoked_root_certificate_stays_refused_after_the_rules_are_lost() {
    let dir = tempfile::tempdir().unwrap();
    let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
    let restart = || {
        let topology = Topology::open(disk.clone(), dir.path()).unwrap();
        let access = Access::new(Enforcement::On);
        topology.enforce_with(access.clone());
        (topology, access)
    };
    let admits_root = |access: &Access, serial: &str| {
        let subject = Subject::User("root".to_owned());
        let certificate = Certificate { subject, serial: serial.to_owned(), not_after_ms: u64::MAX };
        access.authenticate(Login::Certificate(&certificate), None).is_ok()
    };
    let rules =
        |revision| AccessRules { revision, revoked_serials: vec!["bad".into()], ..Default::default() };

    let (topology, access) = restart();
    assert!(admits_root(&access, "1"), "root must be able to initialise a new node");
    topology.set_first_access(rules(1));
    std::fs::write(dir.path().join("access"), "corrupt").unwrap();
    let (topology, access) = restart();
    assert!(!admits_root(&access, "bad"), "after corruption");
    topology.set_first_access(rules(1));
    assert!(admits_root(&access, "1") && !admits_root(&access, "bad"));

    // A directory in place of the temporary file makes the next write fail.
    std::fs::create_dir(dir.path().join("access.new")).unwrap();
    topology.update_access(Arc::new(rules(2)));
    let (topology, access) = restart();
    assert!(topology.current().access.is_none() && !admits_root(&access, "bad"), "after a failed write");
}
