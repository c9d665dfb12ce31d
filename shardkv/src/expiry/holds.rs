//! The `HoldExpiry` command, which stops the replicated time of single keys.
//!
//! A hold begins at the shard's time, so a key's time never goes back, and a hold may end at any position in
//! the log. A [grace period](super::grace) is stored as a hold too.
//!
//! | Request with a later timestamp | Meeting a held key                                   |
//! |--------------------------------|------------------------------------------------------|
//! | write, `Prepare` or commit     | takes the key out of the hold                        |
//! | get, `ReadTxn` or scan         | has the result `Held` if the key is due              |
//! | `Expire`                       | skips the key, and the hold's end makes it due again |
//!
//! The holder's own requests carry a timestamp from before its holds. An intent copies the holds of its keys,
//! so that `Finish` does what the vote said. A seal, a freeze and a recovery end these holds.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::limits::TxnLimits;
use flotilla_types::shares::{self, Ledger};
use flotilla_types::{ShardId, StateMachine, shard_of_key};

use crate::api::{Hold, HoldExpiry, Reply};
use crate::state::ShardState;
use crate::state_machine::ShardKv;
use crate::validate::ValidatedWrite;

/// How long after its start or its renewal `Expire` ends a hold whose leader has failed to.
const HOLD_MS_MAX: u64 = 10_000;
/// The size of a shard's holds. They are part of its state, which is stored after each batch of writes. One
/// user's share of it suffices for the largest transaction, whose keys may all have one hashtag.
const HOLD_BYTES_MAX: u64 = 4 * (TxnLimits::LARGE.keys * size_of::<KeyHash>()) as u64;
const HOLD_BYTES_MAX_BEFORE_THIRD: u64 = 256 * 1024;
/// The number of holds in which a key may have to be looked up. Each counts that part of the size beyond its
/// hashes.
const HOLDS_MAX: u64 = 256;

type KeyHash = [u8; 8];

impl ShardKv {
    /// Holds are advisory, so this skips a shard that the group does not serve or that has too many.
    /// The reply's `time_ms` is the latest Unix time at which a hold began.
    pub(crate) fn hold_expiry(&mut self, request: HoldExpiry) -> Reply {
        let HoldExpiry { holder, keys, now_ms, account, advances, renews } = request;
        let mut latest_ms = 0;
        if keys.is_empty() {
            let has_hold = |shard: &ShardId| self.state(*shard).holds.iter().any(|it| it.holder == holder);
            let shards: Vec<ShardId> = self.expiring.iter().copied().filter(has_hold).collect();
            for shard in shards {
                self.change_served(shard, |state| match renews {
                    true => state.renew_holds(holder, now_ms),
                    false => state.end_holds(|hold| hold.holder == holder),
                });
            }
        } else if now_ms != 0 {
            let bytes_max =
                if self.cluster_version() >= THIRD { HOLD_BYTES_MAX } else { HOLD_BYTES_MAX_BEFORE_THIRD };
            let mut by_shard = BTreeMap::<ShardId, BTreeSet<KeyHash>>::new();
            for key in &keys {
                by_shard.entry(shard_of_key(key, self.options.shards)).or_default().insert(hash(key));
            }
            for (shard, hashes) in by_shard {
                self.change_served(shard, |state| {
                    state.time_ms = state.time_at(now_ms);
                    if advances {
                        return state.advance_holds(holder, &hashes, now_ms);
                    }
                    latest_ms = state.unix_time_ms().max(latest_ms);
                    // A new attempt must see all its keys at one time, also if some have left their hold.
                    state.shrink_holds(&hashes, |hold| hold.holder == holder);
                    let key_hashes = hashes.into_iter().flatten().collect();
                    let hold =
                        Hold { holder, key_hashes, time_ms: state.time_ms, account, ..Hold::default() };
                    state.add_hold(hold, bytes_max);
                });
            }
        }
        Reply { time_ms: latest_ms, ..Reply::ok() }
    }

    /// Calls [`Self::release_holds`] for all keys of `write`.
    pub(crate) fn release_holds_for_write(&mut self, write: &ValidatedWrite) {
        self.release_holds(write.shard, write.op.key().into_iter(), write.now_ms);
        for (shard, part) in &write.parts {
            self.release_holds(*shard, part.keys(), write.now_ms);
        }
    }

    /// Applies [`ShardState::release_holds`] to `shard`, before a command uses `keys`.
    pub(crate) fn release_holds<'k>(
        &mut self,
        shard: ShardId,
        keys: impl Iterator<Item = &'k Bytes>,
        now_ms: u64,
    ) {
        if !self.state(shard).holds.is_empty() {
            self.change_served(shard, |state| state.release_holds(keys, now_ms));
        }
    }

    pub(super) fn change_served(&mut self, shard: ShardId, change: impl FnOnce(&mut ShardState)) {
        if self.serves(shard) {
            let mut state = self.state(shard).clone();
            change(&mut state);
            self.store_shard_deferred(shard, state);
        }
    }
}

impl ShardState {
    /// Returns the replicated time that decides whether `key` has expired.
    pub(crate) fn time_of(&self, key: &[u8]) -> u64 {
        key_time_ms(&self.holds, key, self.time_ms)
    }

