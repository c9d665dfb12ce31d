//! Replays one key's facts in version order and checks the values.

use crate::byte_string::ByteString;
use crate::describe;
use crate::history::{Action, Expected, Operation};

use super::OpViolation;
use super::facts::{Fact, KeyFacts, VersionedFact, WriteEffect};
use super::presence::Presence;
use super::real_time_order::{Position, PositionKind};
use super::state::KeyState;
use super::unknown_ops::UnknownOps;

/// The result of replaying one key.
pub(super) struct KeyResult<'a> {
    /// The first violation found.
    pub(super) violation: Option<OpViolation<'a>>,
    /// The reason why the key could not be decided, if any.
    pub(super) undecided: Option<String>,
    /// The positions of the key's operations, including the unknown ones that were seen to take effect.
    pub(super) positions: Vec<Position<'a>>,
}

/// Checks that a key's reads and conditional writes are consistent with its writes.
pub(super) fn check_key(facts: KeyFacts<'_>) -> KeyResult<'_> {
    let KeyFacts { facts, unknown_ops, unversioned } = facts;
    let is_unambiguous = unknown_ops.is_unambiguous;
    let positions = facts.iter().map(position).collect();
    let mut replay = Replay { state: KeyState::new(), last_version: 0, effect: None, unknown_ops, positions };
    let mut violation = None;
    let mut presence = Presence::default();
    for at_version in facts.chunk_by(|fact, next| fact.version == next.version) {
        violation = replay.check_version(at_version).err();
        if violation.is_some() {
            break;
        }
        presence.record(at_version[0].version, replay.state.is_present());
    }
    let Replay { unknown_ops, positions, .. } = replay;
    // An unknown delete could explain a miss at any version, so skip the check if there is one.
    if violation.is_none() && !unknown_ops.any_removal_before(u64::MAX) {
        violation = presence.check_unversioned_misses(unversioned, &positions);
    }
    // With ambiguous unknown writes, the mismatch may come from attributing a value to the wrong write.
    if violation.is_some() && !is_unambiguous && !unknown_ops.all.is_empty() {
        let undecided =
            Some("found a mismatch, but the values of the unknown writes are ambiguous".to_owned());
        return KeyResult { violation: None, undecided, positions };
    }
    KeyResult { violation, undecided: None, positions }
}

fn position<'a>(fact: &VersionedFact<'a>) -> Position<'a> {
    let kind = match fact.fact {
        Fact::Changed(_) => PositionKind::Write,
        Fact::Absent => PositionKind::ShardCounter,
        Fact::Present(_) | Fact::NotAsExpected => PositionKind::KeyVersion,
    };
    Position { op: fact.op, version: fact.version, kind }
}

struct Replay<'a> {
    /// The value after `last_version`, assuming that no unknown operation has taken effect since.
    state: KeyState<'a>,
    /// The version of the latest write.
    last_version: u64,
    /// The effect of that write, if known.
    effect: Option<WriteEffect<'a>>,
    unknown_ops: UnknownOps<'a>,
    positions: Vec<Position<'a>>,
}

