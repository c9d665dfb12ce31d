//! A lease that its holder keeps renewing survives outages that are longer than its TTL.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::time::Duration;

use flotilla_client::{GroupId, ShardId};
use flotilla_cloud_migration::CutoverState;
use flotilla_etcd_messages::rpc::{
    LeaseGrantRequest, LeaseGrantResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use flotilla_proto::restore_v1::RunRequest;
use flotilla_sim::etcd::target;
use flotilla_sim::host::Crash;
use flotilla_sim::migration_workload::url;
use flotilla_sim::plan::SimPlan;
use flotilla_sim::world::World;
use flotilla_workload::EtcdConnection;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::continuous::scripted::{Cluster, PREFIX, cut_over, cut_over_until, restore};
use crate::scripted::{self, SECOND, converge, freeze, leader, new_world, start_continuous_backup};

const LEASE: i64 = 7;
const TTL_SECONDS: u32 = 3;
const OUTAGE: Duration = Duration::from_secs(3 * TTL_SECONDS as u64);

/// A key with a lease in the keyspace `default`, and the task that renews it through any node.
struct Holder {
    etcd: EtcdConnection,
    renewals: AbortOnDropHandle<()>,
}

impl Holder {
    async fn start(clusters: &[&World]) -> Self {
        let connect = |number| EtcdConnection::new(target(clusters, number).etcd, "default");
        let mut etcd = connect(1);
        let grant = LeaseGrantRequest { ttl: TTL_SECONDS.into(), id: LEASE };
        let _: LeaseGrantResponse = etcd.call("/etcdserverpb.Lease/LeaseGrant", grant).await.unwrap();
        let put = PutRequest { key: "primary".into(), lease: LEASE, ..PutRequest::default() };
        let _: PutResponse = etcd.call("/etcdserverpb.KV/Put", put).await.unwrap();
        let mut renewer = connect(2);
        let renewals = tokio::spawn(async move {
            loop {
                let is_renewed = renewer.keep_alive(LEASE).await.is_some();
                sleep(if is_renewed { SECOND } else { SECOND / 10 }).await;
            }
        });
        Self { etcd, renewals: AbortOnDropHandle::new(renewals) }
    }

    /// Returns whether the key exists, and the keyspace's revision.
    async fn read(&mut self) -> (bool, i64) {
        let range = RangeRequest { key: "primary".into(), ..RangeRequest::default() };
        for _ in 0..20 {
            if let Ok(RangeResponse { count, header, .. }) =
                self.etcd.call("/etcdserverpb.KV/Range", range.clone()).await
            {
                return (count == 1, header.unwrap().revision);
            }
        }
        panic!("no node serves the keyspace");
    }

    async fn assert_survives(&mut self, event: &str) {
        sleep(OUTAGE).await;
        assert_eq!(self.read().await, (true, 2), "after {event}");
    }

    async fn assert_ends_without_renewals(mut self) {
        self.renewals.abort();
        sleep(OUTAGE).await;
        assert_eq!(self.read().await, (false, 3));
    }
}

fn plan(shards: u32, groups: u64) -> SimPlan {
    SimPlan {
        etcd: true,
        ..scripted::plan(3, shards, (1..=groups).map(|gid| (gid, vec![1, 2, 3])).collect())
    }
}

#[test]
fn renewed_lease_survives_a_freeze_a_lost_leader_a_lost_quorum_and_a_move() {
    scripted::with_cluster(plan(1, 2), async |world, client| {
        converge(&world, &client).await;
        let owner = client.admin().query(None).await.unwrap().config.unwrap().shards[0];
        let mut holder = Box::pin(Holder::start(&[&world])).await;

        freeze(&world, owner, OUTAGE).await;
        sleep(OUTAGE).await;
        holder.assert_survives("a freeze").await;

        let killed = leader(&world, owner);
        world.crash(killed, Crash::PowerCut);
        holder.assert_survives("the loss of the leader").await;

        world.crash(killed % 3 + 1, Crash::Kill);
        sleep(OUTAGE).await;
        world.start_all();
        holder.assert_survives("the loss of the quorum").await;

        client.admin().move_shard(ShardId(0), GroupId(3 - owner)).await.unwrap();
        converge(&world, &client).await;
        holder.assert_survives("a move").await;
        holder.assert_ends_without_renewals().await;
    });
}

#[tokio::test(start_paused = true)]
async fn renewed_lease_and_the_revision_survive_a_slow_cutover() {
    let source = Box::pin(Cluster::start(new_world(plan(2, 1)))).await;
    let standby = Box::pin(source.start_second(SimPlan { seed: 2, ..plan(3, 1) })).await;
    let mut holder = Box::pin(Holder::start(&[&source.world, &standby.world])).await;
    start_continuous_backup(&source.world, PREFIX, 3_600_000, 1000).await;
    restore(&standby, RunRequest { url: url(PREFIX), follow: true, ..RunRequest::default() }).await.unwrap();

    cut_over_until(&source, &standby, CutoverState::Committed).await;
    sleep(OUTAGE).await;
    cut_over(&source, &standby).await.unwrap();
    holder.assert_survives("a cutover").await;
    source.world.kill_all();
    holder.assert_ends_without_renewals().await;
}
