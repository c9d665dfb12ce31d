//! RPCs that query one node for its status, digests and migration jobs. Each returns `None` if the call
//! fails or times out, which is normal under faults.

use std::time::Duration;

use flotilla_checker::history::JobView;
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::kv_v1::{GetDigestRequest, GetStatusRequest, GetStatusResponse, ReplicaStatus};
use flotilla_proto::migration_v1::ListRequest;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_workload::status_views;
use tokio::time::timeout;

const RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than [`RPC_TIMEOUT`] because computing a digest reads every row.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the status of all replicas on the node at `address`.
pub(crate) async fn get_status(env: &Environment, address: &str) -> Option<GetStatusResponse> {
    let service = env.network.connect(address, ConnectionClass::Client).ok()?;
    let mut node = ShardKvServiceClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = node.get_status(GetStatusRequest { gid: None });
    Some(timeout(RPC_TIMEOUT, call).await.ok()?.ok()?.into_inner())
}

/// Returns the migration jobs in the node's local controller replica, using a stale read. The list is empty
/// if the node has no such replica.
pub(crate) async fn list_jobs(env: &Environment, address: &str) -> Option<Vec<JobView>> {
    let service = env.network.connect(address, ConnectionClass::Client).ok()?;
    let mut node = MigrationServiceClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let call = node.list(ListRequest { stale: true, ..ListRequest::default() });
    let response = timeout(RPC_TIMEOUT, call).await.ok()?.ok()?.into_inner();
    Some(response.jobs.iter().map(status_views::job_view).collect())
}

/// Returns the applied index and the digest of the node's replica of group `gid`.
pub(crate) async fn get_digest(env: &Environment, address: &str, gid: u64) -> Option<(u64, u64)> {
    let service = env.network.connect(address, ConnectionClass::Client).ok()?;
    let mut node = ShardKvServiceClient::new(service);
    let call = node.get_digest(GetDigestRequest { gid, slice: None });
    let response = timeout(DIGEST_TIMEOUT, call).await.ok()?.ok()?.into_inner();
    response.found.then_some((response.applied, response.digest))
}

/// Returns whether the replica is still opening. Its term, members and indexes are placeholders until then.
pub(crate) fn is_opening(status: &ReplicaStatus) -> bool {
    status.role == "learner" && status.term == 0 && status.members.is_empty() && status.applied == 0
}
