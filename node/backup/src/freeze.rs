//! The client side of `FreezeService`: freeze a group, renew the freeze, prove that it held, and thaw.
//!
//! Each function makes one attempt of a few seconds and is idempotent.

use flotilla_cloud_migration::job::FreezeAck;
use flotilla_node_data::replica::group_client::GroupClient;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::{FreezeRequest, FreezeResponse};
use flotilla_proto::kv_v1::Code;
use flotilla_shardkv::api::freeze::{Freeze, FreezeProof, RenewFreeze, SetFence, Thaw};
use flotilla_types::{ConfigNum, GroupId};

/// Makes group `gid` read-only. Returns once the freeze is applied and the group has finished
/// the transactions that it had prepared.
///
/// # Errors
/// Fails if no leader responds, the group refuses the freeze, a transaction stays open for a second, or the
/// group was thawed again before it replied.
pub async fn freeze(peers: &GroupClient, gid: GroupId, freeze: Freeze) -> Result<FreezeAck, ActionError> {
    let response = send_step(peers, gid, ConfigNum(freeze.config), Step::Freeze(freeze)).await?;
    let index = response.index;
    let term = response.term;
    let proof = extract_proof(gid, response)?;
    Ok(FreezeAck { index, term, write_counter_sum: proof.writes })
}

/// Restarts the lease of the group's freeze.
///
/// # Errors
/// Fails if no leader responds, or the freeze has already ended.
pub async fn renew(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    freeze: u64,
) -> Result<(), ActionError> {
    let response = send_step(peers, gid, config, Step::Renew(RenewFreeze { freeze })).await?;
    extract_proof(gid, response).map(drop)
}

/// Ends a freeze. The group also refuses any delayed request for this freeze from then on.
///
/// # Errors
/// Fails if no leader responds, or the group refuses the command.
pub async fn thaw(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    freeze: u64,
) -> Result<(), ActionError> {
    let response = send_step(peers, gid, config, Step::Thaw(Thaw { freeze, now_ms: 0 })).await?;
    check_ok(gid, &response)
}

/// Sets or lifts the fence of a cutover.
///
/// # Errors
/// Fails if no leader responds, or the cutover has ended in the group.
pub async fn set_fence(peers: &GroupClient, gid: GroupId, fence: SetFence) -> Result<(), ActionError> {
    let response = send_step(peers, gid, ConfigNum(fence.config), Step::Fence(fence)).await?;
    check_ok(gid, &response)
}

/// Returns whether the group has accepted no write since it acknowledged the freeze with `ack`.
///
/// That is the case if the group is still in this freeze, which cannot restart once it has ended, and its
/// config and write counters are unchanged. `false` means that the dump may not be a consistent cut.
///
/// # Errors
/// Fails if no leader responds, or the leader cannot serve a linearizable read.
pub async fn verify(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    freeze: u64,
    ack: FreezeAck,
) -> Result<bool, ActionError> {
    let response = send_step(peers, gid, config, Step::Verify(freeze)).await?;
    check_ok(gid, &response)?;
    let is_unchanged =
        |proof: FreezeProof| proof.writes == ack.write_counter_sum && proof.config == config.get();
    Ok(response.proof.is_some_and(is_unchanged))
}

async fn send_step(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    step: Step,
) -> Result<FreezeResponse, ActionError> {
    let request = FreezeRequest { gid: gid.get(), step: Some(step) };
    peers.call(gid, config, |peer| peer.call(request)).await
}

fn check_ok(gid: GroupId, response: &FreezeResponse) -> Result<(), ActionError> {
    match response.code() {
        Code::Ok => Ok(()),
        code => Err(ActionError(format!("group {gid} replied {code:?}: {}", response.message))),
    }
}

fn extract_proof(gid: GroupId, response: FreezeResponse) -> Result<FreezeProof, ActionError> {
    check_ok(gid, &response)?;
    response
        .proof
        .ok_or_else(|| ActionError(format!("group {gid} is not frozen: it was thawed a moment ago")))
}