impl<'a> Replay<'a> {
    /// Checks all facts at one version and advances the state.
    fn check_version(&mut self, facts: &[VersionedFact<'a>]) -> Result<(), OpViolation<'a>> {
        let version = facts[0].version;
        if let [first, second, ..] = facts
            && second.is_write()
        {
            let message =
                format!("two writes have version {version}:{}", describe::operations([first.op, second.op]));
            return Err((second.op, message));
        }
        if version == 0 && facts[0].is_write() {
            let message = format!(
                "a write has version 0, but versions start at 1:{}",
                describe::operations([facts[0].op])
            );
            return Err((facts[0].op, message));
        }
        self.check_absences(facts)?;
        let is_present = facts.iter().any(|fact| matches!(fact.fact, Fact::Present(_)));
        match facts[0].fact {
            Fact::Changed(effect) => {
                self.check_precondition(&facts[0])?;
                self.state.apply(effect);
                self.last_version = version;
                self.effect = Some(effect);
            }
            _ if is_present => self.attribute_to_unknown_op(facts, version)?,
            _ => {}
        }
        facts.iter().try_for_each(|fact| self.check_fact(fact))
    }

    /// Checks that the key is not both absent and present at one version. A miss (a reply that finds the key
    /// absent) carries the shard's write counter, which equals the version of a write to this key only if
    /// that write deleted it or the value expired.
    fn check_absences(&self, facts: &[VersionedFact<'a>]) -> Result<(), OpViolation<'a>> {
        let Some(absent) = facts.iter().find(|fact| fact.fact == Fact::Absent) else { return Ok(()) };
        if self.unknown_ops.any_expiry_before(absent.op.returned_ns.unwrap_or(u64::MAX)) {
            return Ok(());
        }
        let contradicts = |fact: &&VersionedFact<'a>| match fact.fact {
            Fact::Changed(effect) => effect != WriteEffect::Remove,
            Fact::Present(_) => true,
            Fact::Absent | Fact::NotAsExpected => false,
        };
        match facts.iter().find(contradicts) {
            Some(other) => Err((
                absent.op,
                format!(
                    "at version {} the key is both present and absent:{}",
                    absent.version,
                    describe::operations([other.op, absent.op])
                ),
            )),
            None => Ok(()),
        }
    }

    /// Finds the unknown write behind a version that was read but that no acknowledged write produced.
    fn attribute_to_unknown_op(
        &mut self,
        facts: &[VersionedFact<'a>],
        version: u64,
    ) -> Result<(), OpViolation<'a>> {
        let by_return = |fact: &&VersionedFact<'a>| fact.op.returned_ns.unwrap_or(u64::MAX);
        let first = facts.iter().min_by_key(by_return).expect("each version has at least one fact");
        let until = by_return(&first);
        let read =
            facts.iter().find_map(|fact| if let Fact::Present(value) = fact.fact { value } else { None });
        self.last_version = version;
        self.effect = None;
        let Some(value) = read else {
            if !self.unknown_ops.any_write_before(until) {
                let message =
                    format!("no write produced version {version}:{}", describe::operations([first.op]));
                return Err((first.op, message));
            }
            self.state = KeyState::present_unread();
            return Ok(());
        };
        match self.unknown_ops.writer_of(value, until) {
            Ok(writer) => self.apply_unknown_write(writer, version, first.op),
            Err(0) => {
                let message = format!(
                    "no write produced version {version} with this value:{}",
                    describe::operations([first.op])
                );
                Err((first.op, message))
            }
            Err(_) => {
                self.state = KeyState::exactly(Some(value));
                Ok(())
            }
        }
    }

    fn apply_unknown_write(
        &mut self,
        writer: usize,
        version: u64,
        seen_by: &'a Operation,
    ) -> Result<(), OpViolation<'a>> {
        let unknown = &mut self.unknown_ops.all[writer];
        let op = unknown.op;
        let effect = unknown.effect;
        if std::mem::replace(&mut unknown.used, true) {
            let message = format!("an operation took effect twice:{}", describe::operations([op, seen_by]));
            return Err((seen_by, message));
        }
        self.positions.push(Position { op, version, kind: PositionKind::Write });
        self.state.apply(effect);
        self.effect = Some(effect);
        Ok(())
    }

    /// Checks that the precondition of a successful swap or delete held just before it.
    fn check_precondition(&mut self, fact: &VersionedFact<'a>) -> Result<(), OpViolation<'a>> {
        let op = fact.op;
        let until = fact.op.returned_ns.unwrap_or(u64::MAX);
        match &op.action {
            Action::Delete => self.check_present(op, until),
            Action::Swap { expected: Expected::Absent, .. } => self.check_absent(op, until),
            Action::Swap { expected: Expected::Value(value), .. } => {
                self.check_value(value, fact, fact.version)
            }
            Action::Swap { expected: Expected::Version(version), .. } => {
                if self.last_version != *version
                    && (self.last_version > *version || !self.unknown_ops.any_before(until))
                {
                    let message =
                        format!("a swap succeeded although the key had version {}", self.last_version);
                    return Err((op, format!("{message}:{}", describe::operations([op]))));
                }
                self.check_present(op, until)
            }
            Action::Get | Action::Put { .. } | Action::Append { .. } => Ok(()),
            Action::Increment { .. } | Action::Expire { .. } => Ok(()),
        }
    }

    fn check_present(&self, op: &'a Operation, until: u64) -> Result<(), OpViolation<'a>> {
        if self.state.is_present() || self.unknown_ops.any_write_before(until) {
            return Ok(());
        }
        Err((
            op,
            format!(
                "the key did not exist before version {}:{}",
                self.version_after(op),
                describe::operations([op])
            ),
        ))
    }

    fn check_absent(&mut self, op: &'a Operation, until: u64) -> Result<(), OpViolation<'a>> {
        if !self.state.is_present() {
            return Ok(());
        }
        if self.unknown_ops.any_removal_before(until) {
            self.state = KeyState::new();
            return Ok(());
        }
        let message = format!("the key has existed since version {} and was not deleted", self.last_version);
        Err((op, format!("{message}:{}", describe::operations([op]))))
    }

    /// Checks that the key can have had `value` just before `version` (for a swap) or at it (for a read).
    /// Marks the unknown operations needed to explain the value as used.
    fn check_value(
        &mut self,
        value: &'a ByteString,
        fact: &VersionedFact<'a>,
        version: u64,
    ) -> Result<(), OpViolation<'a>> {
        let op = fact.op;
        let until = fact.op.returned_ns.unwrap_or(u64::MAX);
        if !self.state.may_equal(value) {
            let Some(used) = self.state.explain(value, &self.unknown_ops, until) else {
                let message = format!(
                    "at version {} the value cannot be {}",
                    self.last_version,
                    describe::value(value)
                );
                return Err((op, format!("{message}, which contradicts:{}", describe::operations([op]))));
            };
            for at in used {
                self.unknown_ops.all[at].used = true;
                let op = self.unknown_ops.all[at].op;
                self.positions.push(Position { op, version: version - 1, kind: PositionKind::AtMost });
            }
        }
        self.state = KeyState::exactly(Some(value));
        Ok(())
    }

    /// Checks a read, a miss or a refused swap against the state at its version.
    fn check_fact(&mut self, fact: &VersionedFact<'a>) -> Result<(), OpViolation<'a>> {
        let op = fact.op;
        let until = fact.op.returned_ns.unwrap_or(u64::MAX);
        match fact.fact {
            Fact::Present(None) if self.effect == Some(WriteEffect::Remove) => {
                let message =
                    format!("the key was deleted at version {} but found at that version", fact.version);
                Err((op, format!("{message}:{}", describe::operations([op]))))
            }
            Fact::Changed(_) | Fact::Present(None) => Ok(()),
            Fact::Present(Some(value)) => self.check_read_matches_write(value, fact),
            Fact::Absent => self.check_absent(op, until),
            Fact::NotAsExpected => self.check_refused_swap(fact, until),
        }
    }

    /// Checks that the write that produced a version can have produced the value read at that version.
    fn check_read_matches_write(
        &mut self,
        value: &'a ByteString,
        fact: &VersionedFact<'a>,
    ) -> Result<(), OpViolation<'a>> {
        let matches_write = match self.effect {
            Some(WriteEffect::Set(text)) => text == value,
            Some(WriteEffect::Append(text)) => value.bytes().ends_with(text.bytes()),
            Some(WriteEffect::Remove) => false,
            None => true,
        };
        if matches_write {
            return self.check_value(value, fact, fact.version);
        }
        let message =
            format!("the value read at version {} does not match that version's write", fact.version);
        Err((fact.op, format!("{message}:{}", describe::operations([fact.op]))))
    }

    /// Checks that the condition of a refused swap can have been false.
    fn check_refused_swap(&self, fact: &VersionedFact<'a>, until: u64) -> Result<(), OpViolation<'a>> {
        let Action::Swap { expected, .. } = &fact.op.action else { return Ok(()) };
        // The reply carries the version of the latest write, and that write left the key present.
        let is_at = self.last_version == fact.version && self.state.is_present();
        let is_violation = match expected {
            Expected::Value(value) if is_at => self.state.must_equal(value),
            Expected::Version(version) if is_at => *version == fact.version,
            // Any other version implies an absent key, unless an unknown operation intervened.
            _ if self.state.is_present() && !is_at => !self.unknown_ops.any_before(until),
            _ => false,
        };
        if !is_violation {
            return Ok(());
        }
        let message =
            format!("a swap was refused although its condition held at version {}", self.last_version);
        Err((fact.op, format!("{message}:{}", describe::operations([fact.op]))))
    }

    fn version_after(&self, op: &Operation) -> u64 {
        crate::model::reply_of(op).and_then(|reply| reply.version).unwrap_or(self.last_version)
    }
}
