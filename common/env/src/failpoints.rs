//! Failpoints and code probes.
//!
//! A *failpoint* is a place where the simulator can force rare but legal behaviour, like `BUGGIFY` in FoundationDB.
//! A *code probe* counts how often a run reaches a place, so that the simulator can fail a campaign that never
//! covered it. In production each costs one branch.
//!
//! ```text
//! if env.faults.fires(failpoint::LOST_WAKE_UP) { return; }
//! env.faults.seen(probe::MOVE_SEALED);
//! ```
//!
//! A seed enables each failpoint with probability 1/4, and an enabled failpoint fires on 1 in 20 calls. A failpoint
//! may only cause what could happen anyway: a delay, an early timeout, a tiny batch, or the loss of something that
//! may be lost. Every name is declared in [`failpoint`] or [`probe`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::rng::{Rng, mix};

/// Declares names, each with a sentence, and the list of them all.
macro_rules! names {
    ($(#[$list_doc:meta])* $list:ident; $($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        $(#[$list_doc])*
        pub const $list: &[&str] = &[$($text),*];
        $($(#[$doc])* pub const $name: &str = $text;)*
    };
}

/// The names of the failpoints.
pub mod failpoint {
    names! {
        /// Every failpoint.
        ALL;
        /// A chunk of a moving shard is asked for with a few bytes as its bound: one row a chunk.
        TINY_TRANSFER_CHUNK = "tiny_transfer_chunk";
        /// A move pipelines the chunks of its base copy although there is client traffic.
        FORCED_MOVE_PIPELINING = "hasty_move";
        /// A log entry takes one proposal only.
        TINY_ENTRY = "tiny_entry";
        /// A read of the log for a follower returns one entry.
        TINY_LOG_READ = "tiny_log_read";
        /// A chunk of a snapshot has a few bytes.
        TINY_SNAPSHOT_CHUNK = "tiny_snapshot_chunk";
        /// A snapshot's sender pauses before a chunk.
        SLOW_SNAPSHOT_CHUNK = "slow_snapshot_chunk";
        /// A snapshot is built although few entries were applied since the last one.
        EARLY_SNAPSHOT = "early_snapshot";
        /// A purge keeps nothing that the snapshot covers.
        FULL_LOG_PURGE = "greedy_purge";
        /// A stream of appends is given up long before its time.
        EARLY_APPEND_TIMEOUT = "early_append_timeout";
        /// A proposal is refused as overloaded before it is queued.
        REFUSED_PROPOSAL = "refused_proposal";
        /// The answer to a proposal that was applied is replaced by "unknown".
        LOST_PROPOSAL_RESPONSE = "lost_proposal_answer";
        /// A leader's reconciler hands its leadership to another voter.
        FORCED_LEADER_TRANSFER = "forced_hand_over";
        /// The reconciler sleeps through a wake-up: its timer must save it.
        LOST_WAKE_UP = "lost_wake_up";
        /// The reconciler forgets what it is doing and begins anew.
        RECONCILER_RESTART = "reconciler_restart";
        /// What the reconciler learnt is proposed twice: a config adopted, a chunk installed, a debt settled again.
        DOUBLE_PROPOSAL = "double_proposal";
        /// The reconciler pauses between an outcome (the last chunk after the seal, say) and its proposal.
        SLOW_PROPOSAL = "slow_proposal";
        /// A group's freeze arrives once more, after its thaw.
        LATE_FREEZE = "late_freeze";
        /// A watch of the controller breaks just when it brings news.
        BROKEN_WATCH = "broken_watch";
        /// A dumped file is sent in many parts.
        TINY_PARTS = "tiny_parts";
        /// A replica of another group is given a few milliseconds to answer.
        EARLY_PEER_TIMEOUT = "early_peer_timeout";
    }
}

/// The names of the code probes.
pub mod probe {
    names! {
        /// Every probe.
        ALL;
        /// A replica became leader.
        ELECTION_WON = "election_won";
        /// A leader asked another voter to lead, and it does.
        LEADER_TRANSFERRED = "leader_handed_over";
        /// A snapshot was built.
        SNAPSHOT_BUILT = "snapshot_built";
        /// A snapshot from a leader was installed.
        SNAPSHOT_INSTALLED = "snapshot_installed";
        /// A replica applied an entry whose rows came as a table.
        SST_INGESTED = "table_taken";
        /// The log was purged.
        LOG_PURGED = "log_purged";
        /// The voters of a group were changed.
        REPLICA_REPLACED = "replica_replaced";
        /// A group's leader recorded a new configuration.
        CONFIG_APPLIED = "move_adopted";
        /// A step of some work, such as a chunk of a copy, was proposed while the one before it was being recorded.
        STEP_PIPELINED = "step_ahead";
        /// The first chunk of a moving shard was recorded at the new owner.
        MOVE_FIRST_CHUNK = "move_first_chunk";
        /// A further chunk of the base copy was recorded.
        MOVE_MID_COPY = "move_mid_copy";
        /// A chunk of what changed meanwhile was recorded.
        MOVE_DELTA = "move_delta";
        /// The old owner was sealed.
        MOVE_SEALED = "move_sealed";
        /// The last chunk was recorded: the new owner serves.
        MOVE_INSTALLED = "move_installed";
        /// The old owner deleted.
        MOVE_DELETED = "move_deleted";
        /// The new owner recorded that the old one deleted.
        MOVE_ACKNOWLEDGED = "move_acknowledged";
        /// A write was answered from the memory of retries.
        DEDUP_HIT = "dedup_hit";
        /// A request of a configuration that is over was refused.
        STALE_CONFIG_REFUSED = "stale_config_refused";
        /// An operation was sent to another group.
        WRONG_GROUP_RETURNED = "wrong_group_answered";
        /// A group became read-only for a cloud migration.
        GROUP_FROZEN = "group_frozen";
        /// An upload that had been begun earlier was gone on with.
        UPLOAD_RESUMED = "upload_resumed";
        /// A write older than the memory of retries was refused.
        SESSION_EXPIRED_REFUSED = "session_expired_refused";
    }
}

/// How the seeded faults are drawn.
const ENABLE_ONE_IN: u64 = 4;
const FIRE_ONE_IN: u64 = 20;

/// The failpoints and code probes of an environment. Cheap to clone.
#[derive(Clone, Default)]
pub struct Failpoints(Option<Arc<Mutex<SeededState>>>);

struct SeededState {
    seed: u64,
    quiet: bool,
    forced: BTreeSet<&'static str>,
    failpoints: BTreeMap<&'static str, FailpointState>,
    probes: BTreeMap<&'static str, u64>,
    hook: Option<Hook>,
}

/// Called at every probe with its name.
type Hook = Arc<dyn Fn(&'static str) + Send + Sync>;

/// One failpoint's own random numbers: another failpoint, or another call of one, does not change what this one does.
struct FailpointState {
    active: bool,
    random: Rng,
    fired: u64,
}

impl fmt::Debug for Failpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "seeded faults" } else { "no faults" })
    }
}

