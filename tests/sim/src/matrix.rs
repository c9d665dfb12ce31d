//! The table of trouble during a move (scenario B17): each party of a move dies or is paused at each step of it, and every time
//! the move must go on from where it was, and all converge with nothing lost. The cells are the same every time; what happens
//! around them comes from the seed.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::Fault;
use flotilla_client::Client;
use flotilla_env::failpoints::probe;
use flotilla_node::Node;
use flotilla_shardkv::api::{Answer, Query, ShardPhase, ShardStatus};
use flotilla_types::{GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::net::{MachineId, Weather};
use crate::observe;
use crate::plan::{Overrides, Plan};
use crate::runner::{Child, Summary};
use crate::world::World;

/// The parties of a move.
const ROLES: [&str; 5] =
    ["source-leader", "source-follower", "target-leader", "target-follower", "controller-leader"];
/// The steps of a move, by their marks.
const STEPS: [(&str, &str); 8] = [
    ("adopt", probe::MOVE_ADOPTED),
    ("first-chunk", probe::MOVE_FIRST_CHUNK),
    ("mid-copy", probe::MOVE_MID_COPY),
    ("delta", probe::MOVE_DELTA),
    ("seal", probe::MOVE_SEALED),
    ("install", probe::MOVE_INSTALLED),
    ("delete", probe::MOVE_DELETED),
    ("acknowledge", probe::MOVE_ACKNOWLEDGED),
];
/// What happens to it.
const ACTS: [&str; 2] = ["kill", "pause"];

/// The group that gives the shard away, and the one that gets it.
const SOURCE: u64 = 1;
const TARGET: u64 = 2;
/// How long a party is gone: longer than an election takes.
const GONE: Duration = Duration::from_millis(1_500);
/// How long a step may take to come.
const STEP: Duration = Duration::from_secs(30);
/// How long the move may take to arrive after the trouble.
const ARRIVAL: Duration = Duration::from_secs(60);
/// Between two looks at the shard.
const LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// One cell of the table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cell {
    role: &'static str,
    step: &'static str,
    mark: &'static str,
    act: &'static str,
}

/// Every cell.
pub fn cells() -> Vec<Cell> {
    let of = |act| move |(step, mark)| ROLES.map(|role| Cell { role, step, mark, act });
    ACTS.into_iter().flat_map(|act| STEPS.into_iter().flat_map(of(act))).collect()
}

impl Cell {
    /// Its name: party, step and what happens.
    pub fn name(&self) -> String {
        format!("{}:{}:{}", self.role, self.step, self.act)
    }

    /// The cell of a name.
    pub fn named(name: &str) -> Option<Self> {
        cells().into_iter().find(|cell| cell.name() == name)
    }
}

/// The world of the table: every party on a node of its own, small pieces, a steady load.
pub fn plan(drawn: Plan) -> Plan {
    let mut plan = drawn;
    plan.nodes = 9;
    plan.groups = vec![(SOURCE, vec![4, 5, 6]), (TARGET, vec![7, 8, 9])];
    plan.groups_first = 2;
    plan.shards = 2;
    plan.classes.clear();
    plan.weather = Weather::calm();
    plan.migrates = false;
    plan.clients = 4;
    plan.admins = 0;
    plan.settings = flotilla_node::Settings {
        chunk_bytes: 256,
        // As in a large move: rows travel as tables, sessions and changes as commands.
        bulk_bytes_min: 1,
        snapshot_log_entries: 50,
        block_cache_bytes: 1 << 20,
        ..flotilla_node::Settings::default()
    };
    plan.load.think = Duration::ZERO..Duration::from_millis(20);
    plan
}

/// How much of the shard the new owner has recorded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Progress {
    Nothing,
    /// So many bytes; the copy is under way.
    Bytes(u64),
    All,
}

impl Progress {
    fn of(shard: Option<&ShardStatus>) -> Self {
        match shard.map(|shard| (shard.phase(), &shard.moving)) {
            None | Some((ShardPhase::Absent, _)) => Self::Nothing,
            Some((ShardPhase::Pulling, moving)) => {
                Self::Bytes(moving.as_ref().map_or(0, |moving| moving.bytes_done))
            }
            Some(_) => Self::All,
        }
    }
}

