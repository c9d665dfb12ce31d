//! The source's part of a cutover, on the controller's leader: fences the groups or lifts their fence, as the
//! [record](flotilla_cloud_migration::cutover) demands, and reports when all of them have complied.
//!
//! The archiver takes the last point, and `flotilla_admin::cutover` takes the steps that need both clusters.
//!
//! The leader also cancels a cutover that is not committed in time, because its command or its standby may
//! have died. That is safe at any moment: the log decides between the cancellation and the commit. Only a
//! promotion by an operator bypasses that log, so the leader first looks for one in the bucket.

use std::time::Duration;

use flotilla_cloud_migration::command::Kind;
use flotilla_cloud_migration::{ChangeCutoverRequest, Command, Cutover, CutoverState};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::GroupState;
use flotilla_shardkv::api::freeze::SetFence;
use flotilla_types::GroupId;
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, info, warn};

use super::{archive, freeze};
use crate::BackupContext;

/// How often the record is checked while no cutover is in progress.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often it is checked during a cutover, when clients may be waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a cutover may be prepared, and how long it may then keep the fence without a commit. With a
/// failover and the lifting of the fence, that stays within the documented minute.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(50);
/// How long the leader looks for a promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a group has not responded.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Runs until the node stops.
pub async fn run(context: BackupContext) {
    let mut timer = CommitTimer::default();
    let mut cancel_at = Instant::now();
    // The cutover whose standby was promoted. That is final, so the bucket is not asked again.
    let mut promoted_id = None;
    loop {
        let controller = context.replicas.controller().map(|group| (group.machine(), group.is_leader()));
        // Followers watch too, so that a failover does not restart the timeout.
        let record = controller.as_ref().and_then(|(machine, _)| machine.backups().cutover.as_ref());
        let is_overdue = record.is_some_and(|cutover| timer.is_overdue(cutover, context.env.clock.now_ms()));
        if let Some((machine, true)) = controller
            && let Some(cutover) = &machine.backups().cutover
        {
            if is_overdue && promoted_id != Some(cutover.id) && cancel_at <= Instant::now() {
                match Box::pin(is_promoted(&context, &machine, cutover)).await {
                    Ok(true) => {
                        warn!("not cancelling the cutover, because an operator has promoted its standby");
                        promoted_id = Some(cutover.id);
                    }
                    Ok(false) => {
                        let state = cutover.state().name();
                        warn!(state, "cancelling the cutover, because it was not committed in time");
                        // This may be applied in a later state, so it must not claim that no fence is left.
                        report(&context, cutover.change_to(CutoverState::Cancelling)).await;
                        cancel_at = Instant::now() + RETRY_DELAY;
                        continue;
                    }
                    Err(error) => {
                        warn!(
                            error,
                            "cannot cancel the cutover until the bucket shows that its standby is not promoted"
                        );
                        cancel_at = Instant::now() + PROMOTION_TIMEOUT;
                    }
                }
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

/// Measures for how long a cutover has been prepared, or has fenced the cluster.
#[derive(Default)]
struct CommitTimer {
    /// The cutover's id, whether it needs the fence, and when this node first saw that.
    seen: Option<(u64, bool, Instant)>,
}

impl CommitTimer {
    /// Returns whether `cutover` should be cancelled. The record's time counts too: it survives restarts.
    fn is_overdue(&mut self, cutover: &Cutover, now_ms: u64) -> bool {
        let since_ms = match cutover.state() {
            _ if cutover.is_in_doubt() => return false,
            CutoverState::Preparing => cutover.updated_ms,
            CutoverState::Fencing | CutoverState::Fenced => cutover.fenced_ms,
            _ => return false,
        };
        let needs_fence = cutover.state().needs_fence();
        self.seen.take_if(|seen| (seen.0, seen.1) != (cutover.id, needs_fence));
        let (.., seen_at) = self.seen.get_or_insert_with(|| (cutover.id, needs_fence, Instant::now()));
        let recorded_ms = if since_ms == 0 { 0 } else { now_ms.saturating_sub(since_ms) };
        seen_at.elapsed().max(Duration::from_millis(recorded_ms)) >= COMMIT_TIMEOUT
    }
}

/// Returns whether an operator has promoted the standby of a fenced cluster, or why that is unknown.
async fn is_promoted(
    context: &BackupContext,
    machine: &ShardCtrler,
    cutover: &Cutover,
) -> Result<bool, String> {
    let Some(schedule) = machine.backups().schedule.as_ref().filter(|_| cutover.state().needs_fence()) else {
        return Ok(false);
    };
    let look = async { archive::open(&context.env, schedule)?.has_promotion(cutover.restore).await };
    let found =
        timeout(PROMOTION_TIMEOUT, look).await.map_err(|_| "the bucket did not respond".to_owned())?;
    found.map_err(|error| error.to_string())
}

/// Returns the message that refuses `request`, if that would lift the fence although the bucket shows that an
/// operator has promoted the standby. An outage of the bucket must not keep an operator from cancelling.
pub async fn refuse_cancellation(context: &BackupContext, request: &ChangeCutoverRequest) -> Option<String> {
    if request.state() != CutoverState::Cancelling || request.force {
        return None;
    }
    let machine = context.replicas.controller().filter(|group| group.is_leader())?.machine();
    let cutover = machine.backups().cutover.as_ref().filter(|cutover| cutover.id == request.id)?;
    Box::pin(is_promoted(context, &machine, cutover)).await.ok()?.then(|| {
        "the standby was promoted, so the source must stay fenced; finish the cutover with --to, or destroy \
         the standby and cancel with --force"
            .to_owned()
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timeout_needs_neither_a_trusted_clock_nor_a_running_node() {
        let cutover = |state: CutoverState, fenced_ms| Cutover {
            id: 1,
            state: state.into(),
            standby: "b".to_owned(),
            fenced_ms,
            ..Cutover::default()
        };
        let mut timer = CommitTimer::default();
        for state in [CutoverState::Preparing, CutoverState::Fencing] {
            assert!(!timer.is_overdue(&cutover(state, 0), u64::MAX));
            sleep(COMMIT_TIMEOUT).await;
            assert!(timer.is_overdue(&cutover(state, 0), 0));
        }
        let fenced = cutover(CutoverState::Fenced, 1000);
        assert!(timer.is_overdue(&fenced, 0));
        assert!(
            !timer.is_overdue(&Cutover { standby: String::new(), ..fenced.clone() }, 0),
            "it is in doubt"
        );
        assert_eq!(
            [50_999, 51_000].map(|now_ms| CommitTimer::default().is_overdue(&fenced, now_ms)),
            [false, true]
        );
    }
}
