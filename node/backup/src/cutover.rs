//! The source's part of a cutover, on the controller's leader: fences the groups or lifts their fence, as the
//! [record](flotilla_cloud_migration::cutover) demands, and reports when all of them have complied.
//!
//! The archiver takes the last point, and `flotilla_admin::cutover` takes the steps that need both clusters.

use std::time::Duration;

use flotilla_cloud_migration::command::Kind;
use flotilla_cloud_migration::{ChangeCutoverRequest, Command, Cutover, CutoverState};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::GroupState;
use flotilla_shardkv::api::freeze::SetFence;
use flotilla_types::GroupId;
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::freeze;
use crate::BackupContext;

/// How often the record is checked while no cutover is in progress.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often it is checked during a cutover, when clients may be waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a cutover may be prepared. Its command has died by then, and config changes must resume.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay after a group has not responded.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs until the node stops.
pub async fn run(context: BackupContext) {
    let mut seen_id = 0;
    let mut seen_at = Instant::now();
    loop {
        let machine = context.replicas.controller().filter(Group::is_leader).map(|group| group.machine());
        if let Some(machine) = machine
            && let Some(cutover) = &machine.backups().cutover
        {
            if seen_id != cutover.id {
                seen_id = cutover.id;
                seen_at = Instant::now();
            }
            if cutover.state() == CutoverState::Preparing && seen_at.elapsed() >= PREPARE_TIMEOUT {
                // This may be applied after fencing has begun, so it must not claim that no fence is left.
                report(&context, cutover.change_to(CutoverState::Cancelling)).await;
            }
            reconcile(&context, &machine, cutover).await;
            if cutover.state().is_active() {
                sleep(POLL_INTERVAL).await;
                continue;
            }
        }
        sleep_until(context.store.aligned_deadline(IDLE_POLL_INTERVAL)).await;
    }
}

async fn reconcile(context: &BackupContext, machine: &ShardCtrler, cutover: &Cutover) {
    let needs_fence = cutover.state().needs_fence();
    let next = match cutover.state() {
        CutoverState::Fencing => CutoverState::Fenced,
        CutoverState::Cancelling => CutoverState::Cancelled,
        _ => return,
    };
    let fence =
        SetFence { cutover: cutover.id, lift: !needs_fence, config: machine.latest_config().num, now_ms: 0 };
    let peers = context.peers.clone().for_small_calls();
    let mut calls = Vec::new();
    for group in &machine.registry().groups {
        if group.gid != 0 && group.state() != GroupState::TornDown {
            calls.push(freeze::set_fence(&peers, GroupId(group.gid), fence));
        }
    }
    let results = join_all(calls).await;
    if let Some(error) = results.into_iter().find_map(Result::err) {
        warn!(%error, lift = fence.lift, "cannot change the fence of a group; will retry");
        sleep(RETRY_DELAY).await;
    } else {
        report(context, cutover.change_to(next)).await;
    }
}

/// Proposes a change of the record. If that fails, the record makes the caller repeat its step.
async fn report(context: &BackupContext, change: ChangeCutoverRequest) {
    let state = change.state().name();
    match context
        .job_client
        .propose(Command { id: 0, epoch: 0, kind: Some(Kind::ChangeCutover(change)) })
        .await
    {
        Ok(_) => info!(state, "the cutover to the standby has advanced"),
        Err(error) => debug!(%error, state, "cannot advance the cutover"),
    }
}
