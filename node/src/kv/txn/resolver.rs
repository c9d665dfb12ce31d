//! Resolves the intents and decisions that their coordinator has left behind.
//!
//! The leader of each group polls its own. It asks an intent's primary for the verdict and applies that.
//! For a decision, it finishes the participants and deletes the decision. Both are safe at any time, even
//! while the coordinator runs, so the delay before them only saves work.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_proto::kv_v1::txn::{AttemptId, Decision, Finish, Inquire, IntentId, Resolution, Verdict};
use flotilla_proto::kv_v1::txn_step::Kind;
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::coordinator::Coordinator;
use flotilla_types::ShardId;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::count;
use super::routing::StepLimits;
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;

/// The interval between two polls of the group. What is open at both is resolved.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a step is retried before the next poll starts it again.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);

/// Identifies an intent or a decision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Open {
    Intent(IntentId),
    Decision(AttemptId),
}

/// The intent resolver of one group. The state machine's limits on intents and decisions bound its size.
struct Resolver<'r> {
    handler: &'r CommandHandler,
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
        let mut resolver = Resolver { handler: self, seen, in_flight, running };
        loop {
            resolver.poll(&group.machine());
            assert_eq!(resolver.in_flight.len(), resolver.running.len(), "each resolution runs once");
            if resolver.seen.is_empty() && resolver.in_flight.is_empty() {
                return;
            }
            let poll_at = Instant::now() + POLL_INTERVAL;
            loop {
                tokio::select! {
                    biased;
                    Some(open) = resolver.running.next() => resolver.in_flight.remove(&open),
                    () = sleep_until(poll_at) => break,
                };
            }
        }
    }

    // Returns `None` if the intent is still open.
    async fn resolve_intent(&self, inquire: Inquire) -> Option<()> {
        let Inquire { attempt, intent } = inquire;
        let limits = || StepLimits::within(STEP_TIMEOUT);
        let answer =
            self.call_shard(ShardId(attempt.primary), Kind::Inquire(inquire), limits()).await.ok()?;
        let verdict = Some(answer.verdict()).filter(|verdict| *verdict != Verdict::Undecided)?;
        let resolutions = vec![Resolution { number: intent.number, attempt, verdict: verdict.into() }];
        let finish = Finish { shard: intent.shard, resolutions, forget: Vec::new() };
        self.call_shard(ShardId(intent.shard), Kind::Finish(finish), limits()).await.ok()?;
        count(&self.txns.counters().resolved_intents);
        self.txns.hit(code_probe::TXN_RECOVERED);
        Some(())
    }

    async fn resolve_decision(&self, decision: Decision) {
        let (coordinator, effects) = Coordinator::resume(&decision);
        if self.finish(coordinator, effects).await {
            count(&self.txns.counters().resolved_decisions);
            self.txns.hit(code_probe::TXN_RECOVERED);
        }
    }
}

impl Resolver<'_> {
    fn poll(&mut self, machine: &ShardKv) {
        let handler = self.handler;
        let before = std::mem::take(&mut self.seen);
        for inquire in machine.open_intents() {
            let open = Open::Intent(inquire.intent);
            self.seen.insert(open);
            if before.contains(&open) && self.in_flight.insert(open) {
                self.running.push(handler.resolve_intent(inquire).map(move |_| open).boxed());
            }
        }
        for decision in machine.open_decisions() {
            let open = Open::Decision(decision.attempt);
            self.seen.insert(open);
            if before.contains(&open)
                && !handler.txns.is_running(&decision.attempt)
                && self.in_flight.insert(open)
            {
                self.running.push(handler.resolve_decision(decision.clone()).map(move |()| open).boxed());
            }
        }
    }
}
