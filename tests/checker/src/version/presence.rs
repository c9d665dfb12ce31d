//! Checks *unversioned misses*: operations that found a key absent and whose reply carries no version.

use crate::describe;
use crate::history::Operation;

use super::OpViolation;
use super::real_time_order::{MaxAcknowledged, Position, PositionKind};

/// Whether the key exists from each version on, sorted by version.
#[derive(Debug, Default)]
pub(super) struct Presence(Vec<(u64, bool)>);

impl Presence {
    /// Records the key's presence at `version`. Must be called in version order.
    pub(super) fn record(&mut self, version: u64, is_present: bool) {
        self.0.push((version, is_present));
    }

    /// Returns the first version at or after `version` at which the key is absent.
    fn absent_from(&self, version: u64) -> Option<u64> {
        let after = self.0.partition_point(|(from, _)| *from <= version);
        if after == 0 || !self.0[after - 1].1 {
            return Some(version);
        }
        self.0[after..].iter().find(|(_, is_present)| !is_present).map(|(from, _)| *from)
    }

    /// Assigns each unversioned miss a version at which the key was absent and that respects real time, and
    /// reports the first miss that has none. Greedily picks the earliest version, which constrains later
    /// misses least.
    pub(super) fn check_unversioned_misses<'a>(
        &self,
        mut unversioned: Vec<&'a Operation>,
        positions: &[Position<'a>],
    ) -> Option<OpViolation<'a>> {
        if unversioned.is_empty() {
            return None;
        }
        unversioned.sort_by_key(|op| op.called_ns);
        let max_acknowledged = MaxAcknowledged::new(positions.iter().filter_map(Position::acknowledged));
        let limits = VersionUpperBounds::new(positions);
        let mut placed: Vec<(u64, u64)> = Vec::new();
        for op in unversioned {
            let before = placed.iter().filter(|(returned, _)| *returned < op.called_ns).map(|(_, at)| *at);
            let seen = max_acknowledged.before(op.called_ns).map_or(0, |(version, _)| version);
            let earliest = before.max().unwrap_or_default().max(seen);
            let returned = op.returned_ns.unwrap_or(u64::MAX);
            let limit = limits.after(returned);
            match self.absent_from(earliest).filter(|at| *at <= limit) {
                Some(at) => placed.push((returned, at)),
                None => {
                    let message =
                        format!("the key was not found, although it existed from version {earliest} on");
                    return Some((op, format!("{message}:{}", describe::operations([op]))));
                }
            }
        }
        None
    }
}

/// For each call time, the highest version at which an operation that returned before it can be linearized.
/// Sorted by call time.
struct VersionUpperBounds(Vec<(u64, u64)>);

impl VersionUpperBounds {
    fn new(positions: &[Position<'_>]) -> Self {
        let limit = |position: &Position<'_>| match position.kind {
            PositionKind::Write => position.version.saturating_sub(1),
            PositionKind::ShardCounter | PositionKind::KeyVersion | PositionKind::AtMost => position.version,
        };
        let acknowledged = positions.iter().filter(|position| position.acknowledged().is_some());
        let mut all: Vec<(u64, u64)> =
            acknowledged.map(|position| (position.op.called_ns, limit(position))).collect();
        all.sort_unstable();
        for at in (1..all.len()).rev() {
            all[at - 1].1 = all[at - 1].1.min(all[at].1);
        }
        Self(all)
    }

    fn after(&self, returned: u64) -> u64 {
        let from = self.0.partition_point(|(called, _)| *called <= returned);
        self.0.get(from).map_or(u64::MAX, |(_, limit)| *limit)
    }
}
