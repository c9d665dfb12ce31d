//! Resolves the intents and decisions that their coordinator has left behind.
//!
//! The leader of each group polls its own. It asks an intent's primary for the verdict and applies that.
//! For a decision, it finishes the participants and deletes the decision. Both are safe at any time, even
//! while the coordinator runs, so the delay before them only saves work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_proto::kv_v1::txn::{AttemptId, Decision, Inquire, IntentId, Resolution, Verdict};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::coordinator::Coordinator;
use flotilla_types::ShardId;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::count;
use super::routing::{Step, StepLimits};
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;

/// The bounds on the interval between two polls of the group. What is open at both is resolved.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// Within them, the interval is this many of the group's commits. An intent normally lasts about three.
const POLL_INTERVAL_COMMITS: u32 = 10;
/// The most inquiries about one attempt that are in flight.
const INQUIRIES_MAX: usize = 256;
/// How long a step is retried before the next poll starts it again.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Identifies the intents of an attempt, or its decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Open {
    Intents(AttemptId),
    Decision(AttemptId),
}

/// The intent resolver of one group. The state machine's limits on intents and decisions bound its size.
struct Resolver<'r> {
    handler: &'r CommandHandler,
    group: &'r Group<ShardKv>,
    /// What was open at the last poll.
    seen: BTreeSet<Open>,
    /// What `running` is working on. An unavailable shard delays only what depends on it.
    in_flight: BTreeSet<Open>,
    running: FuturesUnordered<BoxFuture<'r, Open>>,
}

impl CommandHandler {
    /// Executes [`Action::ResolveTxns`](flotilla_shardkv::Action::ResolveTxns). It returns once the group has
    /// no intents and no decisions.
    pub async fn resolve_txns(&self, group: &Group<ShardKv>) {
        let (seen, in_flight, running) = Default::default();
        let mut resolver = Resolver { handler: self, group, seen, in_flight, running };
        loop {
            resolver.poll(&group.machine());
            assert_eq!(resolver.in_flight.len(), resolver.running.len(), "each resolution runs once");
            if resolver.seen.is_empty() && resolver.in_flight.is_empty() {
                return;
            }
            let interval = POLL_INTERVAL_COMMITS * self.context.transactions.0.latencies.of(group.id().gid);
            let poll_at = Instant::now() + interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
            loop {
                tokio::select! {
                    biased;
                    Some(open) = resolver.running.next() => resolver.in_flight.remove(&open),
                    () = sleep_until(poll_at) => break,
                };
            }
        }
    }

    // Each intent needs a verdict of its own, but one inquiry shows whether the attempt is still running.
    async fn resolve_intents(&self, attempt: AttemptId, intents: Vec<IntentId>) {
        let Some((first, others)) = intents.split_first() else { return };
        let Some(resolution) = self.ask_primary(attempt, *first).await else { return };
        let mut resolutions = vec![resolution];
        for chunk in others.chunks(INQUIRIES_MAX) {
            let inquiries: Vec<_> = chunk.iter().map(|intent| self.ask_primary(attempt, *intent)).collect();
            let answers = join_all(inquiries).await;
            resolutions.extend(answers.into_iter().flatten());
        }
        for _ in self.send_resolutions(resolutions).await {
            count(&self.context.transactions.counters().resolved_intents);
            self.context.transactions.hit(code_probe::TXN_RECOVERED);
        }
    }

    // Returns `None` if the attempt is still running, or if its primary does not answer.
    async fn ask_primary(&self, attempt: AttemptId, intent: IntentId) -> Option<Resolution> {
        let primary = self.locate([ShardId(attempt.primary)]);
        let step = Step::Inquire(Inquire { attempt, intent });
        let (_, answer) = self.call(primary, step, StepLimits::within(STEP_TIMEOUT)).next().await?;
        let verdict = Some(answer.ok()?.verdict()).filter(|verdict| *verdict != Verdict::Undecided)?;
        Some(Resolution { shard: intent.shard, number: intent.number, attempt, verdict: verdict.into() })
    }

    async fn resolve_decision(&self, group: &Group<ShardKv>, decision: Decision) {
        let (coordinator, effects) = Coordinator::resume(&decision);
        if self.finish(group, coordinator, effects).await {
            self.context.transactions.forget(group, self.context.transactions.mark_running(decision.attempt));
            count(&self.context.transactions.counters().resolved_decisions);
            self.context.transactions.hit(code_probe::TXN_RECOVERED);
        }
    }
}

impl Resolver<'_> {
    fn poll(&mut self, machine: &ShardKv) {
        let handler = self.handler;
        let before = std::mem::take(&mut self.seen);
        let mut due = BTreeMap::<_, Vec<_>>::new();
        for Inquire { attempt, intent } in machine.open_intents() {
            self.seen.insert(Open::Intents(attempt));
            if before.contains(&Open::Intents(attempt)) {
                due.entry(attempt).or_default().push(intent);
            }
        }
        for (attempt, intents) in due {
            let open = Open::Intents(attempt);
            if self.in_flight.insert(open) {
                self.running.push(handler.resolve_intents(attempt, intents).map(move |()| open).boxed());
            }
        }
        for decision in machine.open_decisions() {
            let open = Open::Decision(decision.attempt);
            self.seen.insert(open);
            if before.contains(&open)
                && !handler.context.transactions.is_running(&decision.attempt)
                && self.in_flight.insert(open)
            {
                self.running
                    .push(handler.resolve_decision(self.group, decision.clone()).map(move |()| open).boxed());
            }
        }
    }
}