/// The course of the move, as the new owner's replicas tell it.
#[derive(Default)]
struct Course {
    /// What is recorded after each entry of the group's log. Replicas that lag tell of older ones.
    recorded: BTreeMap<u64, Progress>,
    /// What was when the party was struck.
    struck: Option<Progress>,
}

impl Course {
    fn look(&mut self, world: &World, shard: ShardId) {
        let replicas = world.machines().filter_map(|(_, machine)| machine.ask(|node| progress(node, shard)));
        self.recorded.extend(replicas.flatten());
    }

    fn latest(&self) -> Progress {
        self.recorded.last_key_value().map_or(Progress::Nothing, |(_, progress)| *progress)
    }

    /// What was recorded stays recorded: whoever goes on with the move, and whomever it asks, goes on from there. That a new
    /// leader asks for the last piece again is no beginning: it may not have applied it yet, and nothing comes of it.
    fn judge(&self) -> Result<(), String> {
        let next = self.recorded.iter().skip(1);
        match self.recorded.iter().zip(next).find(|((_, before), (_, after))| after < before) {
            None => Ok(()),
            Some(((first, before), (second, after))) => Err(format!(
                "the move began again: {before:?} was recorded at entry {first}, {after:?} at entry {second}"
            )),
        }
    }
}

/// What a node's replica of the new owner has applied, and what is recorded there.
fn progress(node: &Node, shard: ShardId) -> Option<(u64, Progress)> {
    let group = node.replicas().shards(GroupId(TARGET))?;
    match group.read_local_at(Query::Status) {
        Ok((applied, Answer::Status(status))) => {
            let found = status.shards.iter().find(|found| found.shard == shard.get());
            Some((applied, Progress::of(found)))
        }
        _ => None,
    }
}

/// Makes the cell's trouble; says what is wrong if it could not be made, or if the move did not go on from where it was.
pub async fn trouble(world: &Arc<World>, client: &Client, cell: Cell) -> Result<(), String> {
    let shard = prepare(client, world.plan.shards).await?;
    let victim = victim(world, cell.role).ok_or_else(|| format!("nobody is the {}", cell.role))?;
    let course = watch_for(world, shard, victim, cell);
    while let Err(error) = client.admin().move_shard(shard, GroupId(TARGET)).await {
        world.event("move_failed", None, &error.to_string());
    }
    let step = async {
        while course.lock().struck.is_none() {
            sleep(LOOK_INTERVAL).await;
        }
    };
    timeout(STEP, step).await.map_err(|_| format!("the step {} never came", cell.step))?;
    sleep(GONE * 2).await;
    let arrival = async {
        while course.lock().latest() != Progress::All {
            sleep(LOOK_INTERVAL).await;
            course.lock().look(world, shard);
        }
    };
    let arrived = timeout(ARRIVAL, arrival).await;
    let course = course.lock();
    course.judge()?;
    arrived.map_err(|_| format!("the move does not arrive: {:?} after {ARRIVAL:?}", course.latest()))?;
    if cell.mark != probe::MOVE_ADOPTED && course.struck <= Some(Progress::Bytes(0)) {
        return Err(format!("nothing was recorded at the step {}: this cell proves nothing", cell.step));
    }
    Ok(())
}

/// Follows the move from mark to mark, and strikes the victim at the first one of the cell.
fn watch_for(world: &Arc<World>, shard: ShardId, victim: MachineId, cell: Cell) -> Arc<Mutex<Course>> {
    let course = Arc::new(Mutex::new(Course::default()));
    let (weak, seen) = (Arc::downgrade(world), course.clone());
    world.faults.on_probe(move |mark| {
        let Some(world) = weak.upgrade().filter(|_| STEPS.iter().any(|(_, step)| *step == mark)) else {
            return;
        };
        let strikes = {
            let mut course = seen.lock();
            course.look(&world, shard);
            let first = mark == cell.mark && course.struck.is_none();
            if first {
                course.struck = Some(course.latest());
            }
            first
        };
        if strikes {
            strike(&world, victim, cell);
        }
    });
    course
}

/// Fills a shard of the source; gives its number.
async fn prepare(client: &Client, shards: u32) -> Result<ShardId, String> {
    let failed = |error: flotilla_client::ClientError| error.to_string();
    let config = client.admin().query(None).await.map_err(failed)?.config.unwrap_or_default();
    let owned = config.owners().find(|(_, owner)| owner.get() == SOURCE);
    let (shard, _) = owned.ok_or("the source owns nothing")?;
    let keys = (0..).map(|number| format!("fill-{number}"));
    let own = keys.filter(|key| flotilla_types::slot::shard_of_key(key.as_bytes(), shards) == shard);
    for key in own.take(40) {
        client.put(key, vec![b'x'; 100]).await.map_err(failed)?;
    }
    Ok(shard)
}