    /// Returns the holds of `keys`, without their other keys.
    pub(crate) fn holds_of<'k>(&self, keys: impl Iterator<Item = &'k Bytes>) -> Vec<Hold> {
        let mut holds = self.holds.clone();
        if !holds.is_empty() {
            let hashes = hash_all(keys);
            holds.iter_mut().for_each(|hold| retain_keys(hold, |hash| hashes.contains(hash)));
            holds.retain(has_keys);
        }
        holds
    }

    /// Takes `keys` out of the holds that began before the leader's time `now_ms`.
    pub(super) fn release_holds<'k>(&mut self, keys: impl Iterator<Item = &'k Bytes>, now_ms: u64) {
        if !self.holds.is_empty() {
            let now_ms = self.to_replicated_ms(now_ms);
            self.end_holds(|hold| (1..=now_ms).contains(&hold.grace_until_ms));
            self.shrink_holds(&hash_all(keys), |hold| hold.time_ms < now_ms);
        }
    }

    /// Ends all holds, including a grace period.
    pub(crate) fn end_all_holds(&mut self) {
        self.end_holds(|_| true);
    }

    /// Ends the selected holds, and makes the keys that `Expire` has skipped for them due again.
    pub(super) fn end_holds(&mut self, is_selected: impl Fn(&Hold) -> bool) {
        if let Some(time_ms) = self.holds.iter().find(|hold| is_selected(hold)).map(|hold| hold.time_ms) {
            self.lower_next_expiry(time_ms.saturating_add(1));
            self.holds.retain(|hold| !is_selected(hold));
        }
    }

    /// Ends the holds that have reached [`HOLD_MS_MAX`].
    pub(super) fn end_lapsed_holds(&mut self) {
        let time_ms = self.time_ms;
        self.end_holds(|hold| lapses_at_ms(hold) <= time_ms);
    }

    /// Makes `Expire` due when the next hold lapses. A shard with holds thus always counts as expiring.
    pub(super) fn schedule_end_of_holds(&mut self) {
        self.lower_next_expiry(self.holds.iter().map(lapses_at_ms).min().unwrap_or(0));
    }

    fn renew_holds(&mut self, holder: u64, now_ms: u64) {
        self.time_ms = self.time_at(now_ms);
        for hold in self.holds.iter_mut().filter(|hold| hold.holder == holder) {
            hold.renewed_at_ms = self.time_ms;
        }
    }

    fn advance_holds(&mut self, holder: u64, hashes: &BTreeSet<KeyHash>, now_ms: u64) {
        let time_ms = self.to_replicated_ms(now_ms);
        self.lower_next_expiry(self.holds.first().map_or(0, |hold| hold.time_ms.saturating_add(1)));
        for hold in &mut self.holds {
            if hold.holder == holder && hashes.iter().any(|hash| contains(hold, hash)) {
                hold.time_ms = hold.time_ms.max(time_ms);
            }
        }
        self.holds.sort_by_key(|hold| hold.time_ms);
        self.shrink_holds(hashes, |hold| hold.time_ms < time_ms);
    }

    fn add_hold(&mut self, hold: Hold, bytes_max: u64) {
        let size = |hold: &Hold| hold.key_hashes.len() as u64 + bytes_max / HOLDS_MAX;
        let mut ledger = Ledger::new();
        self.holds.iter().for_each(|hold| shares::charge(&mut ledger, hold.account, size(hold)));
        let bytes: u64 = self.holds.iter().chain([&hold]).map(size).sum();
        if bytes <= bytes_max && shares::check(&ledger, hold.account, bytes_max).is_ok() {
            self.holds.push(hold);
            self.schedule_end_of_holds();
        }
    }

    fn shrink_holds(&mut self, freed: &BTreeSet<KeyHash>, is_selected: impl Fn(&Hold) -> bool) {
        for mut hold in std::mem::take(&mut self.holds) {
            if is_selected(&hold) && freed.iter().any(|hash| contains(&hold, hash)) {
                retain_keys(&mut hold, |hash| !freed.contains(hash));
                self.lower_next_expiry(hold.time_ms.saturating_add(1));
            }
            if has_keys(&hold) {
                self.holds.push(hold);
            }
        }
    }
}

/// Returns the time of `key` in a shard that has these holds and the time `shard_ms`.
pub(super) fn key_time_ms(holds: &[Hold], key: &[u8], shard_ms: u64) -> u64 {
    oldest_hold(holds, key).map_or(shard_ms, |hold| hold.time_ms)
}

pub(super) fn oldest_hold<'h>(holds: &'h [Hold], key: &[u8]) -> Option<&'h Hold> {
    let hash = (!holds.is_empty()).then(|| hash(key))?;
    holds.iter().find(|hold| hold.grace_until_ms != 0 || contains(hold, &hash))
}

fn lapses_at_ms(hold: &Hold) -> u64 {
    match hold.grace_until_ms {
        0 => hold.time_ms.max(hold.renewed_at_ms).saturating_add(HOLD_MS_MAX),
        until_ms => until_ms,
    }
}

fn has_keys(hold: &Hold) -> bool {
    hold.grace_until_ms != 0 || !hold.key_hashes.is_empty()
}

fn key_hashes(hold: &Hold) -> &[KeyHash] {
    hold.key_hashes.as_chunks().0
}

fn contains(hold: &Hold, hash: &KeyHash) -> bool {
    key_hashes(hold).binary_search(hash).is_ok()
}

fn retain_keys(hold: &mut Hold, is_kept: impl Fn(&KeyHash) -> bool) {
    hold.key_hashes = key_hashes(hold).iter().copied().filter(is_kept).flatten().collect();
}

fn hash_all<'k>(keys: impl Iterator<Item = &'k Bytes>) -> BTreeSet<KeyHash> {
    keys.map(|key| hash(key)).collect()
}

// The hash is cryptographic, so that no user can make up a key that stands for one of another user.
fn hash(key: &[u8]) -> KeyHash {
    let hash = blake3::hash(key);
    std::array::from_fn(|index| hash.as_bytes()[index])
}
