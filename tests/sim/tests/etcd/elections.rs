//! A campaign that has timed out does not undo what its client has done since.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use flotilla_etcd_messages::election::{
    CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::{LeaseGrantRequest, LeaseGrantResponse};
use flotilla_sim::etcd::target;
use flotilla_sim::failover::{NodeFault, end_faults};
use flotilla_sim::plan::SimPlan;
use flotilla_workload::EtcdConnection;
use tokio::time::sleep;
use tonic::Status;

use crate::scripted::{self, SECOND, converge};

const LEASE: i64 = 7;

async fn campaign(etcd: &mut EtcdConnection, value: &'static str) -> Result<CampaignResponse, Status> {
    let request = CampaignRequest { name: "primary".into(), lease: LEASE, value: value.into() };
    etcd.call("/v3electionpb.Election/Campaign", request).await
}

async fn leader(etcd: &mut EtcdConnection) -> KeyValue {
    let response = etcd.call("/v3electionpb.Election/Leader", LeaderRequest { name: "primary".into() });
    response.await.map(|it: LeaderResponse| it.kv).unwrap().unwrap()
}

#[test]
fn only_a_campaign_whose_client_still_waits_replaces_the_value() {
    let plan = SimPlan { etcd: true, ..scripted::plan(4, 1, vec![(1, vec![1, 2, 3])]) };
    scripted::with_cluster(plan, async |world, client| {
        converge(&world, &client).await;
        let mut etcd = EtcdConnection::new(target(&[&world], 1).etcd, "default");
        etcd.change_node(3);
        let grant = LeaseGrantRequest { ttl: 600, id: LEASE };
        let _: LeaseGrantResponse = etcd.call("/etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();

        NodeFault::CutOff.inject(&world, 4);
        campaign(&mut etcd, "starting").await.unwrap_err();
        let key = campaign(&mut etcd, "starting").await.unwrap().leader;
        let proclaim = ProclaimRequest { leader: key.clone(), value: "ready".into() };
        let _: ProclaimResponse = etcd.call("/v3electionpb.Election/Proclaim", proclaim).await.unwrap();
        let proclaimed = leader(&mut etcd).await;
        end_faults(&world, 4).await;
        sleep(15 * SECOND).await;
        assert_eq!(leader(&mut etcd).await, proclaimed);

        for (value, revisions) in [("stopping", 1), ("stopping", 2), ("", 3)] {
            let response = campaign(&mut etcd, value).await.unwrap();
            let revision = proclaimed.mod_revision + revisions;
            assert_eq!((&response.leader, response.header.unwrap().revision), (&key, revision));
            let current = leader(&mut etcd).await;
            assert_eq!((&current.value[..], current.mod_revision), (value.as_bytes(), revision));
        }
    });
}
