//! Gets, and the expiry rules that scans share with them. The caller is responsible for linearizability
//! (ReadIndex); this module reads applied state.

use bytes::Bytes;
use flotilla_types::{EngineError, Reader, ShardId, shard_of_key};

use crate::api::txn::{Intent, LockConflict};
use crate::api::{Code, LockMode, QueryResult, Reply};
use crate::holds::key_time_ms;
use crate::rows::KeySpace;
use crate::state_machine::ShardKv;
use crate::validate::check_key;
use crate::values::DataRow;
use crate::write_batch::read_data;

/// Whether a read may return a data row.
pub(crate) enum Visibility {
    Live,
    Expired,
    /// The key has expired by the leader's clock, but not by its replicated time. A `Tick` must
    /// commit before the read reports the expiry. Otherwise the key could reappear under a leader with a
    /// slower clock.
    NeedsTick,
}

pub(crate) fn visibility(row: &DataRow, time_ms: u64, now_ms: u64) -> Visibility {
    match (row.is_expired(time_ms), row.is_expired(now_ms)) {
        (true, _) => Visibility::Expired,
        (false, true) => Visibility::NeedsTick,
        (false, false) => Visibility::Live,
    }
}

/// Returns the replicated time at which to read a key that `intent` has locked exclusively, or the conflict
/// if the read must wait. An intent that came after the read began was prepared at a moment within the read.
pub(crate) fn time_under_lock(
    intent: &Intent,
    shard: ShardId,
    key: &[u8],
    mode: LockMode,
) -> Result<u64, LockConflict> {
    match mode {
        LockMode::WaitUpTo(number) if intent.number > number => {
            Ok(key_time_ms(&intent.holds, key, intent.time_ms))
        }
        _ => Err(intent.conflict(shard)),
    }
}

impl ShardKv {
    pub(crate) fn get(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        key: &Bytes,
        now_ms: u64,
        mode: LockMode,
    ) -> Result<QueryResult, EngineError> {
        if let Some(refusal) = self.refuse_unless_readable(shard) {
            return Ok(QueryResult::Reply(refusal));
        }
        if let Err(refusal) = self.check_key_shard(shard, key) {
            return Ok(QueryResult::Reply(self.with_gid(refusal)));
        }
        let state = self.state(shard);
        let lock = self.locks_for_read(shard, mode).and_then(|open| open.read_blocker(key));
        let (time_ms, now_ms) = match lock.map(|intent| time_under_lock(intent, shard, key, mode)) {
            None => (state.time_of(key), state.to_replicated_ms(self.read_time_ms(now_ms))),
            Some(Ok(time_ms)) => (time_ms, 0),
            Some(Err(conflict)) => return Ok(QueryResult::Locked(conflict)),
        };
        // An intent may create the key with a version that it has reserved. `AbsentSince` must notice that.
        let writer = self.served_txns(shard).and_then(|open| open.read_blocker(key));
        let version = writer.map_or(state.counter, |intent| intent.counter);
        let absent = Reply { code: Code::NoKey.into(), version, ..Reply::default() };
        let row_key = state.prefix(shard).key(KeySpace::Data, &[key]);
        let row = if state.has_rows() { read_data(rows, &row_key)? } else { None };
        let reply = match row {
            None => absent,
            Some(row) => match visibility(&row, time_ms, state.due_ms(now_ms)) {
                Visibility::NeedsTick => {
                    return Ok(state.held_result(key).unwrap_or_else(|| QueryResult::NeedsTick(vec![shard])));
                }
                Visibility::Expired => absent,
                Visibility::Live => state.read_row(&row, time_ms.max(now_ms)),
            },
        };
        Ok(QueryResult::Reply(self.served_reply(shard, reply)))
    }

    // Returns the clock to check expiry against. A frozen group ignores the leader's clock, so no key
    // expires.
    pub(crate) fn read_time_ms(&self, now_ms: u64) -> u64 {
        if self.is_frozen() { 0 } else { now_ms }
    }

    fn check_key_shard(&self, shard: ShardId, key: &[u8]) -> Result<(), Reply> {
        check_key(key)?;
        let actual = shard_of_key(key, self.options.shards);
        if actual == shard {
            return Ok(());
        }
        Err(Reply::refused(Code::Invalid, format!("the key belongs to shard {actual}, not to shard {shard}")))
    }
}
