//! Reports why the groups that this node leads refuse writes.
//!
//! A distrusted clock and full idempotency records show in the replica's state. The many limits that end in
//! `OVERLOADED` are not listed here: the node reports the refusals themselves, once they have lasted.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::kv_v1::write_refusal::Cause;
use flotilla_proto::kv_v1::{Code, RefusalCause, Reply, WriteRefusal};
use flotilla_types::{GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::NodeContext;

/// How long a group must have refused writes for that to be reported. Clients retry through shorter periods.
const DURATION_MIN: Duration = Duration::from_secs(5);
/// A period of refusals ends after this long without one. It exceeds the time for which a client backs off.
const GAP_MAX: Duration = Duration::from_secs(15);

/// The latest period in which each group has refused writes at a limit.
#[derive(Default)]
pub struct RefusedWrites(Mutex<BTreeMap<GroupId, Period>>);

struct Period {
    first: Instant,
    last: Instant,
    message: String,
}

impl RefusedWrites {
    /// Records the final reply of group `gid` to a write, if that is a refusal at a limit.
    pub(crate) fn record(&self, gid: GroupId, reply: &Reply, now: Instant) {
        let is_at_limit = matches!(reply.code(), Code::Overloaded | Code::IdempotencyKeysFull);
        // A lost quorum is reported by itself, and a named cause is a conflict between clients.
        if !is_at_limit || reply.no_quorum || reply.cause() != RefusalCause::Unspecified {
            return;
        }
        let mut periods = self.0.lock();
        periods.retain(|_, period| now - period.last <= GAP_MAX);
        let period = periods.entry(gid).or_insert(Period { first: now, last: now, message: String::new() });
        period.last = now;
        period.message.clone_from(&reply.message);
    }

    fn lasting(&self, gid: GroupId) -> Option<WriteRefusal> {
        let periods = self.0.lock();
        let Period { first, last, message } = periods.get(&gid)?;
        (*last - *first >= DURATION_MIN && last.elapsed() <= GAP_MAX).then(|| WriteRefusal {
            error: message.clone(),
            age_ms: u64::try_from(first.elapsed().as_millis()).unwrap_or(u64::MAX),
            ..refusal(gid, Cause::Limit)
        })
    }
}

fn refusal(gid: GroupId, cause: Cause) -> WriteRefusal {
    WriteRefusal { gid: gid.get(), cause: cause.into(), ..WriteRefusal::default() }
}

impl NodeContext {
    /// Returns the reasons for which the groups that this node leads refuse writes.
    pub(super) fn write_refusals(&self) -> Vec<WriteRefusal> {
        let now_ms = self.store.clock_ms();
        let mut found = Vec::new();
        for group in self.replicas.shard_groups() {
            if !group.is_leader() || group.is_read_blocked() {
                continue;
            }
            let gid = group.id().gid;
            found.extend(group.distrusts_clock().then(|| refusal(gid, Cause::Clock)));
            let full = group.machine().shards_full_of_idempotency_keys(now_ms);
            if full.is_empty() {
                found.extend(self.refused_writes.lasting(gid));
            } else {
                let shards = full.into_iter().map(ShardId::get).collect();
                found.push(WriteRefusal { shards, ..refusal(gid, Cause::IdempotencyKeys) });
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn refusals_are_reported_from_when_they_have_lasted_until_they_have_ended() {
        let refused = RefusedWrites::default();
        let gid = GroupId(1);
        for (wait_seconds, code, age_seconds) in [
            (0, Code::Overloaded, None),
            (6, Code::WrongGroup, None),
            (1, Code::Overloaded, Some(7)),
            (15, Code::Ok, Some(22)),
            (1, Code::Ok, None),
            (1, Code::Overloaded, None),
        ] {
            tokio::time::advance(Duration::from_secs(wait_seconds)).await;
            refused.record(gid, &Reply { code: code.into(), ..Reply::default() }, Instant::now());
            assert_eq!(refused.lasting(gid).map(|found| found.age_ms / 1000), age_seconds, "{code:?}");
        }
    }
}
