//! Converts the replies for one key into facts about the key at specific versions.

use crate::byte_string::ByteString;
use crate::expiry;
use crate::history::{Action, Expected, OpOutcome, OpReply, Operation};

use super::unknown_ops::UnknownOps;

/// The effect of a write on the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteEffect<'a> {
    /// Replaces the value.
    Set(&'a ByteString),
    /// Appends to the value.
    Append(&'a ByteString),
    /// Deletes the key.
    Remove,
}

/// The information that a reply gives about the key at the reply's version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fact<'a> {
    /// A write produced this version.
    Changed(WriteEffect<'a>),
    /// The key existed. Holds the value if it was read.
    Present(Option<&'a ByteString>),
    /// The key was absent when the shard's write counter had this value.
    Absent,
    /// A swap's condition failed. The key may have been present or absent.
    NotAsExpected,
}

/// A fact, with its version and the operation that established it.
#[derive(Clone, Copy, Debug)]
pub(super) struct VersionedFact<'a> {
    pub(super) version: u64,
    pub(super) fact: Fact<'a>,
    pub(super) op: &'a Operation,
}

/// All facts about one key.
pub(super) struct KeyFacts<'a> {
    /// Sorted by version. Within a version the write comes first and, if the key can expire, absences come
    /// last.
    pub(super) facts: Vec<VersionedFact<'a>>,
    /// The unknown operations that may have modified the key.
    pub(super) unknown_ops: UnknownOps<'a>,
    /// The operations that found the key absent but carry no version: deletes, and reads in transactions and
    /// scans.
    pub(super) unversioned: Vec<&'a Operation>,
}

impl<'a> KeyFacts<'a> {
    /// Returns `None` if an acknowledged write has no version and therefore cannot be ordered.
    pub(super) fn new(operations: &[&'a Operation]) -> Option<Self> {
        let mut facts = Vec::with_capacity(operations.len());
        let mut unknown = Vec::new();
        let mut unversioned = Vec::new();
        for op in operations.iter().copied() {
            match &op.outcome {
                OpOutcome::Fail { .. } => {}
                OpOutcome::Unknown { .. } => unknown.extend(effect(&op.action).map(|effect| (op, effect))),
                OpOutcome::Ok(reply) => {
                    let fact = fact(&op.action, reply);
                    match (fact, reply.version) {
                        (Some(fact), Some(version)) => facts.push(VersionedFact { version, fact, op }),
                        (Some(Fact::Changed(_)), None) => return None,
                        (Some(Fact::Absent), None) => unversioned.push(op),
                        _ => {}
                    }
                }
            }
        }
        let expires = unknown.iter().any(|(op, _)| expiry::is_expiry(op));
        let is_last = |fact: &VersionedFact<'a>| expires && fact.fact == Fact::Absent;
        facts.sort_by_key(|facts| (facts.version, !facts.is_write(), is_last(facts)));
        let appended = |fact: &VersionedFact<'a>| match fact.fact {
            Fact::Changed(WriteEffect::Append(text)) => Some(text),
            _ => None,
        };
        let unknown_ops = UnknownOps::new(unknown, facts.iter().filter_map(appended));
        Some(Self { facts, unknown_ops, unversioned })
    }
}

impl VersionedFact<'_> {
    pub(super) fn is_write(&self) -> bool {
        matches!(self.fact, Fact::Changed(_))
    }
}

fn fact<'a>(action: &'a Action, reply: &'a OpReply) -> Option<Fact<'a>> {
    Some(match action {
        Action::Get => reply.value.as_ref().map_or(Fact::Absent, |value| Fact::Present(Some(value))),
        Action::Delete if !reply.done => Fact::Absent,
        Action::Swap { expected: Expected::Absent, .. } if !reply.done => Fact::Present(None),
        Action::Swap { .. } if !reply.done => Fact::NotAsExpected,
        _ => effect(action).map_or(Fact::Absent, Fact::Changed),
    })
}

/// Returns the effect of `action` if it is applied, or `None` if it never modifies the key.
fn effect(action: &Action) -> Option<WriteEffect<'_>> {
    match action {
        Action::Get | Action::Swap { expected: Expected::Absent, new: None } => None,
        // A key on which these may have taken effect is checked by the `counter` module instead.
        Action::Increment { .. } | Action::Expire { .. } => None,
        Action::Put { value } => Some(WriteEffect::Set(value)),
        Action::Append { value } => Some(WriteEffect::Append(value)),
        Action::Delete => Some(WriteEffect::Remove),
        Action::Swap { new, .. } => Some(new.as_ref().map_or(WriteEffect::Remove, WriteEffect::Set)),
    }
}
