//! `Query::ReadTxn`: one round, in one group, of a transaction that writes nothing and takes no locks.
//!
//! The coordinator reads all groups, and then checks in a second round that no key has changed or is locked
//! exclusively. If so, all values held at once between the rounds. One group needs no second round.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{EngineError, IndexedWriteBatch, Reader, ShardId};

use super::evaluate::Work;
use crate::api::txn::{Condition, LockConflict, ReadVote};
use crate::api::{Code, Compare, KeySetVersion, LockMode, QueryResult, Reply, Txn};
use crate::expiry::Visibility;
use crate::state_machine::ShardKv;
use crate::write_batch::ShardWriteBatch;
use crate::write_stager::{Detail, WriteStager};

impl ShardKv {
    pub(crate) fn read_txn(
        &self,
        rows: &dyn Reader,
        part: &Txn,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        let parts = match self.split_readable(part) {
            Ok(parts) => parts,
            Err(refusal) => return Ok(QueryResult::Reply(self.with_gid(refusal))),
        };
        if let Some(conflict) = parts.iter().find_map(|(shard, part)| self.read_lock_conflict(*shard, part)) {
            return Ok(QueryResult::Locked(conflict));
        }
        let mut overlay = IndexedWriteBatch::new(rows);
        let mut work = Work::default();
        let mut votes = Vec::with_capacity(parts.len());
        let mut needs_tick = Vec::new();
        for (&shard, part) in &parts {
            let batch = self.read_only_batch(&mut overlay, shard, part.keys(), now_ms);
            match self.read_part(&batch, part, now_ms, &mut work)? {
                Ok(vote) => votes.push(vote),
                // The other shards are still read, so that one round of ticks is enough.
                Err(QueryResult::NeedsTick(shards)) => needs_tick.extend(shards),
                Err(result) => return Ok(result),
            }
        }
        Ok(if needs_tick.is_empty() {
            QueryResult::ReadTxn(votes)
        } else {
            QueryResult::NeedsTick(needs_tick)
        })
    }

    fn split_readable(&self, part: &Txn) -> Result<BTreeMap<ShardId, Txn>, Reply> {
        if let Some(refusal) = self.fenced_reply() {
            return Err(refusal);
        }
        let parts = self.split_served(part)?;
        if part.is_read_only() {
            Ok(parts)
        } else {
            Err(Reply::refused(Code::Invalid, "a read may have no writes"))
        }
    }

    fn read_lock_conflict(&self, shard: ShardId, part: &Txn) -> Option<LockConflict> {
        let open = self.locks_for_read(shard, LockMode::Wait)?;
        let writer = part.key_set_compares().find_map(|(_, databases)| open.key_set_blocker(databases));
        let intent = writer.or_else(|| part.keys().find_map(|key| open.read_blocker(key)))?;
        Some(intent.conflict(shard))
    }

    /// Runs both branches of one shard's `part`. Returns its vote, or the result that takes its place.
    fn read_part(
        &self,
        batch: &ShardWriteBatch<'_, '_>,
        part: &Txn,
        now_ms: u64,
        work: &mut Work,
    ) -> Result<Result<ReadVote, QueryResult>, EngineError> {
        let mut stager = WriteStager::new(batch).after_touching(work.touched_bytes);
        if let Some(refusal) = batch.load_part(&mut stager, part)? {
            return Ok(Err(QueryResult::Reply(self.with_gid(refusal))));
        }
        let compares_hold = stager.all_hold(part)?;
        let deadlines = stager.deadlines(part, now_ms);
        let mut evaluation = batch.evaluate(&stager, part, compares_hold, deadlines, work)?;
        evaluation.is_frozen = self.is_frozen();
        for reply in [&mut evaluation.then_reply, &mut evaluation.else_reply] {
            *reply = self.served_reply(batch.shard, std::mem::take(reply));
        }
        let unchanged = self.compares_for_second_round(batch, &mut stager, part)?;
        Ok(unchanged.map(|unchanged| ReadVote { evaluation, unchanged, shard: batch.shard.get() }))
    }

    /// Returns the comparisons with which the second round checks that nothing in `part` has changed. If a
    /// key is due, it returns what must happen first.
    fn compares_for_second_round(
        &self,
        batch: &ShardWriteBatch<'_, '_>,
        stager: &mut WriteStager<'_, '_, '_>,
        part: &Txn,
    ) -> Result<Result<Vec<Compare>, QueryResult>, EngineError> {
        let state = self.state(batch.shard);
        let mut compares = Vec::new();
        for key in part.keys().collect::<BTreeSet<_>>() {
            let condition = match stager.stored_row(key, Detail::Header)? {
                None => Condition::AbsentSince(state.counter),
                Some(row) => match self.visibility_in_txn(batch, key, row) {
                    Visibility::Live { .. } => {
                        let expires_at_ms = row.expires_at_ms.saturating_sub(state.clock.offset_ms);
                        Condition::unchanged(row.version, expires_at_ms)
                    }
                    Visibility::Expired => Condition::AbsentSince(state.counter),
                    Visibility::NeedsTick => return Ok(Err(QueryResult::NeedsTick(vec![batch.shard]))),
                    Visibility::Held { holder } => {
                        return Ok(Err(QueryResult::Held { key: key.clone(), holder }));
                    }
                },
            };
            compares.push(Compare { key: key.clone(), condition: Some(condition) });
        }
        for (key, databases) in part.key_set_compares() {
            let version = state.databases.key_set_version(databases);
            let condition = Some(Condition::KeySetVersion(KeySetVersion { databases, version }));
            compares.push(Compare { key: key.clone(), condition });
        }
        Ok(Ok(compares))
    }
}
