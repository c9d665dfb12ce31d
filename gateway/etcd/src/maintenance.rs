//! The Maintenance and Cluster services. The members are the nodes that serve the etcd API.

use flotilla_etcd_messages::rpc::alarm_request::AlarmAction;
use flotilla_etcd_messages::rpc::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, Member,
    MemberListRequest, MemberListResponse, StatusRequest, StatusResponse,
};
use flotilla_proto::kv_v1::Consistency;
use flotilla_types::shard_of_key;
use tonic::{Code, Status};

use crate::error;
use crate::server::{EtcdServer, RAFT_TERM};
use crate::tenant::Tenant;

/// The version of etcd that clients see. Below 3.5.13, Kubernetes serves no consistent list from its cache.
pub(crate) const VERSION: &str = "3.5.30";

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

impl EtcdServer {
    pub(crate) async fn status(&self, tenant: &Tenant, _: StatusRequest) -> Result<StatusResponse, Status> {
        let keyspace = self.describe(tenant, Consistency::Linearizable).await?;
        let header = self.header(&keyspace);
        let alarm = keyspace.is_full().then(|| format!("memberID:{} alarm:NOSPACE ", header.member_id));
        // Unlike the index of its group's log, the revision never falls when the shard moves.
        let index = keyspace.revision.unsigned_abs();
        Ok(StatusResponse {
            header: Some(header),
            version: VERSION.to_owned(),
            db_size: signed(keyspace.bytes),
            leader: self.leading_member(tenant).unwrap_or(header.member_id),
            raft_index: index,
            raft_term: RAFT_TERM,
            raft_applied_index: index,
            errors: alarm.into_iter().collect(),
            db_size_in_use: signed(keyspace.bytes),
            is_learner: false,
            db_size_quota: signed(keyspace.quota_bytes),
        })
    }

    /// Returns the node that leads the group of the tenant's keyspace, if it is a member.
    fn leading_member(&self, tenant: &Tenant) -> Option<u64> {
        let view = self.gateway().topology();
        let gid = view.config.owner(shard_of_key(&tenant.key, view.registry.shards.max(1)));
        let (_, leader) = self.gateway().leader(gid)?;
        view.registry
            .nodes
            .iter()
            .any(|it| it.node == leader && !it.etcd_address.is_empty())
            .then_some(leader)
    }

    pub(crate) async fn member_list(
        &self,
        tenant: &Tenant,
        _: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        let keyspace = self.describe(tenant, Consistency::Stale).await?;
        let registry = self.gateway().topology().registry;
        let scheme = self.scheme();
        let members = registry.nodes.iter().filter(|node| !node.etcd_address.is_empty()).map(|node| Member {
            id: node.node,
            name: format!("node-{}", node.node),
            peer_ur_ls: vec![format!("{scheme}://{}", node.peer_address)],
            client_ur_ls: vec![format!("{scheme}://{}", node.etcd_address)],
            is_learner: false,
        });
        Ok(MemberListResponse { header: Some(self.header(&keyspace)), members: members.collect() })
    }

    /// Lists `NOSPACE` while the quota is full. That alarm clears by itself, so disarming it does nothing.
    pub(crate) async fn alarm(
        &self,
        tenant: &Tenant,
        request: AlarmRequest,
    ) -> Result<AlarmResponse, Status> {
        if request.action() == AlarmAction::Activate {
            let message = "an alarm cannot be raised by hand: to refuse a keyspace's writes, lower its quota with \
                           `flotilla etcd quota`";
            return Err(error::refused(Code::Unimplemented, message));
        }
        let keyspace = self.describe(tenant, Consistency::Linearizable).await?;
        let header = self.header(&keyspace);
        let is_listed = request.action() == AlarmAction::Get
            && request.alarm() != AlarmType::Corrupt
            && keyspace.is_full();
        let alarm = AlarmMember { member_id: header.member_id, alarm: AlarmType::Nospace.into() };
        Ok(AlarmResponse { header: Some(header), alarms: is_listed.then_some(alarm).into_iter().collect() })
    }

    /// Does nothing, because a compaction frees its space.
    pub(crate) async fn defragment(
        &self,
        tenant: &Tenant,
        _: DefragmentRequest,
    ) -> Result<DefragmentResponse, Status> {
        let keyspace = self.describe(tenant, Consistency::Stale).await?;
        Ok(DefragmentResponse { header: Some(self.header(&keyspace)) })
    }
}
