//! The nemesis of the TCP simulation. It injects one fault at a time, between turmoil's ticks.

use std::time::Duration;

use flotilla_checker::history;

use super::net::write_count;
use super::{GracefulStop, NODES, RunPhase, SharedState, host_name, nanos};
use crate::disk::SimDisk;
use crate::host::Crash;
use crate::nemesis::evidence_of;
use flotilla_env::Rng;

/// The ranges of a fault's duration and of the interval before the next fault.
const FAULT_DURATION_MS: (u64, u64) = (200, 4_000);
const FAULT_INTERVAL_MS: (u64, u64) = (100, 3_000);
/// The time limit for a graceful stop. Transferring leadership and draining requests take a few seconds at
/// most.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// The RNG that chooses a run's faults, and the length of its fault phase.
pub(super) struct FaultPlan {
    rng: Rng,
    /// The length of the fault phase.
    pub duration: Duration,
}

impl FaultPlan {
    /// Draws the plan from the run's RNG.
    pub fn random(rng: &Rng) -> Self {
        let rng = rng.fork("nemesis", 0);
        let duration = rng.millis(8_000, 20_000);
        Self { rng, duration }
    }
}

/// A fault that stays active until it is healed.
#[derive(Debug)]
enum Fault {
    /// All segments between two hosts are dropped.
    Partition(String, String),
    /// All segments from the first host to the second are dropped.
    OneWay(String, String),
    /// All segments between two hosts are held back until the fault ends.
    Held(String, String),
    /// A node is down because of the named kind of fault.
    Down(u64, &'static str),
}

impl Fault {
    /// Returns the fault's kind and the affected nodes.
    fn kind_and_nodes(&self) -> (&'static str, Vec<u64>) {
        let number = |host: &String| host.strip_prefix('n')?.parse().ok();
        match self {
            Self::Partition(a, b) | Self::OneWay(a, b) => {
                ("partition", [a, b].into_iter().filter_map(number).collect())
            }
            Self::Held(a, b) => ("held", [a, b].into_iter().filter_map(number).collect()),
            Self::Down(node, class) => (*class, vec![*node]),
        }
    }

    /// Returns the number of socket writes so far on the affected links.
    fn write_count(&self, sim: &turmoil::Sim<'_>) -> u64 {
        let (a, b, both_ways) = match self {
            Self::Partition(a, b) | Self::Held(a, b) => (a, b, true),
            Self::OneWay(a, b) => (a, b, false),
            Self::Down(..) => return 0,
        };
        let a = sim.lookup(&a[..]);
        let b = sim.lookup(&b[..]);
        write_count(a, b) + if both_ways { write_count(b, a) } else { 0 }
    }
}

struct ActiveFault {
    fault: Fault,
    since: Duration,
    /// The write count of the affected links when the fault began.
    writes_before: u64,
}

struct Nemesis<'a> {
    shared: &'a SharedState,
    disks: &'a [SimDisk],
    rng: &'a Rng,
    active: Option<ActiveFault>,
    /// The node that is stopping gracefully, and its deadline.
    stopping: Option<(u64, Duration)>,
    /// The time at which the active fault ends or the next one begins.
    next: Duration,
    /// The end of the fault phase.
    end: Duration,
}

/// Steps the simulation to its end, injecting faults during `RunPhase::Faults`.
pub(super) fn run(
    sim: &mut turmoil::Sim<'_>,
    shared: &SharedState,
    disks: &[SimDisk],
    fault_plan: &FaultPlan,
) -> Result<(), String> {
    let mut nemesis = None;
    while !sim.step().map_err(|error| error.to_string())? {
        if shared.phase() == RunPhase::Faults {
            let now = sim.elapsed();
            let begin = || Nemesis {
                shared,
                disks,
                rng: &fault_plan.rng,
                active: None,
                stopping: None,
                next: now,
                end: now + fault_plan.duration,
            };
            nemesis.get_or_insert_with(begin).tick(sim, now)?;
        }
    }
    Ok(())
}

