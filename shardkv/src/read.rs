//! Gets. The caller is responsible for linearizability (ReadIndex); this module reads applied state.

use bytes::Bytes;
use flotilla_types::{EngineError, Reader, ShardId, shard_of_key};

use crate::api::txn::Intent;
use crate::api::{Code, LockMode, QueryResult, Reply};
use crate::expiry::Visibility;
use crate::rows::KeySpace;
use crate::state_machine::ShardKv;
use crate::validate::check_key;
use crate::values::DataRow;
use crate::write_batch::read_data;

/// Returns whether a read must wait for `intent`, which has locked its key exclusively. It need not wait for
/// one that came after the read began, because that was prepared at a moment within the read.
pub(crate) fn must_wait(intent: &Intent, mode: LockMode) -> bool {
    !matches!(mode, LockMode::WaitUpTo(number) if intent.number > number)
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
        let lock = self.locks_for_read(shard, mode).and_then(|open| open.read_blocker(key));
        if let Some(intent) = lock.filter(|intent| must_wait(intent, mode)) {
            return Ok(QueryResult::Locked(intent.conflict(shard)));
        }
        let state = self.state(shard);
        let reply = match self.stored_row(rows, shard, key)? {
            None => self.no_key(shard, key),
            Some(row) => match self.visibility(state, key, &row, now_ms, lock) {
                Visibility::Live { time_ms } => state.read_row(&row, time_ms),
                Visibility::Expired => self.no_key(shard, key),
                Visibility::NeedsTick => return Ok(QueryResult::NeedsTick(vec![shard])),
                Visibility::Held { holder } => return Ok(QueryResult::Held { key: key.clone(), holder }),
            },
        };
        Ok(QueryResult::Reply(self.served_reply(shard, reply)))
    }

    /// Returns the engine key of the row of `key`, or `None` unless the group serves `shard`.
    pub fn row_key(&self, shard: ShardId, key: &[u8]) -> Option<Vec<u8>> {
        let is_served = self.refuse_unless_readable(shard).is_none();
        is_served.then(|| self.state(shard).prefix(shard).key(KeySpace::Data, &[key]))
    }

    /// Returns the row of `key`, even if it has expired.
    pub(crate) fn stored_row(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        key: &[u8],
    ) -> Result<Option<DataRow>, EngineError> {
        let state = self.state(shard);
        if state.has_rows() {
            read_data(rows, &state.prefix(shard).key(KeySpace::Data, &[key]))
        } else {
            Ok(None)
        }
    }

    fn no_key(&self, shard: ShardId, key: &Bytes) -> Reply {
        // An intent may create the key with a version that it has reserved. `AbsentSince` must notice that.
        let writer = self.served_txns(shard).and_then(|open| open.read_blocker(key));
        let version = writer.map_or(self.state(shard).counter, |intent| intent.counter);
        Reply { code: Code::NoKey.into(), version, ..Reply::default() }
    }

    pub(crate) fn check_key_shard(&self, shard: ShardId, key: &[u8]) -> Result<(), Reply> {
        check_key(key)?;
        let actual = shard_of_key(key, self.options.shards);
        if actual == shard {
            return Ok(());
        }
        Err(Reply::refused(Code::Invalid, format!("the key belongs to shard {actual}, not to shard {shard}")))
    }
}
