//! `Query::ReadTxn`: one round, in one group, of a transaction that writes nothing and takes no locks.
//!
//! The coordinator reads all groups, and then checks in a second round that no key has changed or is locked
//! exclusively. If so, all values held at once between the rounds. One group needs no second round.

use std::collections::BTreeSet;

use flotilla_types::{EngineError, IndexedWriteBatch, Reader};

use super::evaluate::Work;
use crate::api::txn::{Condition, ReadVote};
use crate::api::{Code, Compare, KeySetVersion, LockMode, QueryResult, Reply, Txn};
use crate::read::{Visibility, visibility};
use crate::state_machine::ShardKv;
use crate::write_stager::{Detail, WriteStager};

impl ShardKv {
    pub(crate) fn read_txn(
        &self,
        rows: &dyn Reader,
        part: &Txn,
        now_ms: u64,
    ) -> Result<QueryResult, EngineError> {
        let refuse = |refusal| Ok(QueryResult::Reply(self.with_gid(refusal)));
        if let Some(refusal) = self.fenced_reply() {
            return refuse(refusal);
        }
        let parts = match self.split_served(part) {
            Ok(parts) if part.is_read_only() => parts,
            Ok(_) => return refuse(Reply::refused(Code::Invalid, "a read may have no writes")),
            Err(refusal) => return refuse(refusal),
        };
        for (&shard, part) in &parts {
            let Some(open) = self.locks_for_read(shard, LockMode::Wait) else { continue };
            let writer = part.key_set_compares().find_map(|(_, databases)| open.key_set_blocker(databases));
            if let Some(intent) = writer.or_else(|| part.keys().find_map(|key| open.read_blocker(key))) {
                return Ok(QueryResult::Locked(intent.conflict(shard)));
            }
        }
        // The overlay is dropped, and so are the states. Their time is the leader's, by which TTLs are
        // reported.
        let mut overlay = IndexedWriteBatch::new(rows);
        let mut work = Work::default();
        let mut votes = Vec::with_capacity(parts.len());
        let mut needs_tick = Vec::new();
        'shards: for (&shard, part) in &parts {
            let mut batch = self.shard_batch(&mut overlay, shard);
            batch.advance_time(self.read_time_ms(now_ms));
            batch.state.free_keys(part.keys(), now_ms);
            let mut stager = WriteStager::new(&batch).after_touching(work.touched_bytes);
            if let Some(refusal) = batch.load_part(&mut stager, part)? {
                return refuse(refusal);
            }
            let compares_hold = stager.all_hold(part)?;
            let deadlines = stager.deadlines(part, now_ms);
            let mut evaluation = batch.evaluate(&stager, part, compares_hold, deadlines, &mut work)?;
            evaluation.is_frozen = self.is_frozen();
            for reply in [&mut evaluation.then_reply, &mut evaluation.else_reply] {
                *reply = self.served_reply(shard, std::mem::take(reply));
            }
            let state = self.state(shard);
            let mut unchanged = Vec::new();
            for key in part.keys().collect::<BTreeSet<_>>() {
                let row = stager.stored_row(key, Detail::Header)?;
                let found =
                    row.map(|row| (visibility(row, state.time_of(key), batch.state.time_of(key)), row));
                let condition = match found {
                    Some((Visibility::NeedsTick, _)) => {
                        if let Some(held) = state.held_result(key) {
                            return Ok(held);
                        }
                        needs_tick.push(shard);
                        continue 'shards;
                    }
                    Some((Visibility::Live, row)) => {
                        let expires_at_ms = row.expires_at_ms.saturating_sub(state.clock.offset_ms);
                        Condition::unchanged(row.version, expires_at_ms)
                    }
                    Some((Visibility::Expired, _)) | None => Condition::AbsentSince(state.counter),
                };
                unchanged.push(Compare { key: key.clone(), condition: Some(condition) });
            }
            for (key, databases) in part.key_set_compares() {
                let version = state.databases.key_set_version(databases);
                let condition = Some(Condition::KeySetVersion(KeySetVersion { databases, version }));
                unchanged.push(Compare { key: key.clone(), condition });
            }
            votes.push(ReadVote { evaluation, unchanged, shard: shard.get() });
        }
        Ok(if needs_tick.is_empty() {
            QueryResult::ReadTxn(votes)
        } else {
            QueryResult::NeedsTick(needs_tick)
        })
    }
}
