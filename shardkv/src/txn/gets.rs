//! `Query::Gets`: the common case of a transaction that only gets keys of one group.
//!
//! Each key is read like a single one, all in one state. Whatever is unusual, such as a lock or a refusal, is
//! left to `Query::ReadTxn`, which copies the state of each shard and prepares a second round.

use std::collections::BTreeSet;

use flotilla_types::{EngineError, Reader, shard_of_key};

use crate::api::{Get, LockMode, QueryResult, Reply};
use crate::state_machine::ShardKv;

impl ShardKv {
    pub(crate) fn gets(
        &self,
        rows: &dyn Reader,
        gets: &[Get],
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<QueryResult, EngineError> {
        let bytes_max = bytes_max.min(self.options.limits.touched_bytes_max);
        let mut bytes = 0;
        let mut results = Vec::with_capacity(gets.len());
        let mut needs_tick = BTreeSet::new();
        let mut primary = None;
        let mut latest_time_ms = 0;
        for get in gets {
            let shard = shard_of_key(&get.key, self.options.shards);
            let is_result =
                |reply: &Reply| reply.is_outcome() && (get.any_type || !reply.value_type().is_collection());
            match self.get(rows, shard, &get.key, now_ms, LockMode::Wait)? {
                QueryResult::Reply(reply) if is_result(&reply) => {
                    bytes += reply.value.as_ref().map_or(0, |value| value.len());
                    results.push(Reply { gid: 0, config: 0, time_ms: 0, ..reply });
                }
                // The other keys are still read, so that one round of ticks is enough.
                QueryResult::NeedsTick(shards) => needs_tick.extend(shards),
                _ => return Ok(QueryResult::Gets(None)),
            }
            if bytes > bytes_max {
                return Ok(QueryResult::Gets(None));
            }
            primary = primary.max(Some(shard));
            latest_time_ms = latest_time_ms.max(self.state(shard).unix_time_ms());
        }
        if !needs_tick.is_empty() {
            return Ok(QueryResult::NeedsTick(needs_tick.into_iter().collect()));
        }
        // Such a key may have outlived one of another shard that was due no earlier.
        let has_overdue_key = results.iter().any(|it| (1..=latest_time_ms).contains(&it.expires_at_ms));
        Ok(QueryResult::Gets(primary.filter(|_| !has_overdue_key).map(|primary| {
            self.served_reply(primary, Reply { version: self.state(primary).counter, results, ..Reply::ok() })
        })))
    }
}
