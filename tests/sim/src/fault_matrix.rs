//! The fault matrix: each participant of a shard move is killed, loses power or is paused at each step of
//! the move.
//!
//! In every case the move must resume from its recorded progress, and the cluster must converge without
//! losing data. The 120 cases are fixed. The seed determines the workload and the timing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_node::Node;
use flotilla_node::code_probe;
use flotilla_shardkv::api::{Query, QueryResult, ShardPhase, ShardStatus};
use flotilla_types::{GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::host::Crash;
use crate::net::{HostId, LinkFaults};
use crate::observe::{self, Digests};
use crate::plan::{Overrides, SimPlan};
use crate::runner::{SeedProcess, SeedSummary};
use crate::world::World;

/// The participants of a move.
const ROLES: [&str; 5] =
    ["source-leader", "source-follower", "target-leader", "target-follower", "controller-leader"];
/// The steps of a move, each with the probe that signals it.
const STEPS: [(&str, &str); 8] = [
    ("adopt", code_probe::CONFIG_APPLIED),
    ("first-chunk", code_probe::MOVE_FIRST_CHUNK),
    ("mid-copy", code_probe::MOVE_MID_COPY),
    ("delta", code_probe::MOVE_DELTA),
    ("seal", code_probe::MOVE_SEALED),
    ("install", code_probe::MOVE_INSTALLED),
    ("delete", code_probe::MOVE_DELETED),
    ("acknowledge", code_probe::MOVE_ACKNOWLEDGED),
];
/// The faults injected into the participant. A kill resets the node's connections and keeps its unsynced
/// writes. In a power cut, the connections hang and unsynced writes may be lost.
const FAULTS: [&str; 3] = ["kill", "power-cut", "pause"];

/// The gids of the move's source and target groups.
const SOURCE: u64 = 1;
const TARGET: u64 = 2;
/// How long the participant is down or paused. It is longer than an election.
const OUTAGE_DURATION: Duration = Duration::from_millis(1_500);
/// How long the move may take to reach the step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the move may take to complete after the fault.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between polls of the move's progress.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One combination of participant, step and fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MatrixCase {
    role: &'static str,
    step: &'static str,
    probe: &'static str,
    fault: &'static str,
}

/// Returns all cases.
pub fn cases() -> Vec<MatrixCase> {
    let cases_for = |fault| move |(step, probe)| ROLES.map(|role| MatrixCase { role, step, probe, fault });
    FAULTS.into_iter().flat_map(|fault| STEPS.into_iter().flat_map(cases_for(fault))).collect()
}

impl MatrixCase {
    /// Returns the name that `--case` accepts: `role:step:fault`.
    pub fn name(&self) -> String {
        format!("{}:{}:{}", self.role, self.step, self.fault)
    }

    /// Returns the case with the given name.
    pub fn from_name(name: &str) -> Option<Self> {
        cases().into_iter().find(|case| case.name() == name)
    }
}

/// Adapts a plan to the matrix: one replica per node, small chunks, a steady load and no other faults.
pub fn matrix_plan(base: SimPlan) -> SimPlan {
    let mut plan = base;
    plan.nodes = 9;
    plan.groups = vec![(SOURCE, vec![4, 5, 6]), (TARGET, vec![7, 8, 9])];
    plan.initial_groups = 2;
    plan.shards = 2;
    plan.classes.clear();
    plan.clock_jumps = false;
    plan.link_faults = LinkFaults::default();
    plan.migrates = false;
    plan.clients = 4;
    plan.admins = 0;
    plan.settings = flotilla_node::NodeSettings {
        chunk_bytes: 256,
        // As in a large move, rows are sent as SSTs, and sessions and change-log entries as commands.
        bulk_bytes_min: 1,
        snapshot_log_entries: 50,
        block_cache_bytes: 1 << 20,
        ..flotilla_node::NodeSettings::default()
    };
    plan.workload.think_time = Duration::ZERO..Duration::from_millis(20);
    plan
}

/// The progress of a move as recorded in the target's state machine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum MoveProgress {
    NotStarted,
    /// The copy is in progress, with this many bytes applied.
    Bytes(u64),
    Complete,
}

impl MoveProgress {
    fn from_status(shard: Option<&ShardStatus>) -> Self {
        match shard.map(|shard| (shard.phase(), &shard.moving)) {
            None | Some((ShardPhase::Absent, _)) => Self::NotStarted,
            Some((ShardPhase::Pulling, moving)) => {
                Self::Bytes(moving.as_ref().map_or(0, |moving| moving.bytes_done))
            }
            Some(_) => Self::Complete,
        }
    }
}