/// Whoever plays a role now.
fn victim(world: &World, role: &str) -> Option<MachineId> {
    let views = observe::look(world, false);
    let gid = match role.split('-').next() {
        Some("source") => SOURCE,
        Some("target") => TARGET,
        _ => 0,
    };
    let (leader, _) = observe::leader(&views, gid)?;
    match role.ends_with("leader") {
        true => Some(leader),
        false => observe::hosts(&views, gid).into_iter().find(|node| *node != leader),
    }
}

/// In the very task that passes the step.
fn strike(world: &Arc<World>, victim: MachineId, cell: Cell) {
    let at_ns = world.stopwatch.now_ns();
    match cell.act {
        "kill" => drop(world.crash(victim, false)),
        _ => world.pause(victim, true),
    }
    let world = world.clone();
    tokio::spawn(async move {
        sleep(GONE).await;
        match cell.act {
            "kill" => world.start(victim),
            _ => world.pause(victim, false),
        }
        let until_ns = Some(world.stopwatch.now_ns());
        let (kind, nodes) = (cell.act.to_owned(), vec![victim]);
        let evidence = format!("struck at {}", cell.step);
        world.fault(Fault { at_ns, until_ns, kind, nodes, detail: cell.name(), evidence });
    });
}

/// Runs these cells from a seed; gives the table, in which the others have no words, and whether all is well.
pub fn run(cells: &[Cell], seed: u64, child: &Child, jobs: usize, failures: &Path) -> (String, bool) {
    let next = Mutex::new(cells.iter());
    let done: Mutex<Vec<(String, Summary)>> = Mutex::default();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let Some(cell) = next.lock().next() else { return };
                    let overrides = Overrides { cell: Some(cell.name()), ..Overrides::default() };
                    let summary = child.run(seed, &overrides, failures);
                    done.lock().push((cell.name(), summary));
                }
            });
        }
    });
    let done = done.into_inner();
    let good = done.iter().all(|(_, summary)| summary.violations.is_empty());
    (words(&done), good)
}

fn words(done: &[(String, Summary)]) -> String {
    let mut text = String::new();
    for act in ACTS {
        text += &format!("\n| {act} at | {} |\n|---|{}\n", ROLES.join(" | "), "---|".repeat(ROLES.len()));
        for (step, _) in STEPS {
            let cell = |role: &str| {
                let name = format!("{role}:{step}:{act}");
                let found = done.iter().find(|(cell, _)| *cell == name);
                found.map_or("-".to_owned(), |(_, summary)| match summary.violations.is_empty() {
                    true => "converged".to_owned(),
                    false => format!("FAILED ({})", summary.kinds().join(" ")),
                })
            };
            text += &format!("| {step} | {} |\n", ROLES.map(cell).join(" | "));
        }
    }
    for (name, summary) in done.iter().filter(|(_, summary)| !summary.violations.is_empty()) {
        text += &format!("FAILED {name}: {}\n", summary.again);
        for (by, what) in summary.violations.iter().take(3) {
            text += &format!("    {by}: {what}\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_cell_for_every_party_step_and_act() {
        assert_eq!(cells().len(), 80);
        assert!(cells().into_iter().all(|cell| Cell::named(&cell.name()) == Some(cell)));
        assert_eq!(Cell::named("source-leader:lunch:kill"), None);
    }

    #[test]
    fn a_move_that_begins_again_is_found() {
        use Progress::{All, Bytes, Nothing};
        let judge = |recorded: &[(u64, Progress)]| {
            Course { recorded: recorded.iter().copied().collect(), struck: None }.judge()
        };
        assert_eq!(judge(&[(3, Nothing), (7, Bytes(0)), (9, Bytes(50)), (8, Bytes(50)), (12, All)]), Ok(()));
        for again in
            [&[(7, Bytes(50)), (9, Bytes(0))], &[(7, All), (9, Bytes(90))], &[(7, All), (9, Nothing)]]
        {
            assert!(judge(again).is_err_and(|why| why.contains("began again")), "{again:?}");
        }
    }
}
