//! Reconfiguration: the group adopts the controller's configs one by one, and each shard compares its owner
//! in consecutive configs to start or roll back a move.
//!
//! A moving shard stays at the config of its move while the group adopts later ones, and catches up when the
//! move ends. The group keeps every config that some shard has yet to process.

use std::sync::Arc;

use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{ConfigNum, EngineError, GroupId, IndexedWriteBatch, ShardConfig, ShardId, Wire};

use crate::api::{Code, Reply};
use crate::rows::RowKey;
use crate::state::{GroupRow, Phase};
use crate::state_machine::ShardKv;

impl ShardKv {
    /// Returns the number of the config to adopt next. A new group starts with its *base config*, the one
    /// before its `Join`, which names the sources of its first shards.
    pub(crate) fn next_config(&self) -> ConfigNum {
        if self.configs.is_empty() { self.config() } else { self.config().next() }
    }

    /// Adopts `config` if it is the next one. No config may be skipped: other groups would wait forever for
    /// this group's part in the moves of that config.
    pub(crate) fn reconfigure(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        config: ShardConfig,
    ) -> Result<Reply, EngineError> {
        let num = config.number();
        let next = self.next_config();
        if num < next {
            return Ok(Reply::ok());
        }
        if num > next {
            return Ok(Reply::refused(
                Code::NotReady,
                format!("config {num} is out of order: the next config is {next}"),
            ));
        }
        if let Some(refusal) = self.config_refusal(&config) {
            return Ok(refusal);
        }
        self.options.cluster_versions.check_state(config.cluster_version)?;
        let is_base = self.configs.is_empty();
        rows.put(RowKey::Config { num }.encode(), config.to_bytes());
        Arc::make_mut(&mut self.configs).insert(num, Arc::new(config));
        self.store_group(rows, GroupRow { config: num.get(), ..self.group });
        if !is_base {
            (0..self.options.shards)
                .map(ShardId)
                .for_each(|shard| self.process_configs_after(rows, shard, num.previous()));
        }
        self.compact_configs(rows);
        Ok(Reply::ok())
    }

    // Refuses configs that a correct controller never produces. Adopting one would leave shards unreachable.
    fn config_refusal(&self, config: &ShardConfig) -> Option<Reply> {
        let num = config.num;
        let found = config.shards.len();
        let expected = self.options.shards;
        if found != expected as usize {
            let message = format!("config {num} has {found} shards, but this cluster has {expected}");
            return Some(Reply::refused(Code::Invalid, message));
        }
        let before = self.latest_config()?;
        if config.cluster_version < before.cluster_version {
            return Some(Reply::refused(Code::Invalid, format!("config {num} lowers the cluster version")));
        }
        let unowned = config
            .owners()
            .find(|(shard, gid)| *gid == GroupId::UNASSIGNED && before.owner(*shard) != GroupId::UNASSIGNED);
        unowned.map(|(shard, _)| {
            Reply::refused(Code::Invalid, format!("config {num} leaves shard {shard} without an owner"))
        })
    }

    /// Processes the configs that were adopted while `shard` was moving. Called when its move at config
    /// `processed` has ended.
    pub(crate) fn resume_reconfiguration(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        shard: ShardId,
        processed: ConfigNum,
    ) {
        self.process_configs_after(rows, shard, processed);
        self.compact_configs(rows);
    }

    // Steps through the configs after `processed` until the shard starts a move or reaches the latest config.
    // An unsealed move that a later config reverses is rolled back on the way.
    fn process_configs_after(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
        shard: ShardId,
        mut processed: ConfigNum,
    ) {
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
            let before = self.owner(processed, shard);
            let after = self.owner(processed.next(), shard);
            processed = processed.next();
            self.apply_owner_change(rows, shard, processed, before, after);
        }
    }

    // Returns the config that rolls back the shard's outgoing move: the first later config that takes the
    // shard from the target, provided that it gives the shard back to this group. A sealed move cannot be
    // rolled back, because the target may already have the final chunk and be serving.
    fn rollback_config(&self, shard: ShardId) -> Option<ConfigNum> {
        let Some(Phase::BePulling(moving)) = &self.state(shard).phase else { return None };
        if moving.sealed {
            return None;
        }
        let to = GroupId(moving.to);
        let move_config = ConfigNum(moving.config);
        let mut later = self.configs.range(move_config.next()..);
        let (num, config) = later.find(|(_, config)| config.owner(shard) != to)?;
        (config.owner(shard) == self.options.gid).then_some(*num)
    }

    // Starts a move if config `num` assigns the shard to this group or takes it away.
    fn apply_owner_change(
        &mut self,
        rows: &mut IndexedWriteBatch<'_>,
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

    /// Returns the owner of `shard` in config `num`, or `UNASSIGNED` if the group does not have that config.
    pub(crate) fn owner(&self, num: ConfigNum, shard: ShardId) -> GroupId {
        self.configs.get(&num).map_or(GroupId::UNASSIGNED, |config| config.owner(shard))
    }

    // Deletes the configs that every shard has already compared with their successors.
    fn compact_configs(&mut self, rows: &mut IndexedWriteBatch<'_>) {
        let needed = self.moving.oldest_config().unwrap_or(self.config());
        while let Some((&num, _)) = self.configs.first_key_value()
            && num < needed
        {
            rows.delete(RowKey::Config { num }.encode());
            Arc::make_mut(&mut self.configs).remove(&num);
        }
    }

    /// Returns the highest config up to which all moves have finished, including the deletion at the source.
    pub(crate) fn settled(&self) -> ConfigNum {
        let oldest_delete = self.pending_source_gcs.first_key_value().map(|((config, _), _)| *config);
        let unfinished = self.moving.oldest_config().into_iter().chain(oldest_delete);
        unfinished.map(ConfigNum::previous).fold(self.config(), ConfigNum::min)
    }
}
