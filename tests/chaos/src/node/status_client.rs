//! RPCs that query one node for its status, digests and migration jobs.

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
pub(crate) async fn get_status(env: &Environment, address: &str) -> Result<GetStatusResponse, String> {
    let service = env.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut node = ShardKvServiceClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match timeout(RPC_TIMEOUT, node.get_status(GetStatusRequest { gid: None })).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("no response within {RPC_TIMEOUT:?}")),
    }
}

/// Returns the migration jobs in the node's local controller replica, using a stale read. The list is empty
/// if the node has no such replica.
pub(crate) async fn list_jobs(env: &Environment, address: &str) -> Result<Vec<JobView>, String> {
    let service = env.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut node = MigrationServiceClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX);
    match timeout(RPC_TIMEOUT, node.list(ListRequest { stale: true, ..ListRequest::default() })).await {
        Ok(Ok(response)) => Ok(response.into_inner().jobs.iter().map(status_views::job_view).collect()),
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("no response within {RPC_TIMEOUT:?}")),
    }
}

/// Returns the applied index and the digest of the node's replica of group `gid`.
pub(crate) async fn get_digest(env: &Environment, address: &str, gid: u64) -> Result<(u64, u64), String> {
    let service = env.network.connect(address, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut node = ShardKvServiceClient::new(service);
    match timeout(DIGEST_TIMEOUT, node.get_digest(GetDigestRequest { gid, slice: None })).await {
        Ok(Ok(response)) => {
            let response = response.into_inner();
            let not_found = || format!("{address} has no replica of group {gid}");
            response.found.then_some((response.applied, response.digest)).ok_or_else(not_found)
        }
        Ok(Err(status)) => Err(status.message().to_owned()),
        Err(_) => Err(format!("no response within {DIGEST_TIMEOUT:?}")),
    }
}

/// Returns whether the replica is still opening. Its term, members and indexes are placeholders until then.
pub(crate) fn is_opening(status: &ReplicaStatus) -> bool {
    status.role == "learner" && status.term == 0 && status.members.is_empty() && status.applied == 0
}
