//! A client that counts in its own fields of two shared hashes, and can therefore predict every reply.

use std::collections::BTreeSet;
use std::sync::Arc;

use redis::Value;

use super::Anomaly;
use super::client::{Attempt, ResendingClient};

/// Increments a field of two hashes. It has no spaces, which would split it.
const SCRIPT: &str =
    "return{redis.call('hincrby',KEYS[1],ARGV[1],1),redis.call('hincrby',KEYS[2],ARGV[1],1)}";

/// What a client knows about a field that it increments.
#[derive(Default)]
struct Count {
    value: u64,
    /// The increments without a reply that may still take effect.
    unknown: u64,
}

impl Count {
    /// Records that the field has `value` after an increment by `delta`.
    fn observe(&mut self, delta: u64, value: u64) -> Result<(), String> {
        let expected = std::mem::replace(&mut self.value, value) + delta;
        match value.checked_sub(expected) {
            Some(surplus) if surplus <= self.unknown => {
                self.unknown -= surplus;
                Ok(())
            }
            Some(_) => {
                Err(format!("counted {value} instead of {expected}: an increment was doubled or early"))
            }
            None => Err(format!("counted {value} instead of {expected}: an increment was lost or late")),
        }
    }
}

pub(super) struct Counters {
    client: Arc<ResendingClient>,
    hashes: [String; 2],
    counts: [Count; 2],
    /// The value that the client has last set in a further field of the first hash.
    last_set: u64,
    /// The values that it has set without a reply.
    unknown_sets: BTreeSet<u64>,
}

impl Counters {
    pub fn new(client: Arc<ResendingClient>) -> Self {
        let hashes = client.shared.options.hashtags.each_ref().map(|tag| format!("{{{tag}}}counts"));
        Self { client, hashes, counts: Default::default(), last_set: 0, unknown_sets: BTreeSet::new() }
    }

    pub async fn run(mut self) {
        let field = self.client.number;
        let [first, second] = self.hashes.each_ref().map(|hash| format!("HINCRBY {hash} {field} 1"));
        let multi = format!("MULTI; {first}; {second}; EXEC");
        let script = format!("EVAL {SCRIPT} 2 {} {field}", self.hashes.join(" "));
        let pipeline = format!("{first}; {second}; {first}");
        while self.client.think().await {
            match self.client.rng.below(8) {
                0 => self.increment("multi", &multi, &[&[], &[], &[], &[0, 1]]).await,
                1 => self.increment("eval", &script, &[&[0, 1]]).await,
                2 => self.increment("pipelined", &pipeline, &[&[0], &[1], &[0]]).await,
                3 | 4 => self.increment("single", &first, &[&[0]]).await,
                _ => self.set().await,
            }
        }
        self.check_last_set().await;
        for (hash, count) in self.hashes.iter().zip(&mut self.counts) {
            let value = number(&self.client.read(&format!("HGET {hash} {field}")).await);
            if let Err(violation) = count.observe(0, value) {
                self.client.report(Anomaly::Miscounted, &violation);
            }
        }
    }

    /// Sends `commands`. For each of them, `incremented` has the hashes whose new counts are its reply.
    async fn increment(&mut self, form: &str, commands: &str, incremented: &[&[usize]]) {
        let Self { client, counts, .. } = self;
        let observe = |attempts: &[Attempt]| {
            for (attempt, hashes) in attempts.iter().zip(incremented) {
                for (position, hash) in hashes.iter().enumerate() {
                    match attempt {
                        Attempt::Replied(reply) => {
                            let value = number(reply.as_sequence().map_or(reply, |all| &all[position]));
                            if let Err(violation) = counts[*hash].observe(1, value) {
                                client.report(Anomaly::Miscounted, &format!("{violation} ({form})"));
                            }
                        }
                        Attempt::Unknown => counts[*hash].unknown += 1,
                        Attempt::Failed => {}
                    }
                }
            }
        };
        client.request(form, commands, observe).await;
    }

    /// Sets the next value. Unlike an increment, that may be repeated, but not after a later one.
    async fn set(&mut self) {
        self.check_last_set().await;
        self.last_set += 1;
        let command = format!("HSET {} last{} {}", self.hashes[0], self.client.number, self.last_set);
        let observe = |attempts: &[Attempt]| {
            if let [Attempt::Unknown] = attempts {
                self.unknown_sets.insert(self.last_set);
            }
        };
        self.client.request("set", &command, observe).await;
    }

    async fn check_last_set(&self) {
        let command = format!("HGET {} last{}", self.hashes[0], self.client.number);
        let value = number(&self.client.read(&command).await);
        if value != self.last_set && !self.unknown_sets.contains(&value) {
            let violation = format!("read {value} after it had set {}: a write was undone", self.last_set);
            self.client.report(Anomaly::Undone, &violation);
        }
    }
}

/// Returns the number in `reply`, which is 0 for a missing field.
fn number(reply: &Value) -> u64 {
    redis::from_redis_value_ref::<Option<u64>>(reply).expect("a number").unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unknown_increment_excuses_one_surplus_and_no_loss() {
        let mut count = Count { value: 5, unknown: 1 };
        assert_eq!(count.observe(1, 6), Ok(()));
        assert_eq!(count.observe(1, 8), Ok(()));
        assert!(count.observe(1, 10).unwrap_err().contains("doubled"));
        count.unknown = 1;
        assert!(count.observe(0, 9).unwrap_err().contains("lost"));
    }
}
