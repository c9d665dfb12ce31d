//! The transitions of the [cutover record](crate::cutover).

use flotilla_types::mutants::{self, Mutant};

use crate::CutoverState::{Cancelled, Cancelling, Committed, Done, Fenced, Fencing, Preparing, Unspecified};
use crate::apply::{ApplyResult, restore};
use crate::refusal::{CommandError, Refusal, RefusalKind, ensure};
use crate::store::JobStore;
use crate::{Backups, ChangeCutoverRequest, Cutover};

/// Applies one compare-and-set. It is refused with [`RefusalKind::Fenced`] if the record is not what the
/// sender expects, which includes a repeated request. The sender then reads the record again.
pub(super) fn change(
    store: &mut impl JobStore,
    request: &ChangeCutoverRequest,
    now_ms: u64,
) -> Result<ApplyResult, CommandError> {
    let mut backups = store.backups();
    let mut cutover = backups.cutover.take().unwrap_or_default();
    let mut next = request.state();
    ensure(next != Unspecified, || format!("state: {} is not the state of a cutover", request.state))?;
    match (cutover.state(), next) {
        _ if request.id != cutover.id => return Err(outdated(&cutover).into()),
        (Unspecified | Cancelled, Preparing) => cutover = begin(store, request)?,
        (Preparing, Fencing) => {
            // Fenced groups move no shards, and no point can be taken while a shard is between two groups.
            let cluster = store.cluster();
            if cluster.settled < cluster.config {
                return Err(Refusal::refused("shards are still moving; see `flotilla status`").into());
            }
            // A frozen group may refuse the fence until its thaw, while the others already serve nothing.
            if store.jobs().values().any(|job| job.holds_freeze()) {
                return Err(
                    Refusal::refused("a backup has frozen the groups; wait for it, or cancel it").into()
                );
            }
            cutover.fenced_ms = now_ms;
        }
        (_, Cancelling) if cutover.is_in_doubt() && !request.force => {
            return Err(Refusal::refused("force: a standby may be open; see `flotilla status`").into());
        }
        (Fenced, Committed) => {
            let last = backups.last_point_of(&cutover);
            if !last.is_some_and(|last| request.chain == last.id && request.point >= last.number) {
                return Err(Refusal::refused("point: the standby lacks the last point; wait for it").into());
            }
            cutover.chain = request.chain;
            cutover.point = request.point;
            cutover.endpoints.clone_from(&request.endpoints);
        }
        (Committed, Done) if mutants::is_injected(Mutant::FenceEnds) => next = Cancelling,
        // Further backups would all be the same, and retention would delete the history in their favour.
        (Committed, Done) => backups = Backups { last_good: backups.last_good, ..Backups::default() },
        (Preparing, Cancelling) => next = Cancelled,
        (Committed, Cancelling) if request.force || mutants::is_injected(Mutant::CancelAfterCommit) => {}
        (Unspecified | Cancelled, Cancelling) if request.force => {
            cutover = Cutover { id: store.next_freeze_id(), ..Cutover::default() };
        }
        (Fencing, Fenced) | (Fencing | Fenced, Cancelling) | (Cancelling, Cancelled) => {}
        _ => return Err(outdated(&cutover).into()),
    }
    cutover.set_state(next);
    cutover.updated_ms = now_ms;
    store.set_backups(Backups { cutover: Some(cutover), ..backups });
    Ok(ApplyResult::default())
}

fn begin(store: &mut impl JobStore, request: &ChangeCutoverRequest) -> Result<Cutover, Refusal> {
    let standby = request.standby.clone();
    let is_cluster_id = standby.len() == 32 && standby.bytes().all(|byte| byte.is_ascii_hexdigit());
    ensure(is_cluster_id, || "standby: expected a cluster id of 32 hex digits".to_owned())?;
    ensure(request.restore != 0, || "restore: the id must not be 0".to_owned())?;
    restore::check_no_open_restore(store)?;
    if store.backups().chain.is_none() {
        return Err(Refusal::refused(
            "this cluster has no continuous backup; start one with `flotilla backup schedule --continuous`",
        ));
    }
    // Freeze ids keep increasing even if the controller is recovered from an old replica.
    Ok(Cutover { id: store.next_freeze_id(), standby, restore: request.restore, ..Cutover::default() })
}

fn outdated(cutover: &Cutover) -> Refusal {
    let message = format!(
        "the request does not apply to the latest cutover (id {}, {}); read it again",
        cutover.id,
        cutover.state().name()
    );
    Refusal::new(RefusalKind::Fenced, message)
}