impl Failpoints {
    /// No faults, and nothing is counted: production.
    pub fn none() -> Self {
        Self(None)
    }

    /// Failpoints that follow from `seed`.
    pub fn seeded(seed: u64) -> Self {
        let seeded = SeededState {
            seed,
            quiet: false,
            forced: BTreeSet::new(),
            failpoints: BTreeMap::new(),
            probes: BTreeMap::new(),
            hook: None,
        };
        Self(Some(Arc::new(Mutex::new(seeded))))
    }

    /// Probes are counted and nothing ever fires.
    pub fn probes_only() -> Self {
        let faults = Self::seeded(0);
        faults.set_quiet(true);
        faults
    }

    /// From now on this failpoint fires every other time, whatever the seed says, and when all else is quiet too: what it makes happen
    /// would otherwise be too rare to be tested.
    pub fn force(&self, failpoint: &'static str) {
        if let Some(seeded) = &self.0 {
            seeded.lock().forced.insert(failpoint);
        }
    }

    /// Ends what [`Failpoints::force`] began.
    pub fn unforce(&self, failpoint: &'static str) {
        if let Some(seeded) = &self.0 {
            seeded.lock().forced.remove(failpoint);
        }
    }

    /// Whether anybody counts: what only a probe needs to know need not be found out otherwise.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Whether the fault at `failpoint` is to happen now.
    #[inline]
    pub fn fires(&self, failpoint: &'static str) -> bool {
        self.0.as_ref().is_some_and(|seeded| seeded.lock().fires(failpoint))
    }

    /// `injected` if the fault at `failpoint` is to happen now, else `normal`.
    #[inline]
    pub fn choose<T>(&self, failpoint: &'static str, normal: T, injected: T) -> T {
        if self.fires(failpoint) { injected } else { normal }
    }

    /// Counts that `probe` was passed.
    #[inline]
    pub fn hit(&self, probe: &'static str) {
        let Some(seeded) = &self.0 else { return };
        let hook = {
            let mut seeded = seeded.lock();
            *seeded.probes.entry(probe).or_default() += 1;
            seeded.hook.clone()
        };
        // Outside the lock: the hook may ask for faults itself.
        if let Some(hook) = hook {
            hook(probe);
        }
    }

