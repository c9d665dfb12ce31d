//! Finds the oldest prepared transaction of each group, and reports those that hold their locks for too long.

use flotilla_proto::format;
use serde::Serialize;

use crate::health::groups::{GroupView, Groups, Statuses};
use crate::health::{ClusterView, Problem, ProblemKind, STUCK_MS_MIN, ShardHealth};

/// The prepared transaction that has held its locks in a group for longest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct OldestIntent {
    /// The shard in which it holds the locks.
    pub shard: u32,
    /// The number of keys that it has locked there.
    pub keys: u64,
    /// The shard that decides whether it commits.
    pub primary: u32,
    /// For how long it has held the locks, by the clock of the group's leader. `None` if that is unknown.
    pub age_ms: Option<u64>,
}

/// Returns the oldest intent that the leader of `group` reports. A follower may still have finished ones.
pub(super) fn oldest_intent(group: &GroupView, statuses: &Statuses) -> Option<OldestIntent> {
    let clock_ms = statuses.get(&group.leader?.0)?.clock_ms;
    let intents = group.shards().iter().filter_map(|status| {
        let intent = status.oldest_intent?;
        let age_ms = (intent.prepared_at_ms != 0).then(|| clock_ms.saturating_sub(intent.prepared_at_ms));
        Some(OldestIntent { shard: status.shard, keys: intent.keys, primary: intent.primary, age_ms })
    });
    intents.max_by_key(|intent| intent.age_ms)
}

/// Returns one problem for all groups whose oldest intent is stuck. It describes the oldest of those.
pub(super) fn problem(
    view: &ClusterView,
    groups: &Groups,
    statuses: &Statuses,
    shards: &[ShardHealth],
) -> Option<Problem> {
    let oldest = groups.values().filter_map(|group| Some((group.gid, oldest_intent(group, statuses)?)));
    let stuck: Vec<_> = oldest.filter(|(_, intent)| intent.age_ms >= Some(STUCK_MS_MIN)).collect();
    let &(_, OldestIntent { shard, primary, age_ms, .. }) = stuck.iter().max_by_key(|(_, it)| it.age_ms)?;
    // A status does not show whether the decision has not arrived or the participant has refused it.
    let next_step = match shards.get(primary as usize) {
        Some(ShardHealth { served: true, owner, .. }) => format!(
            "check that the leaders of these groups can reach the peer addresses of group {owner}; if they \
             log `cannot finish a transaction`, report it as a bug"
        ),
        _ => format!("restore the service of shard {primary}; the locks are then released automatically"),
    };
    let gids = || stuck.iter().map(|(gid, _)| *gid);
    let message = format!(
        "transactions keep keys locked in {}: the oldest, in shard {shard}, has not applied a decision of \
         its primary shard {primary}",
        format::groups(gids())
    );
    let problem = Problem::new(ProblemKind::TransactionStuck, message, next_step);
    Some(problem.in_groups(gids()).aged(view.now_ms, age_ms))
}
