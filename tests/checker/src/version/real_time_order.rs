//! Checks that the order given by versions and configs is consistent with real time.

use std::collections::BTreeMap;

use crate::describe;
use crate::history::Operation;
use crate::model::reply_of;

use super::OpViolation;

/// An operation's place in the version order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position<'a> {
    pub(super) op: &'a Operation,
    /// The version that the operation read or wrote. For [`PositionKind::AtMost`], an upper bound.
    pub(super) version: u64,
    pub(super) kind: PositionKind,
}

/// The relation between an operation's linearization point and its version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PositionKind {
    /// The operation advanced the shard's write counter to this version.
    Write,
    /// The shard's write counter was exactly this version.
    ShardCounter,
    /// The key had this version, so the shard's write counter was at least as high.
    KeyVersion,
    /// An unknown operation that took effect at or before this version.
    AtMost,
}

/// Checks the real-time order of one key's operations.
pub(super) fn check_key<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    check_real_time_order(positions, |_| true)
}

/// Checks version uniqueness and real-time order across all keys of a shard. A read of an existing key may
/// return an old version, so it constrains later operations but is not constrained itself.
pub(super) fn check_shard<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    check_unique_versions(positions).or_else(|| {
        check_real_time_order(positions, |position| {
            matches!(position.kind, PositionKind::Write | PositionKind::ShardCounter)
        })
    })
}

/// Checks the configs and gids in a shard's replies, including replies without a version.
pub(super) fn check_config_and_group<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    check_single_owner(operations).or_else(|| check_config_order(operations))
}

fn check_unique_versions<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    let writes = positions.iter().filter(|position| position.kind == PositionKind::Write);
    // Copy the sort keys out of the operations to avoid a cache miss per comparison.
    let mut writes: Vec<_> =
        writes.map(|position| (position.version, position.op.called_ns, position.op)).collect();
    writes.sort_by_key(|(version, called_ns, _)| (*version, *called_ns));
    let pair = writes.windows(2).find(|pair| pair[0].0 == pair[1].0)?;
    let [(version, _, first), (_, _, second)] = pair else { return None };
    let message =
        format!("two writes to one shard have version {version}:{}", describe::operations([*first, *second]));
    Some((*second, message))
}

impl<'a> Position<'a> {
    /// Returns `(return time, version, operation)` if the operation was acknowledged.
    pub(super) fn acknowledged(&self) -> Option<(u64, u64, &'a Operation)> {
        reply_of(self.op)?;
        Some((self.op.returned_ns?, self.version, self.op))
    }
}

/// The running maximum of a number (a version or config) in replies, as
/// `(return time, maximum, operation that returned it)`, sorted by time.
pub(super) struct MaxAcknowledged<'a>(Vec<(u64, u64, &'a Operation)>);

impl<'a> MaxAcknowledged<'a> {
    pub(super) fn new(numbers: impl Iterator<Item = (u64, u64, &'a Operation)>) -> Self {
        let mut all: Vec<_> = numbers.collect();
        all.sort_by_key(|(returned, number, _)| (*returned, *number));
        for at in 1..all.len() {
            if all[at - 1].1 > all[at].1 {
                all[at].1 = all[at - 1].1;
                all[at].2 = all[at - 1].2;
            }
        }
        Self(all)
    }

    /// Returns the highest number acknowledged before `called`, and its operation.
    pub(super) fn before(&self, called: u64) -> Option<(u64, &'a Operation)> {
        let until = self.0.partition_point(|(returned, ..)| *returned < called);
        until.checked_sub(1).map(|at| (self.0[at].1, self.0[at].2))
    }
}

/// Checks that no position selected by `is_bound` precedes a version that was acknowledged before its call.
fn check_real_time_order<'a>(
    positions: &[Position<'a>],
    is_bound: impl Fn(&Position) -> bool,
) -> Option<OpViolation<'a>> {
    let acknowledged = MaxAcknowledged::new(positions.iter().filter_map(Position::acknowledged));
    for position in positions.iter().filter(|position| is_bound(position)) {
        let Some((seen, earlier)) = acknowledged.before(position.op.called_ns) else { continue };
        let is_ordered = if position.kind == PositionKind::Write {
            position.version > seen
        } else {
            position.version >= seen
        };
        if !is_ordered {
            let message = match position.kind {
                PositionKind::AtMost => {
                    format!("an operation took effect before version {seen} but was called after it")
                }
                _ => {
                    format!("version {} is stale: {seen} was acknowledged before the call", position.version)
                }
            };
            return Some((
                position.op,
                format!("{message}:{}", describe::operations([earlier, position.op])),
            ));
        }
    }
    None
}

/// Returns `(return time, config, operation)` for each reply that carries a config.
fn configs<'a>(operations: &[&'a Operation]) -> impl Iterator<Item = (u64, u64, &'a Operation)> {
    operations.iter().filter_map(|op| Some((op.returned_ns?, reply_of(op)?.config?, *op)))
}

fn check_config_order<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    let acknowledged = MaxAcknowledged::new(configs(operations));
    configs(operations).find_map(|(_, config, op)| {
        let (seen, earlier) = acknowledged.before(op.called_ns).filter(|(seen, _)| config < *seen)?;
        let message = format!("config {config} is stale: {seen} was acknowledged before the call");
        Some((op, format!("{message}:{}", describe::operations([earlier, op]))))
    })
}

fn check_single_owner<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    let mut groups: BTreeMap<u64, (u64, &Operation)> = BTreeMap::new();
    configs(operations).find_map(|(_, config, op)| {
        let gid = reply_of(op)?.gid?;
        let (other, earlier) = *groups.entry(config).or_insert((gid, op));
        let message = format!("groups {other} and {gid} both replied for one shard at config {config}");
        (other != gid).then(|| (op, format!("{message}:{}", describe::operations([earlier, op]))))
    })
}
