//! Detects a worker that answers but makes no progress, for example because its disk hangs.
//!
//! Without this check the groups would stay frozen indefinitely.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Group, Record, State};
use flotilla_proto::migration_v1::WorkResponse;
use flotilla_types::limits::VALUE_BYTES_MAX;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A node that answers may stand still so many times longer than one may be silent.
const STALL_TIMES: u64 = 30;
/// To plan, a node reads its large shards, at least so fast, and nothing shows it. Its other groups may have to wait for that.
const PLAN_BYTES_PER_SECOND: u64 = 10_000_000;

/// How far the dump of a group is: its assignment and files made; and of its node, groups to plan and all bytes dumped.
type Mark = (u32, u32, usize, u64);

/// Since when the dump of each group has stood where it is, and how long it may; cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Stalls(Arc<Mutex<BTreeMap<u64, (Mark, Instant, Duration)>>>);

impl Stalls {
    /// Takes note of what a group's node says. If it has dumped nothing for too long, says so in words.
    pub fn look(&self, record: &Record, group: &Group, work: &WorkResponse) -> Option<String> {
        let Group { gid, node, .. } = *group;
        let mut stalls = self.0.lock();
        if record.state() != State::Dump || (group.planned_all && group.dumped >= group.planned) {
            stalls.remove(&gid);
            return None;
        }
        let to_plan = record.groups.iter().filter(|other| other.node == node && !other.planned_all).count();
        let now =
            ((group.assignment, group.dumped, to_plan, work.bytes_dumped), Instant::now(), Duration::ZERO);
        let seen = stalls.entry(gid).or_insert(now);
        if seen.0 != now.0 {
            *seen = now;
        }
        let stood = seen.1.elapsed();
        // Shards may leave the node after the thaw; what it has pinned stays as large.
        seen.2 = seen.2.max(patience(record, to_plan > 0, work));
        (stood > seen.2).then(|| {
            format!(
                "node {node} answers, but has dumped nothing of group {gid} for {} s: see its log, its disk, and whether it reaches the \
                 controller, then retry; a longer --node-timeout-ms gives it more",
                stood.as_secs()
            )
        })
    }
}

fn patience(record: &Record, plans: bool, work: &WorkResponse) -> Duration {
    let options = record.options.clone().unwrap_or_default().filled();
    let held = work.groups.iter().fold(0, |sum, held| held.bytes.saturating_add(sum));
    let planning = if plans { held / PLAN_BYTES_PER_SECOND } else { 0 };
    // Under a limit, one large row is followed by a long rest.
    let resting = (VALUE_BYTES_MAX as u64).checked_div(options.dump_bytes_per_second).unwrap_or(0);
    Duration::from_millis(options.node_timeout_ms.saturating_mul(STALL_TIMES))
        + Duration::from_secs(planning + resting)
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::Options;
    use flotilla_proto::migration_v1::HeldGroup;

    use super::*;

    /// Whether the dump of the first of a node's groups is given up, if the node gets on by so many bytes in 400 s.
    async fn is_given_up(groups: &[Group], dump_bytes_per_second: u64, bytes_dumped: u64) -> bool {
        let options = Some(Options { dump_bytes_per_second, ..Options::default() });
        let record =
            Record { state: State::Dump.into(), options, groups: groups.to_vec(), ..Record::default() };
        let held = vec![HeldGroup { bytes: 2_000_000_000, ..HeldGroup::default() }];
        let (stalls, work) = (Stalls::default(), WorkResponse { groups: held, ..WorkResponse::default() });
        assert_eq!(stalls.look(&record, &groups[0], &work), None);
        tokio::time::advance(Duration::from_secs(400)).await;
        stalls.look(&record, &groups[0], &WorkResponse { bytes_dumped, ..work }).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn a_dump_that_stands_still_without_a_reason_is_given_up() {
        let group = |planned_all, dumped| Group { planned_all, planned: 2, dumped, ..Group::default() };
        assert!(is_given_up(&[group(true, 1)], 0, 0).await);
        assert!(!is_given_up(&[group(true, 1)], 0, 1).await, "it gets on");
        assert!(!is_given_up(&[group(true, 2)], 0, 0).await, "it is done");
        assert!(!is_given_up(&[group(false, 0)], 0, 0).await, "it has much to plan");
        assert!(!is_given_up(&[group(true, 1), group(false, 0)], 0, 0).await, "another group has");
        assert!(!is_given_up(&[group(true, 1)], 10_000, 0).await, "it may be resting");
    }
}
