//! What goes wrong on the wire, between two ticks of the world.

use std::time::Duration;

use flotilla_checker::history;

use super::net::writes;
use super::{NODES, Phase, Stage, Stop, host, nanos};
use crate::disk::SimDisk;
use crate::nemesis::happened;
use flotilla_env::Rng;

/// How long a fault lasts at least and at most, and the rest after it, in milliseconds.
const FAULT_MS: (u64, u64) = (200, 4_000);
const REST_MS: (u64, u64) = (100, 3_000);
/// How long a node may take to stop politely. Two hand-overs and the drain take some seconds at most.
const STOP_MAX: Duration = Duration::from_secs(30);

/// What goes wrong in a run.
pub(super) struct Trouble {
    rng: Rng,
    /// How long there are faults.
    pub lasts: Duration,
}

impl Trouble {
    /// As the run's rng have it.
    pub fn draw(rng: &Rng) -> Self {
        let rng = rng.fork("nemesis", 0);
        let lasts = rng.millis(8_000, 20_000);
        Self { rng, lasts }
    }
}

/// A fault that lasts.
#[derive(Debug)]
enum Fault {
    /// Two hosts hear nothing of each other.
    Partition(String, String),
    /// One host hears nothing of another.
    OneWay(String, String),
    /// Segments between two hosts wait.
    Held(String, String),
    /// A node is down, by a fault of this class.
    Down(u64, &'static str),
}

impl Fault {
    /// Its class, and the nodes that it is about.
    fn of(&self) -> (&'static str, Vec<u64>) {
        let number = |host: &String| host.strip_prefix('n')?.parse().ok();
        match self {
            Self::Partition(one, other) | Self::OneWay(one, other) => {
                ("partition", [one, other].into_iter().filter_map(number).collect())
            }
            Self::Held(one, other) => ("held", [one, other].into_iter().filter_map(number).collect()),
            Self::Down(node, class) => (*class, vec![*node]),
        }
    }

    /// How often something was written so far on the links that it cuts.
    fn written(&self, sim: &turmoil::Sim<'_>) -> u64 {
        let (one, other, back) = match self {
            Self::Partition(one, other) | Self::Held(one, other) => (one, other, true),
            Self::OneWay(one, other) => (one, other, false),
            Self::Down(..) => return 0,
        };
        let (one, other) = (sim.lookup(&one[..]), sim.lookup(&other[..]));
        writes(one, other) + if back { writes(other, one) } else { 0 }
    }
}

/// The fault that is there.
struct Present {
    fault: Fault,
    since: Duration,
    /// How often something had been written on its links before.
    before: u64,
}

/// Whoever makes the faults: one after the other.
struct Nemesis<'a> {
    stage: &'a Stage,
    disks: &'a [SimDisk],
    rng: &'a Rng,
    present: Option<Present>,
    /// The node that was asked to stop, and when it must have.
    leaving: Option<(u64, Duration)>,
    /// When the present fault ends, or another one begins.
    next: Duration,
    /// When there are no more.
    end: Duration,
}

/// Drives the simulation to its end, with faults while the stage says so.
pub(super) fn run(
    sim: &mut turmoil::Sim<'_>,
    stage: &Stage,
    disks: &[SimDisk],
    trouble: &Trouble,
) -> Result<(), String> {
    let mut nemesis = None;
    while !sim.step().map_err(|error| error.to_string())? {
        if stage.phase() == Phase::Rage {
            let now = sim.elapsed();
            let begin = || Nemesis {
                stage,
                disks,
                rng: &trouble.rng,
                present: None,
                leaving: None,
                next: now,
                end: now + trouble.lasts,
            };
            nemesis.get_or_insert_with(begin).act(sim, now)?;
        }
    }
    Ok(())
}

impl Nemesis<'_> {
    fn act(&mut self, sim: &mut turmoil::Sim<'_>, now: Duration) -> Result<(), String> {
        if let Some((node, until)) = self.leaving {
            if *self.stage.stop.lock() != Stop::Done(node) {
                let late = format!("node {node} was asked to stop and has not within {STOP_MAX:?}");
                return if now < until { Ok(()) } else { Err(late) };
            }
            self.leaving = None;
            self.end_life(sim, node, false);
            self.stage.count("event_stopped");
        }
        if now < self.next && now < self.end {
            return Ok(());
        }
        if let Some(present) = self.present.take() {
            self.heal(sim, present, now);
            self.next = now + self.rng.millis(REST_MS.0, REST_MS.1);
        } else if now < self.end {
            let fault = self.make(sim, now);
            self.present = Some(Present { before: fault.written(sim), fault, since: now });
            self.next = now + self.rng.millis(FAULT_MS.0, FAULT_MS.1);
        }
        if now >= self.end {
            self.stage.heal(now);
        }
        Ok(())
    }

    fn make(&mut self, sim: &mut turmoil::Sim<'_>, now: Duration) -> Fault {
        let node = self.rng.range(1, NODES);
        let other = match self.rng.range(1, NODES) {
            other if other == node => "clients".to_owned(),
            other => host(other),
        };
        sim.set_max_message_latency(Duration::from_millis(self.rng.of(&[3, 10, 30, 100])));
        match self.rng.range(0, 9) {
            0..3 => {
                sim.partition(host(node), other.clone());
                Fault::Partition(host(node), other)
            }
            3..5 => {
                sim.partition_oneway(host(node), other.clone());
                Fault::OneWay(host(node), other)
            }
            5..7 => {
                sim.hold(host(node), other.clone());
                Fault::Held(host(node), other)
            }
            // Drawn apart, so that a seed stays what it was.
            7..9 if self.rng.fork("polite stop", nanos(now)).permille(500) => {
                *self.stage.stop.lock() = Stop::Asked(node);
                self.leaving = Some((node, now + STOP_MAX));
                Fault::Down(node, "stop")
            }
            kind => {
                self.end_life(sim, node, kind == 9);
                self.stage.count("event_crashed");
                Fault::Down(node, if kind == 9 { "power_loss" } else { "kill" })
            }
        }
    }

    /// Ends a host with all its tasks. If the power fails, what was not synced is gone.
    fn end_life(&self, sim: &mut turmoil::Sim<'_>, node: u64, power: bool) {
        let disk = &self.disks[usize::try_from(node - 1).unwrap_or_default()];
        match power {
            true => disk.power_cut(),
            false => disk.kill(),
        }
        sim.crash(host(node));
    }

    /// Ends a fault, and writes down what showed that it was there.
    fn heal(&self, sim: &mut turmoil::Sim<'_>, present: Present, now: Duration) {
        let Present { fault, since, before } = present;
        let evidence = match &fault {
            Fault::Down(..) => "its life ended".to_owned(),
            cut => happened(cut.written(sim) - before, "writes met it"),
        };
        let ((kind, nodes), detail) = (fault.of(), format!("{fault:?}"));
        let (at_ns, until_ns, kind) = (nanos(since), Some(nanos(now)), kind.to_owned());
        self.stage.fault(history::Fault { at_ns, until_ns, kind, nodes, detail, evidence });
        match fault {
            Fault::Partition(one, other) => sim.repair(one, other),
            Fault::OneWay(one, other) => sim.repair_oneway(one, other),
            Fault::Held(one, other) => sim.release(one, other),
            Fault::Down(node, _) => {
                sim.bounce(host(node));
                self.stage.count("event_started");
            }
        }
    }
}
