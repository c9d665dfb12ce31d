//! [`Digests`]: summaries of keys that do not depend on how a server orders or divides their elements.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use anyhow::Result;
use bytes::Bytes;

use super::{Sink, now_ms};
use crate::lines::RedisCommand;

/// The allowance for differences between clocks, and for the time that a reply takes.
pub const CLOCK_ERROR_MS: i64 = 5000;

#[derive(Default)]
pub struct Digests(HashMap<Bytes, Digest>);

#[derive(Default)]
struct Digest {
    /// The hash of everything whose order matters.
    sequence: u64,
    /// The hashes of the members of a hash, set or sorted set. A scan may return a member twice.
    members: HashSet<u64>,
    expires_at_ms: Option<i64>,
}

impl Digests {
    /// Returns how `key` differs in `copy`, which was read later. Expiry times may differ by `tolerance_ms`.
    pub fn difference(&self, copy: &Self, key: &Bytes, tolerance_ms: i64) -> Option<&'static str> {
        let source = self.0.get(key)?;
        let Some(copy) = copy.0.get(key) else {
            let is_due = source.expires_at_ms.is_some_and(|time| time <= now_ms() + CLOCK_ERROR_MS);
            return (!is_due).then_some("is missing");
        };
        if source.sequence != copy.sequence || source.members != copy.members {
            return Some("has other contents");
        }
        match (source.expires_at_ms, copy.expires_at_ms) {
            (None, None) => None,
            (Some(source), Some(copy)) if source.abs_diff(copy) <= tolerance_ms.unsigned_abs() => None,
            _ => Some("has another expiry time"),
        }
    }
}

impl Sink for Digests {
    async fn write(&mut self, key: &Bytes, RedisCommand { name, mut args, .. }: RedisCommand) -> Result<()> {
        // Times of delivery are computed from idle times, and old servers have no counters of entries.
        match name {
            "DEL" | "SET" => drop(self.0.remove(key)),
            "XSETID" => args.truncate(1),
            "XGROUP CREATE" => args.truncate(2),
            "XCLAIM" => args.truncate(6),
            _ => {}
        }
        let Some(first) = args.first() else { return Ok(()) };
        let digest = self.0.entry(key.clone()).or_default();
        match name {
            "PEXPIREAT" => digest.expires_at_ms = Some(std::str::from_utf8(first)?.parse()?),
            "HSET" | "ZADD" => digest.members.extend(args.chunks(2).map(|pair| hash((name, pair)))),
            "SADD" => digest.members.extend(args.iter().map(hash)),
            "RPUSH" => digest.sequence = args.iter().fold(digest.sequence, |before, arg| hash((before, arg))),
            _ => digest.sequence = hash((digest.sequence, name, &args)),
        }
        Ok(())
    }
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    static KEY: Bytes = Bytes::from_static(b"key");

    async fn digests(commands: &'static str) -> Digests {
        let mut digests = Digests::default();
        for command in commands.split(", ") {
            let mut words = command.split(' ');
            let name = words.next().unwrap();
            let args = words.map(Bytes::from).collect();
            digests.write(&KEY, RedisCommand { database: 0, name, args }).await.unwrap();
        }
        digests
    }

    #[tokio::test]
    async fn comparison_finds_other_contents_but_ignores_how_they_were_read() {
        let other = Some("has other contents");
        for (source, copy, expected) in [
            ("HSET a 1 b 2", "HSET b 2, HSET a 1 b 2", None),
            ("HSET a 1 b 2", "HSET a 2 b 1", other),
            ("HSET 1 2", "ZADD 1 2", other),
            ("RPUSH a b", "RPUSH a, DEL, RPUSH a, RPUSH b", None),
            ("RPUSH a b", "RPUSH b a", other),
            ("RPUSH a", "SET a", other),
            ("XCLAIM g c 0 1-0 RETRYCOUNT 1 TIME 5", "XCLAIM g c 0 1-0 RETRYCOUNT 1 TIME 6", None),
            ("XCLAIM g c 0 1-0 RETRYCOUNT 1 TIME 5", "XCLAIM g c 0 1-0 RETRYCOUNT 2 TIME 5", other),
            ("SET a", "DEL", Some("is missing")),
            ("SET a, PEXPIREAT 1", "DEL", None),
            ("SET a, PEXPIREAT 1", "SET a", Some("has another expiry time")),
        ] {
            let difference = digests(source).await.difference(&digests(copy).await, &KEY, 0);
            assert_eq!(difference, expected, "{source} and {copy}");
        }
    }
}
