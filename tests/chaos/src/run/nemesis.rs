//! The nemesis, which decides which faults to inject and when.
//!
//! A run is a sequence of *episodes*. Each episode injects one to three faults concurrently, waits until all
//! are healed, and then checks that the cluster makes progress.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use flotilla_checker::history::{Fault, HistoryLine};
use flotilla_env::Rng;
use flotilla_workload::{HistorySink, Workload};
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use super::context::RunContext;
use crate::ProgressCallback;
use crate::faults::{FaultClass, FaultFamily};

/// How long a fault is usually held.
const FAULT_DURATION: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(5);
/// The same for a long run with Redis clients. They cannot shorten the gateway's timeout of 10 s, so only a
/// longer fault makes it reply with an error or close the connection.
const LONG_FAULT_DURATION: Range<Duration> = Duration::from_millis(200)..Duration::from_secs(16);
const DELAY_BETWEEN_EPISODES: Range<Duration> = Duration::ZERO..Duration::from_secs(2);
/// The number of operations that must be acknowledged after each episode, within the recovery timeout. It is
/// practically unreachable while any group is unavailable, because all clients soon block on that group.
const PROGRESS_OPS_MIN: u64 = 500;
/// How long a run may continue past its deadline until every fault class has been injected.
const OVERTIME_MAX: Duration = Duration::from_secs(600);
/// The number of skips that count as one injection when classes are prioritized.
///
/// A skipped class keeps its priority at first, because its nodes may only have been claimed by another
/// fault. It must lose it eventually: on three nodes, `partition_ring` never applies and would starve all
/// other network faults.
const SKIPS_PER_INJECTION: u64 = 3;

/// Injects episodes of faults until a deadline.
pub(crate) struct Nemesis<'a> {
    pub ctx: &'a RunContext,
    pub load: &'a Workload,
    pub classes: Vec<FaultClass>,
    /// Whether to continue past the deadline until every class has been injected.
    pub require_all_faults: bool,
    /// Whether faults last for [`LONG_FAULT_DURATION`].
    pub has_long_faults: bool,
    pub rng: Rng,
    pub progress: ProgressCallback,
    /// The number of injections of each class.
    pub injected: BTreeMap<FaultClass, u64>,
    /// The number of times each class did not apply or was downgraded to another class.
    pub skipped: BTreeMap<FaultClass, u64>,
}

impl Nemesis<'_> {
    /// Runs episodes until `deadline`, or longer if `require_all_faults` is set.
    pub async fn run(&mut self, deadline: Instant) {
        if self.classes.is_empty() {
            return sleep_until(deadline).await;
        }
        let mut reported = 0;
        while Instant::now() < deadline
            || (self.require_all_faults
                && !self.pending_classes().is_empty()
                && Instant::now() < deadline + OVERTIME_MAX)
        {
            self.run_episode().await;
            let violations = self.ctx.recorder.violations();
            for violation in &violations[reported..] {
                (self.progress)(&format!("the run will fail, {}: {}", violation.check, violation.message));
            }
            reported = violations.len();
            let delay = self.rng.duration(DELAY_BETWEEN_EPISODES);
            sleep(delay).await;
        }
        for class in self.pending_classes().into_iter().filter(|_| self.require_all_faults) {
            let message = format!(
                "fault {} was never injected, even with {OVERTIME_MAX:?} of extra time",
                class.name()
            );
            self.ctx.recorder.violation("non-vacuity", &message);
        }
    }

    /// Returns the classes that have not been injected yet.
    fn pending_classes(&self) -> Vec<FaultClass> {
        self.classes.iter().copied().filter(|class| !self.injected.contains_key(class)).collect()
    }

    async fn run_episode(&mut self) {
        let started = Instant::now();
        let acked = self.load.acked();
        let classes = self.pick_classes();
        let injections = classes.iter().map(|class| {
            let rng = Rng::new(self.rng.next_u64());
            let hold = rng.duration(if self.has_long_faults { LONG_FAULT_DURATION } else { FAULT_DURATION });
            let ctx = self.ctx;
            async move { (*class, class.inject(ctx, &rng, hold).await) }
        });
        let injections: Vec<_> = injections.collect();
        let mut descriptions = Vec::new();
        for (class, injected) in join_all(injections).await {
            match injected {
                Ok(Some((actual, fault))) => {
                    *self.skipped.entry(class).or_default() += u64::from(actual != class);
                    descriptions.push(self.record_fault(actual, fault));
                }
                Ok(None) => {
                    *self.skipped.entry(class).or_default() += 1;
                    descriptions.push(format!("{} (skipped: not applicable)", class.name()));
                }
                Err(error) => {
                    let message = format!("cannot inject fault {}: {error:#}", class.name());
                    self.ctx.recorder.violation("non-vacuity", &message);
                    descriptions.push(message);
                }
            }
        }
        self.ctx.restart_stopped_nodes();
        self.check_progress(&descriptions).await;
        let acks = self.load.acked() - acked;
        let elapsed = started.elapsed().as_secs_f64();
        (self.progress)(&format!("{:6.1} s: {}; {acks} acknowledged", elapsed, descriptions.join("; ")));
    }

    /// Picks one to three classes from different families, preferring those injected least often.
    fn pick_classes(&mut self) -> Vec<FaultClass> {
        let count = match self.rng.below(10) {
            0..5 => 1,
            5..8 => 2,
            _ => 3,
        };
        let count = if self.require_all_faults { count.max(2) } else { count };
        let mut classes = self.classes.clone();
        self.rng.shuffle(&mut classes);
        let count_of =
            |counts: &BTreeMap<FaultClass, u64>, class: &FaultClass| counts.get(class).copied().unwrap_or(0);
        classes.sort_by_key(|class| {
            count_of(&self.injected, class) + count_of(&self.skipped, class) / SKIPS_PER_INJECTION
        });
        let runs_alone = |class: &FaultClass| class.is_exclusive() || class.is_partial();
        if let Some(first) = classes.first().copied().filter(runs_alone) {
            return vec![first];
        }
        classes.retain(|class| !runs_alone(class));
        let mut picked: BTreeMap<FaultFamily, FaultClass> = BTreeMap::new();
        for class in classes {
            if picked.len() < count {
                picked.entry(class.family()).or_insert(class);
            }
        }
        picked.into_values().collect()
    }

    fn record_fault(&mut self, class: FaultClass, fault: Fault) -> String {
        *self.injected.entry(class).or_default() += 1;
        let warning =
            if fault.evidence.is_empty() { " (no visible effect, so the run will fail)" } else { "" };
        let description = format!("{} {:?} {}{warning}", fault.kind, fault.nodes, fault.detail);
        self.ctx.recorder.put(HistoryLine::Fault(fault));
        description.trim_end().to_owned()
    }

    async fn check_progress(&self, descriptions: &[String]) {
        if let Err(stalled) = self.load.wait_for_acks(PROGRESS_OPS_MIN, self.ctx.recovery_timeout).await {
            let message = format!("no progress after healing {}: {stalled}", descriptions.join("; "));
            self.ctx.recorder.violation("convergence", &message);
        }
    }
}
