//! `Query::ReadTxn`: one round, in one shard, of a transaction that writes nothing and takes no locks.
//!
//! The coordinator reads all shards, and then checks in a second round that no key has changed or is locked
//! exclusively. If so, all values held at once between the rounds. One shard needs no second round.

use std::collections::BTreeSet;

use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId};

use crate::api::txn::{Condition, ReadVote};
use crate::api::{Code, Compare, LockMode, QueryResult, Reply, Txn};
use crate::read::{Visibility, visibility};
use crate::state_machine::ShardKv;
use crate::validate::validate_shard_txn;
use crate::write_stager::WriteStager;

impl ShardKv {
    pub(crate) fn read_txn(
        &self,
        rows: &dyn Reader,
        shard: ShardId,
        part: &Txn,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        if let Some(refusal) = self.refuse_unless_serving(shard).or_else(|| self.refuse_read(shard, part)) {
            return Ok(QueryResult::Reply(refusal));
        }
        if let Some(intent) = self.locks_for_read(shard, LockMode::Wait).and_then(|it| it.txn_blocker(part)) {
            return Ok(QueryResult::Locked(intent.conflict(shard)));
        }
        // The overlay is dropped, and so is the state. Its time is the leader's, by which TTLs are reported.
        let mut overlay = IndexedWriteBatch::new(rows);
        let mut batch = self.shard_batch(&mut overlay, shard);
        batch.advance_time(self.read_time_ms(now_ms));
        let mut stager = WriteStager::new(&batch);
        if let Some(refusal) = batch.load_keys(&mut stager, part.keys())? {
            return Ok(QueryResult::Reply(self.served_reply(shard, refusal)));
        }
        let state = self.state(shard);
        let mut unchanged = Vec::new();
        for key in part.keys().collect::<BTreeSet<_>>() {
            let found = stager.stored_row(key)?;
            let condition = match found.map(|row| (visibility(row, state.time_ms, batch.state.time_ms), row))
            {
                Some((Visibility::NeedsTick, _)) => return Ok(QueryResult::NeedsTick(vec![shard])),
                Some((Visibility::Live, row)) => Condition::Version(row.version),
                Some((Visibility::Expired, _)) | None => Condition::AbsentSince(state.counter),
            };
            unchanged.push(Compare { key: key.clone(), condition: Some(condition) });
        }
        let compares_hold = stager.all_hold(part)?;
        let mut evaluation = batch.evaluate(&stager, part, compares_hold, state.counter)?;
        for reply in [&mut evaluation.then_reply, &mut evaluation.else_reply] {
            *reply = self.served_reply(shard, std::mem::take(reply));
        }
        Ok(QueryResult::ReadTxn(ReadVote { evaluation, unchanged }))
    }

    fn refuse_read(&self, shard: ShardId, part: &Txn) -> Option<Reply> {
        let refusal = validate_shard_txn(part, shard, self.options.shards).err().or_else(|| {
            (!part.is_read_only()).then(|| Reply::refused(Code::Invalid, "a read may have no writes"))
        });
        refusal.map(|refusal| self.with_gid(refusal))
    }
}
