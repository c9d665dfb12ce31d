//! What the answers on one key say, each at its version.

use crate::byte_string::ByteString;
use crate::expiry;
use crate::history::{Action, Expected, OpOutcome, OpReply, Operation};

use super::unknown_ops::UnknownOps;

/// What a change makes of the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteEffect<'a> {
    /// It becomes this.
    Set(&'a ByteString),
    /// This is added to its end.
    Append(&'a ByteString),
    /// It goes away.
    Remove,
}

/// What an answer says of the key at its version.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fact<'a> {
    /// It was changed, giving it this version.
    Changed(WriteEffect<'a>),
    /// It was there, with this value if it was read.
    Present(Option<&'a ByteString>),
    /// It was not there when its shard had counted this far.
    Absent,
    /// A swap did not find what it expected: either of the two above.
    NotAsExpected,
}

/// A fact with its version and its source.
#[derive(Clone, Copy, Debug)]
pub(super) struct VersionedFact<'a> {
    pub(super) version: u64,
    pub(super) fact: Fact<'a>,
    pub(super) op: &'a Operation,
}

/// Everything known of one key.
pub(super) struct KeyFacts<'a> {
    /// By version; at equal versions the change first, and last who found that it had expired.
    pub(super) facts: Vec<VersionedFact<'a>>,
    /// Operations of unknown outcome that may have changed it.
    pub(super) unknown_ops: UnknownOps<'a>,
    /// Those that found nothing and carry no version: deletes, and reads in batches and scans.
    pub(super) unversioned: Vec<&'a Operation>,
}

impl<'a> KeyFacts<'a> {
    /// None if a change has no version, so that its place is not known.
    pub(super) fn new(operations: &[&'a Operation]) -> Option<Self> {
        let (mut facts, mut unknown, mut unversioned) =
            (Vec::with_capacity(operations.len()), Vec::new(), Vec::new());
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
        facts.sort_by_key(|facts| (facts.version, !facts.is_change(), is_last(facts)));
        let appended = |fact: &VersionedFact<'a>| match fact.fact {
            Fact::Changed(WriteEffect::Append(text)) => Some(text),
            _ => None,
        };
        let unknown_ops = UnknownOps::new(unknown, facts.iter().filter_map(appended));
        Some(Self { facts, unknown_ops, unversioned })
    }
}

impl VersionedFact<'_> {
    pub(super) fn is_change(&self) -> bool {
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

/// What an action changes when it acts; none: nothing.
fn effect(action: &Action) -> Option<WriteEffect<'_>> {
    match action {
        Action::Get | Action::Swap { expected: Expected::Absent, new: None } => None,
        Action::Put { value } => Some(WriteEffect::Set(value)),
        Action::Append { value } => Some(WriteEffect::Append(value)),
        Action::Delete => Some(WriteEffect::Remove),
        Action::Swap { new, .. } => Some(new.as_ref().map_or(WriteEffect::Remove, WriteEffect::Set)),
    }
}