/// The progress of the move over time, sampled from the target's replicas.
#[derive(Default)]
struct MoveTracker {
    /// The progress by applied index. Lagging replicas contribute older indexes.
    recorded: BTreeMap<u64, MoveProgress>,
    /// The progress when the fault was injected.
    at_injection: Option<MoveProgress>,
}

impl MoveTracker {
    fn poll(&mut self, world: &World, shard: ShardId) {
        let replicas =
            world.hosts().filter_map(|(_, host)| host.with_node(|node| target_progress(node, shard)));
        self.recorded.extend(replicas.flatten());
    }

    fn latest(&self) -> MoveProgress {
        self.recorded.last_key_value().map_or(MoveProgress::NotStarted, |(_, progress)| *progress)
    }

    /// Checks that the recorded progress never decreases, that is, the move resumes instead of restarting.
    ///
    /// A new leader may request the last chunk again if it has not applied it yet. That is harmless and does
    /// not count as a restart.
    fn check_monotonic(&self) -> Result<(), String> {
        let next = self.recorded.iter().skip(1);
        match self.recorded.iter().zip(next).find(|((_, before), (_, after))| after < before) {
            None => Ok(()),
            Some(((first, before), (second, after))) => Err(format!(
                "the move restarted: {before:?} was recorded at entry {first}, {after:?} at entry {second}"
            )),
        }
    }
}

/// Returns the applied index and the move's progress at this node's replica of the target group.
fn target_progress(node: &Node, shard: ShardId) -> Option<(u64, MoveProgress)> {
    let group = node.replicas().shard_group(GroupId(TARGET))?;
    match group.read_local_at(Query::Status) {
        Ok((applied, QueryResult::Status(status))) => {
            let found = status.shards.iter().find(|found| found.shard == shard.get());
            Some((applied, MoveProgress::from_status(found)))
        }
        _ => None,
    }
}

/// Starts a move and injects the fault of `case`.
///
/// # Errors
/// Fails if the fault could not be injected at a meaningful point, or if the move restarts or does not
/// complete.
pub async fn run_case(world: &Arc<World>, client: &Client, case: MatrixCase) -> Result<(), String> {
    let shard = fill_source_shard(client, world.plan.shards).await?;
    let victim =
        find_victim(world, case.role).ok_or_else(|| format!("no node has the role {}", case.role))?;
    let tracker = inject_at_step(world, shard, victim, case);
    while let Err(error) = client.admin().move_shard(shard, GroupId(TARGET)).await {
        world.record_event("move_failed", None, &error.to_string());
    }
    let step = async {
        while tracker.lock().at_injection.is_none() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(STEP_TIMEOUT, step).await.map_err(|_| format!("the move never reached step {}", case.step))?;
    sleep(OUTAGE_DURATION * 2).await;
    let completion = async {
        while tracker.lock().latest() != MoveProgress::Complete {
            sleep(POLL_INTERVAL).await;
            tracker.lock().poll(world, shard);
        }
    };
    let completed = timeout(MOVE_TIMEOUT, completion).await;
    let tracker = tracker.lock();
    tracker.check_monotonic()?;
    completed
        .map_err(|_| format!("the move did not complete: {:?} after {MOVE_TIMEOUT:?}", tracker.latest()))?;
    if case.probe != code_probe::CONFIG_APPLIED && tracker.at_injection <= Some(MoveProgress::Bytes(0)) {
        return Err(format!(
            "no progress was recorded before step {}, so this case proves nothing",
            case.step
        ));
    }
    Ok(())
}

/// Samples the move's progress at every step, and injects the fault the first time the case's probe is hit.
fn inject_at_step(
    world: &Arc<World>,
    shard: ShardId,
    victim: HostId,
    case: MatrixCase,
) -> Arc<Mutex<MoveTracker>> {
    let tracker = Arc::new(Mutex::new(MoveTracker::default()));
    let weak = Arc::downgrade(world);
    let shared_tracker = tracker.clone();
    world.failpoints.on_probe(move |probe| {
        let Some(world) = weak.upgrade().filter(|_| STEPS.iter().any(|(_, step)| *step == probe)) else {
            return;
        };
        let should_inject = {
            let mut tracker = shared_tracker.lock();
            tracker.poll(&world, shard);
            let first = probe == case.probe && tracker.at_injection.is_none();
            if first {
                tracker.at_injection = Some(tracker.latest());
            }
            first
        };
        if should_inject {
            inject(&world, victim, case);
        }
    });
    tracker
}

/// Writes some keys to a shard of the source group and returns that shard.
async fn fill_source_shard(client: &Client, shards: u32) -> Result<ShardId, String> {
    let to_message = |error: flotilla_client::ClientError| error.to_string();
    let config = client.admin().query(None).await.map_err(to_message)?.config.unwrap_or_default();
    let owned = config.owners().find(|(_, owner)| owner.get() == SOURCE);
    let (shard, _) = owned.ok_or("the source group owns no shard")?;
    let keys = (0..).map(|number| format!("fill-{number}"));
    let shard_keys = keys.filter(|key| flotilla_types::slot::shard_of_key(key.as_bytes(), shards) == shard);
    for key in shard_keys.take(40) {
        client.put(key, vec![b'x'; 100]).await.map_err(to_message)?;
    }
    Ok(shard)
}

/// Returns a host that currently has `role`.
fn find_victim(world: &World, role: &str) -> Option<HostId> {
    let views = observe::poll_nodes(world, Digests::Skip);
    let gid = match role.split('-').next() {
        Some("source") => SOURCE,
        Some("target") => TARGET,
        _ => 0,
    };
    let (leader, _) = observe::find_leader(&views, gid)?;
    match role.ends_with("leader") {
        true => Some(leader),
        false => observe::replica_hosts(&views, gid).into_iter().find(|node| *node != leader),
    }
}

/// Injects the fault synchronously, in the task that hit the probe, and schedules the recovery.
fn inject(world: &Arc<World>, victim: HostId, case: MatrixCase) {
    let at_ns = world.stopwatch.now_ns();
    match case.fault {
        "pause" => world.pause(victim),
        "kill" => drop(world.crash(victim, Crash::Kill)),
        _ => drop(world.crash(victim, Crash::PowerCut)),
    }
    let world = world.clone();
    tokio::spawn(async move {
        sleep(OUTAGE_DURATION).await;
        match case.fault {
            "pause" => world.resume(victim),
            _ => world.start(victim),
        }
        world.record_fault(at_ns, case.fault, &[victim], &case.name(), &format!("injected at {}", case.step));
    });
}

/// Runs `cases` with `seed`, `jobs` at a time. Returns a Markdown table of the results and whether all cases
/// passed.
pub fn run(
    cases: &[MatrixCase],
    seed: u64,
    child: &SeedProcess,
    jobs: usize,
    failures: &Path,
) -> (String, bool) {
    let next = Mutex::new(cases.iter());
    let results: Mutex<Vec<(String, SeedSummary)>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let Some(case) = next.lock().next() else { return };
                    let overrides = Overrides { case: Some(case.name()), ..Overrides::default() };
                    let summary = child.run(seed, &overrides, failures);
                    results.lock().push((case.name(), summary));
                }
            });
        }
    });
    let results = results.into_inner();
    let passed = results.iter().all(|(_, summary)| summary.violations.is_empty());
    (format_table(&results), passed)
}