impl Nemesis<'_> {
    fn tick(&mut self, sim: &mut turmoil::Sim<'_>, now: Duration) -> Result<(), String> {
        if let Some((node, deadline)) = self.stopping {
            if *self.shared.stop.lock() != GracefulStop::Done(node) {
                let late = format!("node {node} did not stop gracefully within {STOP_TIMEOUT:?}");
                return if now < deadline { Ok(()) } else { Err(late) };
            }
            self.stopping = None;
            self.crash_host(sim, node, Crash::Kill);
            self.shared.count("event_stopped");
        }
        if now < self.next && now < self.end {
            return Ok(());
        }
        if let Some(active) = self.active.take() {
            self.heal(sim, active, now);
            self.next = now + self.rng.millis(FAULT_INTERVAL_MS.0, FAULT_INTERVAL_MS.1);
        } else if now < self.end {
            let fault = self.inject(sim, now);
            self.active = Some(ActiveFault { writes_before: fault.write_count(sim), fault, since: now });
            self.next = now + self.rng.millis(FAULT_DURATION_MS.0, FAULT_DURATION_MS.1);
        }
        if now >= self.end {
            self.shared.heal(now);
        }
        Ok(())
    }

    fn inject(&mut self, sim: &mut turmoil::Sim<'_>, now: Duration) -> Fault {
        let node = self.rng.range(1, NODES);
        let other = match self.rng.range(1, NODES) {
            other if other == node => "clients".to_owned(),
            other => host_name(other),
        };
        sim.set_max_message_latency(Duration::from_millis(self.rng.one_of(&[3, 10, 30, 100])));
        match self.rng.range(0, 9) {
            0..3 => {
                sim.partition(host_name(node), other.clone());
                Fault::Partition(host_name(node), other)
            }
            3..5 => {
                sim.partition_oneway(host_name(node), other.clone());
                Fault::OneWay(host_name(node), other)
            }
            5..7 => {
                sim.hold(host_name(node), other.clone());
                Fault::Held(host_name(node), other)
            }
            // A forked RNG keeps the draws of recorded seeds unchanged.
            7..9 if self.rng.fork("polite stop", nanos(now)).permille(500) => {
                *self.shared.stop.lock() = GracefulStop::Requested(node);
                self.stopping = Some((node, now + STOP_TIMEOUT));
                Fault::Down(node, "stop")
            }
            kind => {
                self.crash_host(sim, node, if kind == 9 { Crash::PowerCut } else { Crash::Kill });
                self.shared.count("event_crashed");
                Fault::Down(node, if kind == 9 { "power_loss" } else { "kill" })
            }
        }
    }

    /// Crashes a host and all its tasks. After a power cut, unsynced writes may be lost.
    fn crash_host(&self, sim: &mut turmoil::Sim<'_>, node: u64, crash: Crash) {
        let disk = &self.disks[usize::try_from(node - 1).unwrap_or_default()];
        disk.crash(crash);
        sim.crash(host_name(node));
    }

    /// Ends a fault and records it with the evidence of its effect.
    fn heal(&self, sim: &mut turmoil::Sim<'_>, active: ActiveFault, now: Duration) {
        let ActiveFault { fault, since, writes_before } = active;
        let evidence = match &fault {
            Fault::Down(..) => "the node went down".to_owned(),
            link_fault => evidence_of(link_fault.write_count(sim) - writes_before, "socket writes affected"),
        };
        let (kind, nodes) = fault.kind_and_nodes();
        let detail = format!("{fault:?}");
        let at_ns = nanos(since);
        let until_ns = Some(nanos(now));
        let kind = kind.to_owned();
        self.shared.record_fault(history::Fault { at_ns, until_ns, kind, nodes, detail, evidence });
        match fault {
            Fault::Partition(a, b) => sim.repair(a, b),
            Fault::OneWay(a, b) => sim.repair_oneway(a, b),
            Fault::Held(a, b) => sim.release(a, b),
            Fault::Down(node, _) => {
                sim.bounce(host_name(node));
                self.shared.count("event_started");
            }
        }
    }
}
