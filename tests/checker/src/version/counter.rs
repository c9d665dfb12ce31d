//! Replays a *counter*: a key that is incremented, or whose TTL is changed.
//!
//! Increments write no unique token. Instead, the difference between two values that were seen must be the
//! sum of the acknowledged increments between them and of some unknown ones, each used at most once.

use crate::describe;
use crate::history::{Action, OpOutcome, OpReply, Operation};
use crate::model::{integer, is_relevant, reply_of};

use super::presence::Presence;
use super::real_time_order::{Position, PositionKind};
use super::replay::KeyResult;

/// The most unknown increments whose subsets are tried.
const UNKNOWN_MAX: usize = 14;

/// Returns whether a key with these operations must be checked by this module.
pub(super) fn is_counter(operations: &[&Operation]) -> bool {
    operations.iter().any(|op| is_relevant(op) && is_counter_write(&op.action))
}

fn is_counter_write(action: &Action) -> bool {
    matches!(action, Action::Increment { .. } | Action::Expire { .. })
}

/// Why a replay ended early.
enum Stop {
    Violation(String),
    Undecided(&'static str),
}

/// Checks that the values of a counter follow from its increments.
pub(super) fn check_key<'a>(operations: &[&'a Operation]) -> KeyResult<'a> {
    let mut result = KeyResult { violation: None, undecided: None, positions: Vec::new() };
    let is_other = |op: &&Operation| op.action != Action::Get && !is_counter_write(&op.action);
    if operations.iter().any(|op| is_relevant(op) && is_other(op)) {
        result.undecided = Some("a counter also has writes of other kinds".to_owned());
        return result;
    }
    let mut unversioned = Vec::new();
    for (op, reply) in operations.iter().filter_map(|op| Some((*op, reply_of(op)?))) {
        match (reply.version, position_kind(op, reply)) {
            (Some(version), kind) => result.positions.push(Position { op, version, kind }),
            (None, PositionKind::ShardCounter) => unversioned.push(op),
            (None, _) => result.undecided = Some("a reply with a value has no version".to_owned()),
        }
    }
    if result.undecided.is_some() {
        return result;
    }
    result.positions.sort_by_key(|position| (position.version, position.kind != PositionKind::Write));
    let unknown = operations.iter().filter(|op| matches!(op.outcome, OpOutcome::Unknown { .. }));
    let unknown = unknown.copied().filter(|op| is_relevant(op)).collect();
    let mut counter = Counter { unknown, ..Counter::default() };
    let mut presence = Presence::default();
    for position in &result.positions {
        match counter.step(position) {
            Ok(()) => presence.record(position.version, counter.exists),
            Err(Stop::Undecided(reason)) => {
                return KeyResult { undecided: Some(reason.to_owned()), ..result };
            }
            Err(Stop::Violation(message)) => {
                let message = format!("{message}:{}", describe::operations([position.op]));
                return KeyResult { violation: Some((position.op, message)), ..result };
            }
        }
    }
    result.violation = presence.check_unversioned_misses(unversioned, &result.positions);
    result
}

fn position_kind(op: &Operation, reply: &OpReply) -> PositionKind {
    match op.action {
        Action::Get if reply.value.is_some() => PositionKind::KeyVersion,
        Action::Get => PositionKind::ShardCounter,
        _ if reply.done => PositionKind::Write,
        _ => PositionKind::ShardCounter,
    }
}

#[derive(Default)]
struct Counter<'a> {
    exists: bool,
    /// The latest value that was seen, and the version that had it.
    value: i64,
    value_version: u64,
    /// The latest version of the key.
    version: u64,
    /// The unknown writes that have not been seen to take effect.
    unknown: Vec<&'a Operation>,
}

impl Counter<'_> {
    fn step(&mut self, position: &Position<'_>) -> Result<(), Stop> {
        let Position { op, version, kind } = *position;
        let violation = |message: &str| Err(Stop::Violation(message.to_owned()));
        if kind == PositionKind::ShardCounter {
            return if self.exists { violation("the counter exists and was not deleted") } else { Ok(()) };
        }
        let until = op.returned_ns.unwrap_or(u64::MAX);
        let may_have_run = |unknown: &&&Operation| unknown.called_ns <= until;
        let is_increment = |op: &&Operation| matches!(op.action, Action::Increment { .. });
        let may_exist = self.exists || self.unknown.iter().filter(may_have_run).any(is_increment);
        if !may_exist && !is_increment(&op) {
            return violation("no increment has created the counter");
        }
        let is_new_version = version != self.version;
        if kind == PositionKind::Write && !is_new_version {
            return violation("another write has the same version");
        }
        let has_unknown_expire = self.unknown.iter().filter(may_have_run).any(|op| !is_increment(op));
        let existed = std::mem::replace(&mut self.exists, true);
        self.version = version;
        let delta = match op.action {
            Action::Expire { .. } => return Ok(()),
            Action::Increment { delta } => delta,
            _ => 0,
        };
        let Some(value) = reply_of(op).and_then(|reply| integer(reply.value.as_ref()?.bytes())) else {
            return violation("the value is not an integer");
        };
        let missing = i128::from(value) - i128::from(delta) - i128::from(self.value);
        if self.value_version == version && missing != 0 {
            return violation("another reply has the same version and a different value");
        }
        if self.value_version != version {
            // A version that was only read was produced by an unknown write.
            let needs_one = kind != PositionKind::Write && is_new_version && !(existed && has_unknown_expire);
            self.use_unknown_increments(missing, until, needs_one)?;
        }
        self.value = value;
        self.value_version = version;
        Ok(())
    }

    /// Uses up the unknown increments, called by time `until`, whose deltas add up to `sum`.
    fn use_unknown_increments(&mut self, sum: i128, until: u64, needs_one: bool) -> Result<(), Stop> {
        let candidate = |(index, op): (usize, &&Operation)| match op.action {
            Action::Increment { delta } if op.called_ns <= until => Some((index, i128::from(delta))),
            _ => None,
        };
        let candidates: Vec<_> = self.unknown.iter().enumerate().filter_map(candidate).collect();
        if candidates.len() > UNKNOWN_MAX {
            return Err(Stop::Undecided("too many increments have an unknown outcome"));
        }
        let members = |set: u32| candidates.iter().enumerate().filter(move |(bit, _)| (set >> bit) & 1 == 1);
        let mut sets = (u32::from(needs_one)..1 << candidates.len())
            .filter(|set| members(*set).map(|(_, (_, delta))| delta).sum::<i128>() == sum);
        match (sets.next(), sets.next()) {
            (Some(set), None) => {
                for (_, (index, _)) in members(set).rev() {
                    self.unknown.remove(*index);
                }
                Ok(())
            }
            (Some(_), Some(_)) => Err(Stop::Undecided("the deltas of the unknown increments are ambiguous")),
            (None, _) => Err(Stop::Violation(format!(
                "the counter was {} at version {}, and no increments explain a change by {sum} since",
                self.value, self.value_version
            ))),
        }
    }
}
