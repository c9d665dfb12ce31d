//! Failpoints and code probes.
//!
//! A *failpoint* is a place where the simulator can force rare but legal behaviour, like `BUGGIFY` in
//! FoundationDB. A *code probe* counts how often a run reaches a place, so that the simulator can fail a set
//! of runs in which none reached it. In production each costs one branch.
//!
//! ```text
//! if failpoints.fires(failpoint::LOST_WAKE_UP) { return; }
//! failpoints.hit(code_probe::MOVE_SEALED);
//! ```
//!
//! A seed enables each failpoint with probability 1/4, and an enabled failpoint fires on 1 in 20 calls. A
//! failpoint may only cause what could happen anyway: a delay, an early timeout, a tiny batch, or a lost
//! message. Failpoints are declared in [`failpoint`], and probes in the `code_probe` module of their crate.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::rng::{Rng, mix};

/// Declares one documented constant per name, and a constant that lists all the names.
#[macro_export]
macro_rules! names {
    ($(#[$list_doc:meta])* $list:ident; $($(#[$doc:meta])* $name:ident = $text:literal;)*) => {
        $(#[$list_doc])*
        pub const $list: &[&str] = &[$($text),*];
        $($(#[$doc])* pub const $name: &str = $text;)*
    };
}

/// The names of the failpoints.
///
/// Each string seeds its failpoint's random numbers, so changing one changes what recorded seeds do. That is
/// why a few strings differ from the names of their constants.
pub mod failpoint {
    names! {
        /// Every failpoint.
        ALL;
        /// The target of a move requests a chunk of at most one byte, which yields one row per chunk.
        TINY_TRANSFER_CHUNK = "tiny_transfer_chunk";
        /// A move pipelines the chunks of its base phase although there is client traffic.
        FORCED_MOVE_PIPELINING = "hasty_move";
        /// A poll's read of change feeds returns at most one event.
        TINY_CHANGES_PAGE = "tiny_changes_page";
        /// A log entry holds only one proposal.
        TINY_ENTRY = "tiny_entry";
        /// A log read for replication returns only one entry.
        TINY_LOG_READ = "tiny_log_read";
        /// A snapshot chunk holds only a few bytes.
        TINY_SNAPSHOT_CHUNK = "tiny_snapshot_chunk";
        /// The sender of a snapshot sleeps before it sends a chunk.
        SLOW_SNAPSHOT_CHUNK = "slow_snapshot_chunk";
        /// The stream of a snapshot ends early.
        INTERRUPTED_SNAPSHOT = "interrupted_snapshot";
        /// A snapshot is built although few entries were applied since the last one.
        EARLY_SNAPSHOT = "early_snapshot";
        /// A replica is compacted, which replaces its snapshot, although it has little dead data.
        FORCED_COMPACTION = "forced_compaction";
        /// A log purge keeps none of the entries that the snapshot covers.
        FULL_LOG_PURGE = "greedy_purge";
        /// An append stream times out much earlier than configured.
        EARLY_APPEND_TIMEOUT = "early_append_timeout";
        /// A group hibernates although it has been idle only briefly.
        EARLY_HIBERNATION = "early_hibernation";
        /// A proposal is refused as overloaded before it is queued.
        REFUSED_PROPOSAL = "refused_proposal";
        /// A proposal is applied, but its caller is told that the outcome is unknown.
        LOST_PROPOSAL_RESPONSE = "lost_proposal_answer";
        /// The leader transfers its leadership to another voter.
        FORCED_LEADER_TRANSFER = "forced_hand_over";
        /// The reconciler misses a wake-up and has to rely on the node's periodic recheck.
        LOST_WAKE_UP = "lost_wake_up";
        /// The reconciler drops its running actions and derives them from the state again.
        RECONCILER_RESTART = "reconciler_restart";
        /// The reconciler proposes the outcome of an action twice, such as a new config or a chunk.
        DOUBLE_PROPOSAL = "double_proposal";
        /// The reconciler sleeps between finishing an action and proposing its outcome.
        SLOW_PROPOSAL = "slow_proposal";
        /// The owner of a cloud migration sends a group its freeze again, after the thaw.
        LATE_FREEZE = "late_freeze";
        /// A `WatchTopology` stream breaks and loses the update that it has just received.
        BROKEN_WATCH = "broken_watch";
        /// A dump file is uploaded in many small parts.
        TINY_PARTS = "tiny_parts";
        /// An RPC to a replica of another group times out after a few milliseconds.
        EARLY_PEER_TIMEOUT = "early_peer_timeout";
        /// The coordinator of a transaction sleeps before a step.
        SLOW_TXN_STEP = "slow_txn_step";
        /// The coordinator of a transaction stops before the commit, a `Finish` or the decision's deletion.
        ABANDONED_TXN = "abandoned_txn";
        /// A primary's leader commits an inquiry about an attempt that it is still driving.
        EARLY_INQUIRY = "early_inquiry";
        /// A gateway sends a small transaction as a large one.
        LARGE_TXN = "large_txn";
        /// A leader forgets the reservations of a holder as soon as it has granted one.
        LOST_RESERVATION = "lost_reservation";
        /// A leader holds the expiry of reserved keys although their holder has not asked for that.
        NEEDLESS_HOLD = "needless_hold";
    }
}

/// A seed enables one in this many failpoints.
const ENABLE_ONE_IN: u64 = 4;
/// An enabled failpoint fires on one in this many calls.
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

/// A callback that receives the name of every probe that is hit.
type Hook = Arc<dyn Fn(&'static str) + Send + Sync>;

/// The state of one failpoint. Each has its own RNG, so calls to other failpoints do not affect when it
/// fires.
struct FailpointState {
    enabled: bool,
    random: Rng,
    fired: u64,
}

impl fmt::Debug for Failpoints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "seeded faults" } else { "no faults" })
    }
}

impl Failpoints {
    /// Returns the production instance, which never fires and counts nothing.
    pub fn none() -> Self {
        Self(None)
    }

    /// Returns failpoints whose firing is determined by `seed`.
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

    /// Returns an instance that counts probes. Its failpoints fire only if they are forced.
    pub fn probes_only() -> Self {
        let failpoints = Self::seeded(0);
        failpoints.set_quiet(true);
        failpoints
    }

    /// Makes `failpoint` fire on half of its calls, regardless of the seed and of [`Failpoints::set_quiet`].
    /// Use it for behaviour that would otherwise be too rare to test.
    pub fn force(&self, failpoint: &'static str) {
        if let Some(seeded) = &self.0 {
            seeded.lock().forced.insert(failpoint);
        }
    }

    /// Undoes [`Failpoints::force`].
    pub fn unforce(&self, failpoint: &'static str) {
        if let Some(seeded) = &self.0 {
            seeded.lock().forced.remove(failpoint);
        }
    }

    /// Returns whether probes are counted. If not, callers can skip work that only a probe needs.
    #[inline]
    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Returns whether `failpoint` fires on this call.
    #[inline]
    pub fn fires(&self, failpoint: &'static str) -> bool {
        self.0.as_ref().is_some_and(|seeded| seeded.lock().fires(failpoint))
    }

    /// Returns `injected` if `failpoint` fires on this call, and `normal` otherwise.
    #[inline]
    pub fn choose<T>(&self, failpoint: &'static str, normal: T, injected: T) -> T {
        if self.fires(failpoint) { injected } else { normal }
    }

    /// Counts a hit of `probe` and calls the registered hooks.
    #[inline]
    pub fn hit(&self, probe: &'static str) {
        let Some(seeded) = &self.0 else { return };
        let hook = {
            let mut seeded = seeded.lock();
            *seeded.probes.entry(probe).or_default() += 1;
            seeded.hook.clone()
        };
        // The hook runs outside the lock, because it may call these failpoints itself.
        if let Some(hook) = hook {
            hook(probe);
        }
    }

    /// Disables or re-enables all failpoints that are not forced. The simulator disables them before it
    /// checks that the cluster converges.
    pub fn set_quiet(&self, quiet: bool) {
        if let Some(seeded) = &self.0 {
            seeded.lock().quiet = quiet;
        }
    }

    /// Registers `hook` to run on every probe hit, in the task that hits it. Hooks run in registration order.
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

    /// Returns how often each failpoint has fired, omitting those that never did.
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

    /// Returns how often each probe was hit, omitting those that never were.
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
                !self.quiet && failpoint.enabled && failpoint.random.next_u64().is_multiple_of(FIRE_ONE_IN)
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
        Self { enabled: random.next_u64().is_multiple_of(ENABLE_ONE_IN), random, fired: 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn firings(seed: u64, name: &'static str) -> Vec<bool> {
        let failpoints = Failpoints::seeded(seed);
        (0..2000).map(|_| failpoints.fires(name)).collect()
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
        let failpoints = Failpoints::seeded(seed);
        let between = (0..2000).map(|_| {
            failpoints.fires(failpoint::TINY_LOG_READ);
            failpoints.fires(failpoint::TINY_ENTRY)
        });
        assert_eq!(between.collect::<Vec<_>>(), firings(seed, failpoint::TINY_ENTRY));
        failpoints.set_quiet(true);
        assert!((0..2000).all(|_| !failpoints.fires(failpoint::TINY_ENTRY)));
    }

    #[test]
    fn production_neither_fires_nor_counts() {
        let failpoints = Failpoints::none();
        failpoints.hit("probe");
        assert!(failpoint::ALL.iter().all(|failpoint| !failpoints.fires(failpoint)));
        assert!(failpoints.probes().is_empty() && failpoints.fired().is_empty());
    }

    #[test]
    fn hooks_run_in_registration_order() {
        let failpoints = Failpoints::probes_only();
        let called = Arc::new(Mutex::new(Vec::new()));
        for number in 0..3 {
            let called = called.clone();
            failpoints.on_probe(move |probe| called.lock().push((number, probe)));
        }
        failpoints.hit("probe");
        assert_eq!(*called.lock(), [0, 1, 2].map(|number| (number, "probe")));
    }
}
