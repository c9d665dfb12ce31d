//! The order by versions against real time.

use std::collections::BTreeMap;

use crate::describe;
use crate::history::Operation;
use crate::model::reply_of;

use super::OpViolation;

/// Where an operation stands in the order.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position<'a> {
    pub(super) op: &'a Operation,
    /// The version it answered or left; for what is only known to have acted before a version, one less.
    pub(super) version: u64,
    /// How it stands to that version.
    pub(super) kind: PositionKind,
}

/// What a version says of the moment of its operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PositionKind {
    /// The shard had just counted this far.
    Write,
    /// The shard had counted exactly this far.
    ShardCounter,
    /// The key had this version: the shard had counted at least this far.
    KeyVersion,
    /// It acted when the key's version was at most this.
    AtMost,
}

/// What is wrong with the order of one key.
pub(super) fn check_key<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    check_real_time_order(positions, |_| true)
}

/// What is wrong with the order of all keys of a shard. The version of a key that is there says little of other keys.
pub(super) fn check_shard<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    check_unique_versions(positions).or_else(|| {
        check_real_time_order(positions, |position| {
            matches!(position.kind, PositionKind::Write | PositionKind::ShardCounter)
        })
    })
}

/// What is wrong with who answered for a shard, and at which configuration. Also an answer that has no place says that.
pub(super) fn check_config_and_group<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    check_single_owner(operations).or_else(|| check_config_order(operations))
}

fn check_unique_versions<'a>(positions: &[Position<'a>]) -> Option<OpViolation<'a>> {
    let changes = positions.iter().filter(|position| position.kind == PositionKind::Write);
    // With their calls at hand: operations lie far apart in memory.
    let mut changes: Vec<_> =
        changes.map(|position| (position.version, position.op.called_ns, position.op)).collect();
    changes.sort_by_key(|(version, called_ns, _)| (*version, *called_ns));
    let pair = changes.windows(2).find(|pair| pair[0].0 == pair[1].0)?;
    let [(version, _, first), (_, _, second)] = pair else { return None };
    let message = format!(
        "two changes of one shard carry version {version}:{}",
        describe::operations([*first, *second])
    );
    Some((*second, message))
}

impl<'a> Position<'a> {
    /// When its version was heard, if it was.
    pub(super) fn acknowledged(&self) -> Option<(u64, u64, &'a Operation)> {
        reply_of(self.op)?;
        Some((self.op.returned_ns?, self.version, self.op))
    }
}

/// The greatest number answered before each moment, with who answered it.
pub(super) struct MaxAcknowledged<'a>(Vec<(u64, u64, &'a Operation)>);

impl<'a> MaxAcknowledged<'a> {
    pub(super) fn new(numbers: impl Iterator<Item = (u64, u64, &'a Operation)>) -> Self {
        let mut all: Vec<_> = numbers.collect();
        all.sort_by_key(|(returned, number, _)| (*returned, *number));
        for at in 1..all.len() {
            if all[at - 1].1 > all[at].1 {
                (all[at].1, all[at].2) = (all[at - 1].1, all[at - 1].2);
            }
        }
        Self(all)
    }

    pub(super) fn before(&self, called: u64) -> Option<(u64, &'a Operation)> {
        let until = self.0.partition_point(|(returned, ..)| *returned < called);
        until.checked_sub(1).map(|at| (self.0[at].1, self.0[at].2))
    }
}

/// Nobody stands before what was answered before his call.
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
                    format!("it acted before version {seen}, which was answered before it was called")
                }
                _ => format!("version {} goes back: {seen} was answered before the call", position.version),
            };
            return Some((
                position.op,
                format!("{message}:{}", describe::operations([earlier, position.op])),
            ));
        }
    }
    None
}

/// A configuration of which somebody answered, for each answer that says so.
fn configs<'a>(operations: &[&'a Operation]) -> impl Iterator<Item = (u64, u64, &'a Operation)> {
    operations.iter().filter_map(|op| Some((op.returned_ns?, reply_of(op)?.config?, *op)))
}

fn check_config_order<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    let acknowledged = MaxAcknowledged::new(configs(operations));
    configs(operations).find_map(|(_, config, op)| {
        let (seen, earlier) = acknowledged.before(op.called_ns).filter(|(seen, _)| config < *seen)?;
        let message = format!("config {config} goes back: {seen} was answered before the call");
        Some((op, format!("{message}:{}", describe::operations([earlier, op]))))
    })
}

fn check_single_owner<'a>(operations: &[&'a Operation]) -> Option<OpViolation<'a>> {
    let mut groups: BTreeMap<u64, (u64, &Operation)> = BTreeMap::new();
    configs(operations).find_map(|(_, config, op)| {
        let gid = reply_of(op)?.gid?;
        let (other, earlier) = *groups.entry(config).or_insert((gid, op));
        let message = format!("groups {other} and {gid} both answered for one shard at config {config}");
        (other != gid).then(|| (op, format!("{message}:{}", describe::operations([earlier, op]))))
    })
}