fn format_table(results: &[(String, SeedSummary)]) -> String {
    let mut text = String::new();
    for fault in FAULTS {
        text += &format!("\n| {fault} at | {} |\n|---|{}\n", ROLES.join(" | "), "---|".repeat(ROLES.len()));
        for (step, _) in STEPS {
            let format_cell = |role: &str| {
                let name = format!("{role}:{step}:{fault}");
                let found = results.iter().find(|(case, _)| *case == name);
                found.map_or("-".to_owned(), |(_, summary)| match summary.violations.is_empty() {
                    true => "converged".to_owned(),
                    false => format!("FAILED ({})", summary.failed_checkers().join(" ")),
                })
            };
            text += &format!("| {step} | {} |\n", ROLES.map(format_cell).join(" | "));
        }
    }
    for (name, summary) in results.iter().filter(|(_, summary)| !summary.violations.is_empty()) {
        text += &format!("FAILED {name}: {}\n", summary.repro_command);
        for (checker, message) in summary.violations.iter().take(3) {
            text += &format!("    {checker}: {message}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matrix_covers_every_role_step_and_fault() {
        assert_eq!(cases().len(), 120);
        assert!(cases().into_iter().all(|case| MatrixCase::from_name(&case.name()) == Some(case)));
        assert_eq!(MatrixCase::from_name("source-leader:lunch:kill"), None);
    }

    #[test]
    fn restarted_move_is_detected() {
        use MoveProgress::{Bytes, Complete, NotStarted};
        let check_monotonic = |recorded: &[(u64, MoveProgress)]| {
            MoveTracker { recorded: recorded.iter().copied().collect(), at_injection: None }.check_monotonic()
        };
        assert_eq!(
            check_monotonic(&[
                (3, NotStarted),
                (7, Bytes(0)),
                (9, Bytes(50)),
                (8, Bytes(50)),
                (12, Complete)
            ]),
            Ok(())
        );
        for regressed in [
            &[(7, Bytes(50)), (9, Bytes(0))],
            &[(7, Complete), (9, Bytes(90))],
            &[(7, Complete), (9, NotStarted)],
        ] {
            assert!(
                check_monotonic(regressed).is_err_and(|reason| reason.contains("restarted")),
                "{regressed:?}"
            );
        }
    }
}
