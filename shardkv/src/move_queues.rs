//! An index of the shards that are moving, by config and by what the leader has to do for them.
//!
//! One `Join` may start thousands of moves. With this index, a step of one move costs the same however many
//! others wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flotilla_types::{ConfigNum, GroupId, ShardId};

use crate::state::{Phase, ShardState};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Queue {
    /// Shards that leave this group. The target drives their moves. A sealed shard's keys no longer expire.
    Outgoing { is_sealed: bool },
    /// Incoming shards that have a chunk installed. Writers may be waiting for their handoff.
    Started,
    /// Incoming shards that have no chunk yet, by source.
    Waiting(GroupId),
}

/// The shards in `Pulling` or `BePulling`. Cheap to clone.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct MoveQueues(Arc<BTreeMap<(ConfigNum, Queue), Arc<BTreeSet<ShardId>>>>);

fn queue_of(state: &ShardState) -> Option<(ConfigNum, Queue)> {
    let queue = match &state.phase {
        Some(Phase::Pulling(pulling)) if pulling.cursor.is_none() => Queue::Waiting(GroupId(pulling.from)),
        Some(Phase::Pulling(_)) => Queue::Started,
        Some(Phase::BePulling(moving)) => Queue::Outgoing { is_sealed: moving.sealed },
        Some(Phase::Serving(_)) | None => return None,
    };
    Some((state.move_config()?, queue))
}

impl MoveQueues {
    /// Records that the state of `shard` changes from `before` to `after`.
    pub(crate) fn update(&mut self, shard: ShardId, before: &ShardState, after: &ShardState) {
        let from = queue_of(before);
        let to = queue_of(after);
        if from == to {
            return;
        }
        let queues = Arc::make_mut(&mut self.0);
        if let Some(from) = from
            && let Some(shards) = queues.get_mut(&from)
        {
            Arc::make_mut(shards).remove(&shard);
            if shards.is_empty() {
                queues.remove(&from);
            }
        }
        if let Some(to) = to {
            Arc::make_mut(queues.entry(to).or_default()).insert(shard);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all moving shards, in order.
    pub(crate) fn shards(&self) -> BTreeSet<ShardId> {
        self.0.values().flat_map(|shards| shards.iter().copied()).collect()
    }

    /// Returns the config that started the oldest move.
    pub(crate) fn oldest_config(&self) -> Option<ConfigNum> {
        self.0.first_key_value().map(|((config, _), _)| *config)
    }

    /// Returns the incoming shards that have started, and up to `waiting_max` others of each config and
    /// source.
    pub(crate) fn pulls(&self, waiting_max: usize) -> impl Iterator<Item = ShardId> {
        self.0.iter().flat_map(move |((_, queue), shards)| {
            let count = match queue {
                Queue::Outgoing { .. } => 0,
                Queue::Started => shards.len(),
                Queue::Waiting(_) => waiting_max,
            };
            shards.iter().copied().take(count)
        })
    }

    /// Returns whether no shard has changed its queue since `before` was cloned, in constant time.
    pub(crate) fn is_unchanged_since(&self, before: &Self) -> bool {
        Arc::ptr_eq(&self.0, &before.0)
    }
}
