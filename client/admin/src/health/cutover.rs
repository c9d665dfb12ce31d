//! Finds a cutover that is in progress, or that has fenced the cluster.

use flotilla_proto::format;
use flotilla_proto::migration_v1::CutoverState;

use crate::cutover::{IN_DOUBT_ADVICE, LOST_STANDBY_ADVICE};
use crate::health::groups::Groups;
use crate::health::{ClusterView, Problem, ProblemKind, Severity};

const RESUME: &str = "if `flotilla migration cutover` is no longer running, run it again, or add `--cancel`; \
    the cluster cancels by itself within a minute, if the bucket shows that the standby is not promoted";

pub(super) fn problem(view: &ClusterView, groups: &Groups) -> Option<Problem> {
    let fenced: Vec<u64> = groups.values().filter(|group| group.is_fenced()).map(|group| group.gid).collect();
    let backups = view.backups.as_ref().and_then(|response| response.backups.as_ref());
    let cutover = backups.and_then(|backups| backups.cutover.clone()).unwrap_or_default();
    let state = cutover.state();
    let standby = &cutover.standby;
    let finish = format!(
        "unless it is still running, run `flotilla migration cutover --to ENDPOINTS` with the standby's \
         endpoints; {LOST_STANDBY_ADVICE}"
    );
    let blocks = |cause: &str| {
        format!("a cutover to cluster {standby} ({}) blocks all requests: {cause}", state.name())
    };
    let (message, next_step) = match state {
        _ if cutover.is_in_doubt() => (
            "a recovery has lost the outcome of a cutover, which blocks all requests".to_owned(),
            IN_DOUBT_ADVICE,
        ),
        CutoverState::Preparing => {
            (format!("a cutover to cluster {standby} is being prepared, and pauses config changes"), RESUME)
        }
        CutoverState::Fencing => (blocks("not every group has confirmed the fence"), RESUME),
        CutoverState::Fenced if backups.and_then(|backups| backups.last_point_of(&cutover)).is_none() => {
            (blocks("the last point of the continuous backup is not uploaded yet"), RESUME)
        }
        CutoverState::Fenced => (
            blocks(
                "the standby has not confirmed the last point; if this lasts, it or the command has stopped",
            ),
            RESUME,
        ),
        CutoverState::Committed => {
            (blocks("the standby may be open, so the cluster does not cancel by itself"), finish.as_str())
        }
        CutoverState::Done => (
            format!("cluster {standby} has replaced this cluster, which is fenced for good"),
            "point all clients at that cluster, then shut this one down",
        ),
        CutoverState::Cancelling => (
            "the fence of a cancelled cutover is being lifted".to_owned(),
            "wait; every group needs a quorum",
        ),
        // Only a leader's report is recent enough to contradict the record.
        _ if backups.is_some() && fenced.iter().all(|gid| view.leader(*gid).is_none()) => return None,
        _ if fenced.is_empty() => return None,
        _ => (
            format!("a cutover has fenced {}", format::groups(fenced.iter().copied())),
            match backups {
                None => "connect to the cluster that replaces this one",
                Some(_) => {
                    "if this lasts, the controller has lost its record; if no standby was opened, run \
                     `flotilla migration cutover --cancel --force`"
                }
            },
        ),
    };
    let severity = if state == CutoverState::Preparing { Severity::Warning } else { Severity::Critical };
    let since_ms = Some(cutover.fenced_ms).filter(|since_ms| *since_ms > 0 && state.needs_fence());
    let age_ms = since_ms.map(|since_ms| view.median_clock_ms().saturating_sub(since_ms));
    let problem = Problem { severity, ..Problem::new(ProblemKind::Cutover, message, next_step) };
    Some(problem.in_groups(fenced).aged(view.now_ms, age_ms))
}
