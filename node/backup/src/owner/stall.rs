//! Detects a worker that answers but makes no progress, for example because its disk hangs.
//!
//! Without this check the groups would stay frozen indefinitely.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Job, JobGroup, JobState};
use flotilla_proto::migration_v1::GetWorkerStatusResponse;
use flotilla_types::limits::VALUE_BYTES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The stall timeout, as a multiple of the node timeout.
const STALL_TIMEOUT_FACTOR: u64 = 30;
/// The lowest scan rate assumed for planning. Planning scans the large shards without reporting progress, and
/// may delay the node's other groups, so it extends the stall timeout.
const PLAN_BYTES_PER_SECOND: u64 = 10_000_000;

/// Values that change when a dump makes progress: the group's assignment number and dumped files, and its
/// node's unplanned groups and total dumped bytes.
type DumpProgress = (u32, u32, usize, u64);

/// For each gid, the last progress seen, the time when it changed, and the stall timeout. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct StallDetector(Arc<Mutex<BTreeMap<u64, (DumpProgress, Instant, Duration)>>>);

impl StallDetector {
    /// Records the status of the group's worker. Returns an error message if the dump has made no progress
    /// within the stall timeout.
    pub fn check(&self, job: &Job, group: &JobGroup, status: &GetWorkerStatusResponse) -> Option<String> {
        let JobGroup { gid, node, .. } = *group;
        let mut stalls = self.0.lock();
        if job.state() != JobState::Dump || (group.plan_complete && group.files_dumped >= group.files_planned)
        {
            stalls.remove(&gid);
            return None;
        }
        let to_plan = job.groups.iter().filter(|other| other.node == node && !other.plan_complete).count();
        let current = (
            (group.assignment, group.files_dumped, to_plan, status.bytes_dumped),
            Instant::now(),
            Duration::ZERO,
        );
        let previous = stalls.entry(gid).or_insert(current);
        if previous.0 != current.0 {
            *previous = current;
        }
        let stalled_for = previous.1.elapsed();
        // Never shorten the timeout: shards may move off the node after the thaw, but its checkpoint stays as
        // large.
        previous.2 = previous.2.max(stall_timeout(job, to_plan > 0, status));
        (stalled_for > previous.2).then(|| {
            format!(
                "node {node} is responding, but its dump of group {gid} has made no progress for {} s: check \
                 its log, its disk and its connection to the controller, then retry; raise --node-timeout \
                 to wait longer",
                stalled_for.as_secs()
            )
        })
    }
}

fn stall_timeout(job: &Job, is_planning: bool, status: &GetWorkerStatusResponse) -> Duration {
    let options = job.options.unwrap_or_default().with_defaults();
    let hosted = status.groups.iter().fold(0, |sum, hosted| hosted.bytes.saturating_add(sum));
    let planning_seconds = if is_planning { hosted / PLAN_BYTES_PER_SECOND } else { 0 };
    // With a rate limit, the dumper sleeps for a long time after one large row.
    let rate_limit_seconds = (VALUE_BYTES_MAX as u64).checked_div(options.dump_bytes_per_second).unwrap_or(0);
    Duration::from_millis(options.node_timeout_ms.saturating_mul(STALL_TIMEOUT_FACTOR))
        + Duration::from_secs(planning_seconds + rate_limit_seconds)
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::JobOptions;
    use flotilla_proto::migration_v1::HostedGroup;

    use super::*;

    /// Returns whether the first of a node's groups is reported as stalled if the node dumps `bytes_dumped`
    /// bytes in 400 s.
    async fn is_stalled(groups: &[JobGroup], dump_bytes_per_second: u64, bytes_dumped: u64) -> bool {
        let options = Some(JobOptions { dump_bytes_per_second, ..JobOptions::default() });
        let job = Job { state: JobState::Dump.into(), options, groups: groups.to_vec(), ..Job::default() };
        let hosted = vec![HostedGroup { bytes: 2_000_000_000, ..HostedGroup::default() }];
        let stalls = StallDetector::default();
        let status = GetWorkerStatusResponse { groups: hosted, ..GetWorkerStatusResponse::default() };
        assert_eq!(stalls.check(&job, &groups[0], &status), None);
        tokio::time::advance(Duration::from_secs(400)).await;
        stalls.check(&job, &groups[0], &GetWorkerStatusResponse { bytes_dumped, ..status }).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn dump_without_progress_is_reported_as_stalled() {
        let group = |plan_complete, files_dumped| JobGroup {
            plan_complete,
            files_planned: 2,
            files_dumped,
            ..JobGroup::default()
        };
        assert!(is_stalled(&[group(true, 1)], 0, 0).await);
        assert!(!is_stalled(&[group(true, 1)], 0, 1).await, "the node makes progress");
        assert!(!is_stalled(&[group(true, 2)], 0, 0).await, "the group is fully dumped");
        assert!(!is_stalled(&[group(false, 0)], 0, 0).await, "planning extends the timeout");
        assert!(
            !is_stalled(&[group(true, 1), group(false, 0)], 0, 0).await,
            "planning another group extends the timeout"
        );
        assert!(!is_stalled(&[group(true, 1)], 10_000, 0).await, "a rate limit extends the timeout");
    }
}
