//! The Election service. The leader is the key at the front of a queue of [`crate::lock`].

use std::convert::Infallible;

use bytes::Bytes;
use flotilla_etcd_messages::election::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_gateway::Error;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tonic::Status;

use crate::error;
use crate::lock::{Place, front_of};
use crate::server::EtcdServer;
use crate::tenant::Tenant;

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

/// Returns the key and the lease of `leader`.
fn place_of(leader: Option<LeaderKey>) -> Result<(Place, i64), Status> {
    let leader = leader.ok_or_else(|| Status::unknown(r#""leader" field must be provided"#))?;
    Ok((Place { key: leader.key, create_revision: leader.rev }, leader.lease))
}

impl EtcdServer {
    pub(crate) async fn campaign(
        &self,
        tenant: &Tenant,
        request: CampaignRequest,
    ) -> Result<CampaignResponse, Status> {
        let CampaignRequest { name, lease, value } = request;
        let front = self.queue(tenant, name.clone(), lease, Some(value)).await?.ok_or_else(not_leader)?;
        let leader =
            LeaderKey { name, key: front.place.key, rev: front.place.create_revision, lease: front.lease };
        Ok(CampaignResponse { header: front.joined, leader: Some(leader) })
    }

    pub(crate) async fn proclaim(
        &self,
        tenant: &Tenant,
        request: ProclaimRequest,
    ) -> Result<ProclaimResponse, Status> {
        let (place, lease) = place_of(request.leader)?;
        let lease = self.lease_or_default(tenant, lease).await?;
        let txn = self.txn(tenant, place.if_held([place.put(request.value, lease)])).await?;
        if txn.succeeded { Ok(ProclaimResponse { header: txn.header }) } else { Err(not_leader()) }
    }

    pub(crate) async fn resign(
        &self,
        tenant: &Tenant,
        request: ResignRequest,
    ) -> Result<ResignResponse, Status> {
        let (place, _) = place_of(request.leader)?;
        Ok(ResignResponse { header: self.txn(tenant, place.leave()).await?.header })
    }

    pub(crate) async fn leader(
        &self,
        tenant: &Tenant,
        request: LeaderRequest,
    ) -> Result<LeaderResponse, Status> {
        let mut range = self.range(tenant, front_of(&request.name)).await?;
        let kv = range.kvs.pop().ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(LeaderResponse { header: range.header, kv: Some(kv) })
    }

    /// Returns the current leader's value and each later one. A leader that has resigned before the previous
    /// response was sent may be left out.
    pub(crate) fn observe(
        &self,
        mut tenant: Tenant,
        request: LeaderRequest,
    ) -> BoxStream<'static, Result<LeaderResponse, Status>> {
        let (sender, mut leaders) = mpsc::channel(1);
        let server = self.clone();
        tenant.call.deadline = None;
        // The stream is not polled while its client does not read, so it must not run the reads itself.
        let task = self.gateway().env().spawner.run(async move {
            let Err(status) = server.send_leaders(&tenant, &request.name, &sender).await;
            status
        });
        let end = async { Err(task.await.unwrap_or_else(|| error::of_gateway(Error::shutting_down()))) };
        stream::poll_fn(move |cx| leaders.poll_recv(cx)).map(Ok).chain(stream::once(end)).boxed()
    }

    async fn send_leaders(
        &self,
        tenant: &Tenant,
        name: &[u8],
        sender: &mpsc::Sender<LeaderResponse>,
    ) -> Result<Infallible, Status> {
        let queue = front_of(name);
        loop {
            let mut range = Box::pin(self.range(tenant, queue.clone())).await?;
            let mut header = range.header.unwrap_or_default();
            let mut leader = range.kvs.pop();
            if leader.is_none() {
                // The queue is empty, so its next event is the put of a leader.
                let mut events =
                    self.events_after(tenant, header, queue.key.clone(), queue.range_end.clone());
                let Some((put_header, put)) = events.try_next().await? else { continue };
                (header, leader) = (put_header, put.kv);
            }
            let key = leader.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
            let mut events = self.events_after(tenant, header, key, Bytes::new());
            loop {
                // The task ends with the stream, so the receiver is still there.
                let _ = sender.send(LeaderResponse { header: Some(header), kv: leader }).await;
                match events.try_next().await? {
                    Some((put_header, put)) if put.r#type() == EventType::Put => {
                        (header, leader) = (put_header, put.kv);
                    }
                    _ => break,
                }
            }
        }
    }
}
