//! A Redis client that behaves like redis-py and ioredis: if its connection closes or a reply is overdue, it
//! connects to the same node again and resends its whole pipeline.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::OpOutcome;
use flotilla_env::Rng;
use redis::Value;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Anomaly, Shared};
use crate::redis::RedisClient;

/// The first and the longest delay before a request is resent. They are those of redis-py.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The result of one copy of a command.
pub(super) enum Attempt {
    Replied(Value),
    /// It may take effect at any time. Only a client of a failing node has such attempts.
    Unknown,
    /// It must not take effect.
    Failed,
}

pub(super) struct ResendingClient {
    pub shared: Arc<Shared>,
    pub number: u64,
    pub rng: Rng,
    redis: RedisClient,
    node: usize,
    /// The number of requests that have succeeded.
    replies: watch::Sender<u64>,
}

impl ResendingClient {
    pub fn new(shared: Arc<Shared>, redis: RedisClient, number: u64, node: usize, rng: Rng) -> Self {
        Self { shared, number, rng, redis: redis.staying_with(node), node, replies: watch::Sender::new(0) }
    }

    pub fn has_healthy_node(&self) -> bool {
        self.shared.options.healthy_nodes.contains(&self.node)
    }

    /// Sends a pipeline of `commands`, which semicolons separate, until all succeed. Passes the results of
    /// each copy to `observe`.
    pub async fn request(&self, form: &str, commands: &str, mut observe: impl FnMut(&[Attempt])) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let attempts = self.send(form, commands).await;
            observe(&attempts);
            if attempts.iter().all(|attempt| matches!(attempt, Attempt::Replied(_))) {
                return;
            }
            sleep(backoff).await;
            backoff = BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// Returns the reply to a command that changes nothing.
    pub async fn read(&self, command: &str) -> Value {
        let mut reply = Value::Nil;
        let keep_reply = |attempts: &[Attempt]| {
            if let [Attempt::Replied(value)] = attempts {
                reply = value.clone();
            }
        };
        self.request("read", command, keep_reply).await;
        reply
    }

    /// Sends one copy of a pipeline.
    pub async fn send(&self, form: &str, commands: &str) -> Vec<Attempt> {
        let results = Box::pin(self.redis.run_each(commands, Some(self.shared.options.timeout))).await;
        match results.iter().find_map(|result| result.as_ref().err()) {
            None => {
                self.redis.count_ack(form);
                self.replies.send_modify(|replies| *replies += 1);
            }
            Some(outcome) if self.has_healthy_node() => {
                self.report(Anomaly::Disturbed, &format!("sent `{commands}` and got {outcome:?}"));
            }
            Some(_) => self.redis.count_ack("resends"),
        }
        let to_attempt = |result| match result {
            Ok(reply) => Attempt::Replied(reply),
            Err(OpOutcome::Unknown { .. }) if !self.has_healthy_node() => Attempt::Unknown,
            Err(_) => Attempt::Failed,
        };
        results.into_iter().map(to_attempt).collect()
    }

    /// Waits between two requests. Returns whether the workload goes on.
    pub async fn think(&self) -> bool {
        let think_time_max = *self.shared.think_time_max.lock();
        let thinking = sleep(self.rng.duration(Duration::ZERO..think_time_max));
        self.shared.stop.run_until_cancelled(thinking).await.is_some()
    }

    pub async fn wait_for_replies(&self, requests: u64, limit: Duration) -> Result<(), String> {
        let mut replies = self.replies.subscribe();
        let wanted = *replies.borrow() + requests;
        let waited = timeout(limit, replies.wait_for(|replies| *replies >= wanted)).await.map(drop);
        waited.map_err(|_| format!("{self} did not complete {requests} requests within {limit:?}"))
    }

    pub fn report(&self, anomaly: Anomaly, predicate: &str) {
        let at_ms = self.shared.stopwatch.now_ns() / 1_000_000;
        self.shared.report(anomaly, format!("at {at_ms} ms, {self} {predicate}"));
    }
}

impl std::fmt::Display for ResendingClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let health = if self.has_healthy_node() { "healthy" } else { "failing" };
        write!(f, "client {} of a {health} node", self.number)
    }
}
