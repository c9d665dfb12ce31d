//! The client side of `FreezeService`: freeze a group, renew the freeze, prove that it held, and thaw.
//!
//! Each function makes one attempt of a few seconds and is idempotent.

use flotilla_cloud_migration::job::FreezeAck;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::{FreezeRequest, FreezeResponse};
use flotilla_proto::kv_v1::{Code, Hint};
use flotilla_shardkv::api::freeze::{Freeze, FreezeProof, RenewFreeze, Thaw};
use flotilla_types::{ConfigNum, GroupId};

use crate::replica::peers::{GroupClient, PeerResponse};
use crate::replica::reconciler::ActionError;

/// A freeze, as the record has it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FreezeSpec {
    /// Its id.
    pub freeze: u64,
    /// The migration it is for.
    pub migration: u64,
    /// How long a group stays frozen when it hears nothing.
    pub lease_ms: u64,
}

/// Makes a group read-only at `config`; answers once it is.
pub async fn freeze(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    spec: FreezeSpec,
) -> Result<FreezeAck, ActionError> {
    let FreezeSpec { freeze, migration, lease_ms } = spec;
    let step = Freeze { freeze, migration, config: config.get(), lease_ms, now_ms: 0 };
    let response = send_step(peers, gid, config, Step::Freeze(step)).await?;
    let (index, term) = (response.index, response.term);
    let proof = extract_proof(gid, response)?;
    Ok(FreezeAck { index, term, write_counter_sum: proof.writes })
}

/// Lets the group's lease begin anew.
pub async fn renew(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    freeze: u64,
) -> Result<(), ActionError> {
    let response = send_step(peers, gid, config, Step::Renew(RenewFreeze { freeze })).await?;
    extract_proof(gid, response).map(drop)
}

/// Ends a freeze, and refuses it for good should it come late.
pub async fn thaw(
    peers: &GroupClient,
    gid: GroupId,
    config: ConfigNum,
    freeze: u64,
) -> Result<(), ActionError> {
    let response = send_step(peers, gid, config, Step::Thaw(Thaw { freeze })).await?;
    check_ok(gid, &response)
}

/// Whether nothing was written in a group since it acknowledged: it is in this freeze, which never begins twice, and its
/// write counters are the same. False: the cut is broken.
pub async fn prove(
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
    peers.call(gid, config, |peer| peer.freeze(request)).await
}

fn check_ok(gid: GroupId, response: &FreezeResponse) -> Result<(), ActionError> {
    match response.code() {
        Code::Ok => Ok(()),
        code => Err(ActionError(format!("group {gid} answered {code:?}: {}", response.message))),
    }
}

fn extract_proof(gid: GroupId, response: FreezeResponse) -> Result<FreezeProof, ActionError> {
    check_ok(gid, &response)?;
    response
        .proof
        .ok_or_else(|| ActionError(format!("group {gid} is not frozen: it was thawed a moment ago")))
}

impl PeerResponse for FreezeResponse {
    fn status_parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }

    // A leader that is not ready has the last word: the others only know who leads.
    fn should_try_other_replica(&self) -> bool {
        self.code() == Code::WrongLeader
    }
}
