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

/// A node that answers may stand still so many times longer than one may be silent.
const STALL_TIMEOUT_FACTOR: u64 = 30;
/// To plan, a node reads its large shards, at least so fast, and nothing shows it. Its other groups may have to wait for that.
const PLAN_BYTES_PER_SECOND: u64 = 10_000_000;

/// How far the dump of a group is: its assignment and files made; and of its node, groups to plan and all bytes dumped.
type DumpProgress = (u32, u32, usize, u64);

/// Since when the dump of each group has stood where it is, and how long it may; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct StallDetector(Arc<Mutex<BTreeMap<u64, (DumpProgress, Instant, Duration)>>>);

impl StallDetector {
    /// Takes note of what a group's node says. If it has dumped nothing for too long, says so in words.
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
        // Shards may leave the node after the thaw; what it has pinned stays as large.
        previous.2 = previous.2.max(stall_timeout(job, to_plan > 0, status));
        (stalled_for > previous.2).then(|| {
            format!(
                "node {node} answers, but has dumped nothing of group {gid} for {} s: see its log, its disk, and whether it reaches the \
                 controller, then retry; a longer --node-timeout-ms gives it more",
                stalled_for.as_secs()
            )
        })
    }
}

fn stall_timeout(job: &Job, is_planning: bool, status: &GetWorkerStatusResponse) -> Duration {
    let options = job.options.clone().unwrap_or_default().with_defaults();
    let held = status.groups.iter().fold(0, |sum, held| held.bytes.saturating_add(sum));
    let planning_seconds = if is_planning { held / PLAN_BYTES_PER_SECOND } else { 0 };
    // Under a limit, one large row is followed by a long rest.
    let rate_limit_seconds = (VALUE_BYTES_MAX as u64).checked_div(options.dump_bytes_per_second).unwrap_or(0);
    Duration::from_millis(options.node_timeout_ms.saturating_mul(STALL_TIMEOUT_FACTOR))
        + Duration::from_secs(planning_seconds + rate_limit_seconds)
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::JobOptions;
    use flotilla_proto::migration_v1::HostedGroup;

    use super::*;

    /// Whether the dump of the first of a node's groups is given up, if the node gets on by so many bytes in 400 s.
    async fn is_stalled(groups: &[JobGroup], dump_bytes_per_second: u64, bytes_dumped: u64) -> bool {
        let options = Some(JobOptions { dump_bytes_per_second, ..JobOptions::default() });
        let job = Job { state: JobState::Dump.into(), options, groups: groups.to_vec(), ..Job::default() };
        let hosted = vec![HostedGroup { bytes: 2_000_000_000, ..HostedGroup::default() }];
        let (stalls, status) = (
            StallDetector::default(),
            GetWorkerStatusResponse { groups: hosted, ..GetWorkerStatusResponse::default() },
        );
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
        assert!(!is_stalled(&[group(true, 1)], 0, 1).await, "it gets on");
        assert!(!is_stalled(&[group(true, 2)], 0, 0).await, "it is done");
        assert!(!is_stalled(&[group(false, 0)], 0, 0).await, "it has much to plan");
        assert!(!is_stalled(&[group(true, 1), group(false, 0)], 0, 0).await, "another group has");
        assert!(!is_stalled(&[group(true, 1)], 10_000, 0).await, "it may be resting");
    }
}
