//! The rules by which a coordinator ends one attempt of a two-phase commit with presumed abort (Mohan,
//! Lindsay and Obermarck, *Transaction Management in the R\* Distributed Database Management System*, 1986).
//!
//! ```text
//!   Preparing --all voted--> Committing --Committed--> Finishing --all finished--> Ended (forget)
//!       |                       |     |
//!  PrepareFailed  NotCommitted  |     +--OutcomeUnknown--------------------------> Ended (send nothing)
//!       +------> Aborted <------+
//! ```
//!
//! A [`Coordinator`] does no I/O, and its state is not replicated. It may vanish at any step: the
//! participants then inquire at the primary, and the primary's leader [resumes](Coordinator::resume) its
//! decisions.

use std::collections::BTreeMap;

use flotilla_types::ShardId;
use flotilla_types::mutants::{self, Mutant};

use crate::api::txn::{AttemptId, Decision, Finish, IntentId, Resolution, Verdict};

/// The coordinator's state for one attempt.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Coordinator {
    attempt: AttemptId,
    phase: Phase,
    /// The prepare number of each participant that has voted and has not confirmed its `Finish`.
    intents: BTreeMap<ShardId, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Phase {
    Preparing { participants: usize },
    Committing,
    Finishing,
    Aborted,
    Ended,
}

/// Something that the coordinator has learnt. An event that does not fit the current phase is ignored.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Event {
    /// A participant has answered `Prepare` with a vote.
    Voted(IntentId),
    /// A participant has refused `Prepare`, or has not answered in time.
    PrepareFailed,
    /// The commit was applied, and this attempt committed with `Then` or `Else`.
    Committed(Verdict),
    /// The commit was refused, or was answered with the outcome of another attempt. No proposal of it can
    /// still be applied.
    NotCommitted,
    /// The commit was proposed, and may have been applied or may still be.
    OutcomeUnknown,
    /// This participant has applied its `Finish`.
    Finished(ShardId),
}

/// Something that the coordinator must do.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Effect {
    /// Propose the commit to the local replica of the primary. Propose it again only after a refusal.
    Commit,
    /// Send this command, which has one resolution, to its participant. Those for one group may be combined.
    Finish(Finish),
    /// Send this command, which deletes the decision, to the primary.
    Forget(Finish),
}

impl Coordinator {
    /// Begins an attempt. `participants` is the number of shards that the caller asks for a vote.
    pub fn new(attempt: AttemptId, participants: usize) -> Self {
        Self { attempt, phase: Phase::Preparing { participants }, intents: BTreeMap::new() }
    }

    /// Continues an attempt that another coordinator has committed.
    pub fn resume(decision: &Decision) -> (Self, Vec<Effect>) {
        let intents = decision.intents.iter().map(|intent| (ShardId(intent.shard), intent.number)).collect();
        let mut coordinator = Self { attempt: decision.attempt, phase: Phase::Committing, intents };
        let effects = coordinator.step(Event::Committed(decision.verdict()));
        (coordinator, effects)
    }

    /// Returns the intents that have voted and are not known to be finished, in ascending order of shards.
    pub fn intents(&self) -> impl Iterator<Item = IntentId> + '_ {
        self.intents.iter().map(|(shard, &number)| IntentId { shard: shard.get(), number })
    }

    /// Handles an event, and returns what to do next. The effects may be carried out in any order.
    pub fn step(&mut self, event: Event) -> Vec<Effect> {
        let (phase, effects) = match (self.phase, event) {
            (Phase::Preparing { participants }, Event::Voted(intent)) => {
                self.intents.entry(ShardId(intent.shard)).or_insert(intent.number);
                if self.intents.len() < participants {
                    return Vec::new();
                }
                (Phase::Committing, vec![Effect::Commit])
            }
            (Phase::Preparing { .. }, Event::PrepareFailed) | (Phase::Committing, Event::NotCommitted) => {
                (Phase::Aborted, self.finish_all(Verdict::Abort))
            }
            (Phase::Aborted, Event::Voted(late)) => (Phase::Aborted, vec![self.finish(late, Verdict::Abort)]),
            (Phase::Committing, Event::OutcomeUnknown) => {
                match mutants::is_injected(Mutant::AbortAfterUnknownCommit) {
                    true => (Phase::Aborted, self.finish_all(Verdict::Abort)),
                    // The next leader may yet commit the entry, so only the primary's log can tell.
                    false => (Phase::Ended, Vec::new()),
                }
            }
            (Phase::Committing, Event::Committed(verdict)) => {
                let mut effects = self.finish_all(verdict);
                effects.extend(mutants::is_injected(Mutant::ForgetBeforeFinish).then(|| self.forget()));
                (Phase::Finishing, effects)
            }
            (Phase::Finishing, Event::Finished(shard)) => {
                self.intents.remove(&shard);
                // Without the decision, a participant that still has its intent would be told to abort.
                if !self.intents.is_empty() {
                    return Vec::new();
                }
                (Phase::Ended, vec![self.forget()])
            }
            _ => return Vec::new(),
        };
        self.phase = phase;
        effects
    }

    fn finish_all(&self, verdict: Verdict) -> Vec<Effect> {
        self.intents().map(|intent| self.finish(intent, verdict)).collect()
    }

    fn finish(&self, intent: IntentId, verdict: Verdict) -> Effect {
        let IntentId { shard, number } = intent;
        let resolution = Resolution { shard, number, attempt: self.attempt, verdict: verdict.into() };
        Effect::Finish(Finish { resolutions: vec![resolution], forget: Vec::new() })
    }

    fn forget(&self) -> Effect {
        Effect::Forget(Finish { resolutions: Vec::new(), forget: vec![self.attempt] })
    }
}
