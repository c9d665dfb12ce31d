//! The versions of key sets, with which a reader checks that no key came or went during its scan.
//!
//! A shard has one version for each database, and one for each prefix that a reader has asked it to *track*.
//! Any other prefix has the version of its database. A change under a prefix thus always raises its version
//! above all earlier ones, so tracking may begin and end at any time.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_types::keys::{database_bit, has_prefix, split_database};
use flotilla_types::{IndexedWriteBatch, ShardId};
use xxhash_rust::xxh3::xxh3_64;

use crate::api::{Code, KeySet, PrefixId, Reply, TrackPrefixes, TrackedPrefix};
use crate::databases::ALL_DATABASES;
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::txn::OpenTxns;

/// The number of prefixes that a shard tracks. It is small because every write copies the shard's state.
pub(crate) const TRACKED_PREFIXES_MAX: usize = 128;
/// How long a prefix is tracked. A reader renews that after half of the time.
const LEASE_MS: u64 = 20_000;

impl ShardKv {
    /// Returns the command that makes `shards` track `prefixes`, unless they do or there are too many.
    pub fn tracking_command(
        &self,
        shards: impl IntoIterator<Item = ShardId>,
        prefixes: &[Bytes],
        account: u64,
        now_ms: u64,
    ) -> Option<TrackPrefixes> {
        let is_partial = |prefix: &&Bytes| split_database(prefix).is_some_and(|(_, name)| !name.is_empty());
        let prefixes: Vec<_> = prefixes.iter().filter(is_partial).map(|it| prefix_id(it)).collect();
        let is_due = |state: &ShardState| {
            let needed_ms = state.time_at(now_ms).saturating_add(LEASE_MS / 2);
            prefixes.iter().any(|id| state.tracked(*id).is_none_or(|it| it.until_ms < needed_ms))
        };
        let due = shards.into_iter().filter(|shard| self.serves(*shard) && is_due(self.state(*shard)));
        let shards: Vec<u32> = due.map(ShardId::get).collect();
        let is_useful = !shards.is_empty() && prefixes.len() <= TRACKED_PREFIXES_MAX;
        is_useful.then_some(TrackPrefixes { shards, prefixes, account, now_ms })
    }

    pub(crate) fn track_prefixes(&mut self, rows: &mut IndexedWriteBatch<'_>, track: TrackPrefixes) -> Reply {
        let TrackPrefixes { shards, prefixes, account, now_ms } = track;
        if prefixes.len() > TRACKED_PREFIXES_MAX || shards.len() > self.options.shards as usize {
            let message =
                format!("a shard tracks at most {TRACKED_PREFIXES_MAX} prefixes, and no shard may repeat");
            return Reply::refused(Code::Invalid, message);
        }
        for shard in shards.into_iter().map(ShardId) {
            if self.refuse_unless_serving(shard).is_none() {
                let mut state = self.state(shard).clone();
                state.track(&prefixes, account, now_ms);
                self.store_shard(rows, shard, state);
            }
        }
        Reply::ok()
    }

    /// Returns the key set of `prefixes` in a shard that exists.
    pub(crate) fn key_set(&self, shard: ShardId, prefixes: &[Bytes]) -> KeySet {
        let state = self.state(shard);
        let open = self.served_txns(shard);
        let (oldest_writer, newest_writer) = open.and_then(OpenTxns::writer_numbers).unwrap_or_default();
        KeySet {
            shard: shard.get(),
            version: prefixes.iter().map(|prefix| state.key_set_version(prefix)).max().unwrap_or(0),
            keys: state.database_keys(),
            databases: state.databases.counts().collect(),
            oldest_writer,
            newest_writer,
            passed_deadline_ms: state.passed_deadline_ms(),
            is_locked: open.is_some_and(|open| prefixes.iter().any(|prefix| open.may_write_under(prefix))),
        }
    }
}

impl ShardState {
    /// Returns the version of the set of keys with `prefix`.
    pub(crate) fn key_set_version(&self, prefix: &[u8]) -> u64 {
        match self.tracked(prefix_id(prefix)) {
            Some(tracked) => tracked.version,
            None => self.databases.key_set_version(database_bit(prefix)),
        }
    }

    /// Records that the latest write has created `key`, deleted it or changed its expiry time.
    pub(crate) fn record_key_set_change(&mut self, key: &[u8]) {
        let Some(database) = self.databases.of_key(key) else { return };
        database.key_set_version = self.counter;
        for tracked in &mut self.tracked_prefixes {
            let prefix = key.get(..tracked.id.bytes as usize).filter(|prefix| has_prefix(key, prefix));
            if prefix.map(prefix_id) == Some(tracked.id) {
                tracked.version = self.counter;
            }
        }
    }

    /// Stops tracking the prefixes whose lease is over.
    pub(crate) fn drop_lapsed_prefixes(&mut self) {
        let time_ms = self.time_ms;
        self.tracked_prefixes.retain(|tracked| tracked.until_ms > time_ms);
    }

    fn tracked(&self, id: PrefixId) -> Option<&TrackedPrefix> {
        self.tracked_prefixes.iter().find(|tracked| tracked.id == id)
    }

    fn track(&mut self, prefixes: &[PrefixId], account: u64, now_ms: u64) {
        let until_ms = self.time_at(now_ms).saturating_add(LEASE_MS);
        let version = self.databases.key_set_version(ALL_DATABASES);
        let all = &mut self.tracked_prefixes;
        for &id in prefixes {
            match all.iter().position(|tracked| tracked.id == id) {
                Some(index) => all[index].until_ms = until_ms,
                None => all.push(TrackedPrefix { id, version, account, until_ms }),
            }
        }
        let mut counts = BTreeMap::<u64, usize>::new();
        all.iter().for_each(|tracked| *counts.entry(tracked.account).or_default() += 1);
        // The account with the most prefixes loses its oldest one, so that no user can displace the others.
        while all.len() > TRACKED_PREFIXES_MAX {
            let rank = |index: &usize| (Reverse(counts[&all[*index].account]), all[*index].until_ms);
            let index = (0..all.len()).min_by_key(rank).unwrap_or(0);
            *counts.entry(all.remove(index).account).or_default() -= 1;
        }
    }
}

fn prefix_id(prefix: &[u8]) -> PrefixId {
    PrefixId { bytes: u32::try_from(prefix.len()).unwrap_or(u32::MAX), hash: xxh3_64(prefix) }
}
