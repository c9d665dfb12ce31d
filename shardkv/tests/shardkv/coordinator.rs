//! The coordinator's rules for aborting, finishing and forgetting an attempt.

use flotilla_shardkv::api::txn::{AttemptId, Decision, IntentId, Verdict};
use flotilla_shardkv::coordinator::{Coordinator, Effect, Event};
use flotilla_types::ShardId;

const ATTEMPT: AttemptId = AttemptId { primary: 9, epoch: 1, nonce: 2 };
const FIRST: IntentId = IntentId { shard: 1, number: 10 };
const SECOND: IntentId = IntentId { shard: 2, number: 20 };

fn show(effects: Vec<Effect>) -> String {
    let show = |effect| match effect {
        Effect::Commit => "commit".to_owned(),
        Effect::Finish(finish) => {
            let resolution = finish.resolutions[0];
            format!("{:?} {}/{}", resolution.verdict(), resolution.shard, resolution.number)
        }
        Effect::Forget(finish) => format!("forget at {}", finish.forget[0].primary),
    };
    effects.into_iter().map(show).collect::<Vec<_>>().join(", ")
}

/// Returns the effects of each event on an attempt with two participants.
fn run<const N: usize>(events: [Event; N]) -> [String; N] {
    let mut coordinator = Coordinator::new(ATTEMPT, 2);
    events.map(|event| show(coordinator.step(event)))
}

#[test]
fn commit_needs_every_vote_and_forget_needs_every_finish() {
    let first = Event::Finished(ShardId(1));
    let second = Event::Finished(ShardId(2));
    let voted = Event::Voted;
    let committed = Event::Committed(Verdict::Else);
    assert_eq!(
        run([voted(FIRST), voted(FIRST), voted(SECOND), committed, first, first, second, second]),
        ["", "", "commit", "Else 1/10, Else 2/20", "", "", "forget at 9", ""]
    );
}

#[test]
fn attempt_is_aborted_only_if_its_commit_cannot_be_applied() {
    let first = Event::Voted(FIRST);
    let second = Event::Voted(SECOND);
    assert_eq!(run([first, Event::PrepareFailed, second]), ["", "Abort 1/10", "Abort 2/20"]);
    assert_eq!(run([first, second, Event::NotCommitted]), ["", "commit", "Abort 1/10, Abort 2/20"]);
    assert_eq!(
        run([first, second, Event::PrepareFailed, Event::OutcomeUnknown, Event::NotCommitted]),
        ["", "commit", "", "", ""]
    );
}

#[test]
fn resumed_decision_is_finished_and_then_forgotten() {
    let decision = Decision { attempt: ATTEMPT, verdict: Verdict::Then.into(), intents: vec![FIRST] };
    let (mut coordinator, effects) = Coordinator::resume(&decision);
    assert_eq!(show(effects), "Then 1/10");
    assert_eq!(show(coordinator.step(Event::Finished(ShardId(1)))), "forget at 9");
}
