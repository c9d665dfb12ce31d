//! Reconfiguration: the group adopts the controller's configurations one by one, and each shard compares its
//! owner in consecutive configurations to start, or to roll back, a move.

use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId, Txn, Wire};

use crate::api::{Code, Reply};
use crate::rows::RowKey;
use crate::state::{GroupRow, Phase};
use crate::state_machine::{ShardKv, ok_reply};

impl ShardKv {
    /// The configuration to adopt next. A new group first needs its base, the one before its Join, to know
    /// from whom its first shards come.
    pub(crate) fn next_config(&self) -> ConfigNum {
        if self.configs.is_empty() { self.config() } else { self.config().next() }
    }

    /// Adopts a configuration, if it is the next: every number in order, none skipped (a group that jumps
    /// leaves its partners waiting for moves that it never took part in).
    pub(crate) fn reconfigure(&mut self, rows: &mut Txn<'_>, config: ShardConfig) -> Reply {
        let (num, next) = (config.number(), self.next_config());
        if num < next {
            return ok_reply();
        }
        if num > next {
            return Reply::refused(Code::NotReady, format!("configuration {num}: adopt {next} first"));
        }
        if let Some(refusal) = self.config_refusal(&config) {
            return refusal;
        }
        let is_base = self.configs.is_empty();
        rows.put(RowKey::Config { num }.encode(), config.to_bytes());
        Arc::make_mut(&mut self.configs).insert(num, Arc::new(config));
        self.store_group(rows, GroupRow { config: num.get(), ..self.group });
        if !is_base {
            (0..self.options.shards)
                .map(ShardId)
                .for_each(|shard| self.advance_from(rows, shard, num.previous()));
        }
        self.compact_configs(rows);
        ok_reply()
    }

    // What no controller would make; adopting it would strand shards.
    fn config_refusal(&self, config: &ShardConfig) -> Option<Reply> {
        let (num, found, expected) = (config.num, config.shards.len(), self.options.shards);
        if found != expected as usize {
            let message = format!("configuration {num} has {found} shards, this cluster has {expected}");
            return Some(Reply::refused(Code::Invalid, message));
        }
        let before = self.latest_config()?;
        let unowned = config
            .owners()
            .find(|(shard, gid)| *gid == GroupId::UNASSIGNED && before.owner(*shard) != GroupId::UNASSIGNED);
        unowned.map(|(shard, _)| {
            Reply::refused(
                Code::Invalid,
                format!("configuration {num} takes shard {shard} away and gives it to nobody"),
            )
        })
    }

    /// A shard that settled the move of configuration `at` takes what came meanwhile.
    pub(crate) fn advance(&mut self, rows: &mut Txn<'_>, shard: ShardId, processed: ConfigNum) {
        self.advance_from(rows, shard, processed);
        self.compact_configs(rows);
    }

    // Compares owner by owner until the shard has to move, or has processed all there is. A move that is
    // taken back before the seal does not take place: the shard serves on.
    fn advance_from(&mut self, rows: &mut Txn<'_>, shard: ShardId, processed: ConfigNum) {
        let mut processed = processed;
        loop {
            if let Some(rollback) = self.rollback_config(shard) {
                let mut state = self.state(shard).clone();
                state.roll_back_move();
                self.store_shard(rows, shard, state);
                processed = rollback;
            }
            if processed >= self.config() || self.state(shard).move_config().is_some() {
                return;
            }
            let (before, after) = (self.owner(processed, shard), self.owner(processed.next(), shard));
            processed = processed.next();
            self.apply_owner_change(rows, shard, processed, before, after);
        }
    }

    // The configuration at which a move away from here, not sealed yet, is taken back: the new owner's time
    // ends, and it is given back to this group. Sealed, it must be finished: the new owner may have
    // everything, and serve.
    fn rollback_config(&self, shard: ShardId) -> Option<ConfigNum> {
        let Some(Phase::BePulling(moving)) = &self.state(shard).phase else { return None };
        if moving.sealed {
            return None;
        }
        let (to, move_config) = (GroupId(moving.to), ConfigNum(moving.config));
        let mut later = self.configs.range(move_config.next()..);
        let (num, config) = later.find(|(_, config)| config.owner(shard) != to)?;
        (config.owner(shard) == self.options.gid).then_some(*num)
    }

    // One step of one shard over one configuration.
    fn apply_owner_change(
        &mut self,
        rows: &mut Txn<'_>,
        shard: ShardId,
        num: ConfigNum,
        before: GroupId,
        after: GroupId,
    ) {
        let mut state = self.state(shard).clone();
        let own_gid = self.options.gid;
        match (&state.phase, before == own_gid, after == own_gid) {
            (Some(Phase::Serving(_)), true, false) if mutants::is_injected(Mutant::KeepsLostShard) => return,
            (Some(Phase::Serving(_)), true, false) => state.start_be_pulling(num, after),
            (None, false, true) if before == GroupId::UNASSIGNED => state.start_empty(num),
            (None, false, true) => state.start_pulling(num, before),
            _ => return,
        }
        self.store_shard(rows, shard, state);
    }

    /// The owner of a shard in a kept configuration; nobody if it is not kept.
    pub(crate) fn owner(&self, num: ConfigNum, shard: ShardId) -> GroupId {
        self.configs.get(&num).map_or(GroupId::UNASSIGNED, |config| config.owner(shard))
    }

    // A configuration is needed until every shard has compared it with its successor.
    fn compact_configs(&mut self, rows: &mut Txn<'_>) {
        let needed =
            self.moving.iter().map(|shard| self.processed_config(*shard)).min().unwrap_or(self.config());
        while let Some((&num, _)) = self.configs.first_key_value()
            && num < needed
        {
            rows.delete(RowKey::Config { num }.encode());
            Arc::make_mut(&mut self.configs).remove(&num);
        }
    }

    /// Everything up to here is processed by every shard, and nothing is owed.
    pub(crate) fn settled(&self) -> ConfigNum {
        let moves = self.moving.iter().map(|shard| self.processed_config(*shard).previous());
        let deletes = self.pending_source_gcs.keys().map(|(config, _)| config.previous());
        moves.chain(deletes).min().unwrap_or(self.config()).min(self.config())
    }
}