    /// From now on nothing fires (or may again): a cluster is healed before it is asked to converge.
    pub fn set_quiet(&self, quiet: bool) {
        if let Some(seeded) = &self.0 {
            seeded.lock().quiet = quiet;
        }
    }

    /// Calls `hook` at every probe, in the task that passes it, after the hooks that are there already.
    pub fn on_probe(&self, hook: impl Fn(&'static str) + Send + Sync + 'static) {
        let Some(seeded) = &self.0 else { return };
        let mut seeded = seeded.lock();
        let earlier = seeded.hook.take();
        seeded.hook = Some(Arc::new(move |probe| {
            if let Some(earlier) = &earlier {
                earlier(probe);
            }
            hook(probe);
        }));
    }

    /// How often each failpoint has fired; those that never did are left out.
    pub fn fired(&self) -> BTreeMap<&'static str, u64> {
        let Some(seeded) = &self.0 else { return BTreeMap::new() };
        let seeded = seeded.lock();
        seeded
            .failpoints
            .iter()
            .filter(|(_, failpoint)| failpoint.fired > 0)
            .map(|(name, failpoint)| (*name, failpoint.fired))
            .collect()
    }

    /// How often each probe was passed; those that never were are left out.
    pub fn probes(&self) -> BTreeMap<&'static str, u64> {
        self.0.as_ref().map_or_else(BTreeMap::new, |seeded| seeded.lock().probes.clone())
    }
}

impl SeededState {
    fn fires(&mut self, name: &'static str) -> bool {
        let seed = self.seed;
        let failpoint = self.failpoints.entry(name).or_insert_with(|| FailpointState::new(seed, name));
        let fires = match self.forced.contains(name) {
            true => failpoint.random.next_u64().is_multiple_of(2),
            false => {
                !self.quiet && failpoint.active && failpoint.random.next_u64().is_multiple_of(FIRE_ONE_IN)
            }
        };
        if !fires {
            return false;
        }
        failpoint.fired += 1;
        true
    }
}

impl FailpointState {
    fn new(seed: u64, name: &str) -> Self {
        let failpoint_seed = name.bytes().fold(seed, |hash, byte| mix(hash ^ u64::from(byte)));
        let random = Rng::new(failpoint_seed);
        Self { active: random.next_u64().is_multiple_of(ENABLE_ONE_IN), random, fired: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firings(seed: u64, name: &'static str) -> Vec<bool> {
        let faults = Failpoints::seeded(seed);
        (0..2000).map(|_| faults.fires(name)).collect()
    }

    #[test]
    fn enable_and_fire_rates_match_probabilities() {
        let active: Vec<_> = (0..1000)
            .map(|seed| firings(seed, failpoint::TINY_ENTRY).iter().filter(|fired| **fired).count())
            .filter(|count| *count > 0)
            .collect();
        assert!((200..300).contains(&active.len()), "{} of 1000 seeds", active.len());
        assert!(active.iter().all(|count| (50..170).contains(count)), "{active:?}");
    }

    #[test]
    fn firing_is_deterministic_and_independent_per_failpoint() {
        let seed =
            (0..100).find(|seed| firings(*seed, failpoint::TINY_ENTRY).contains(&true)).expect("a seed");
        let faults = Failpoints::seeded(seed);
        let between = (0..2000).map(|_| {
            faults.fires(failpoint::TINY_LOG_READ);
            faults.fires(failpoint::TINY_ENTRY)
        });
        assert_eq!(between.collect::<Vec<_>>(), firings(seed, failpoint::TINY_ENTRY));
        faults.set_quiet(true);
        assert!((0..2000).all(|_| !faults.fires(failpoint::TINY_ENTRY)));
    }

    #[test]
    fn production_neither_fires_nor_counts() {
        let faults = Failpoints::none();
        faults.hit(probe::DEDUP_HIT);
        assert!(failpoint::ALL.iter().all(|failpoint| !faults.fires(failpoint)));
        assert!(faults.probes().is_empty() && faults.fired().is_empty());
    }

    #[test]
    fn hooks_run_in_registration_order() {
        let (faults, called) = (Failpoints::probes_only(), Arc::new(Mutex::new(Vec::new())));
        for number in 0..3 {
            let called = called.clone();
            faults.on_probe(move |probe| called.lock().push((number, probe)));
        }
        faults.hit(probe::MOVE_SEALED);
        assert_eq!(*called.lock(), [0, 1, 2].map(|number| (number, probe::MOVE_SEALED)));
    }

    #[test]
    fn names_are_unique() {
        let mut all: Vec<_> = failpoint::ALL.iter().chain(probe::ALL).collect();
        let count = all.len();
        all.sort();
        all.dedup();
        assert_eq!(all.len(), count);
    }
}
