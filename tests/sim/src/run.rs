//! One run: birth, safety under faults, healing, liveness, verdicts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_checker::history::{End, Fault, Line, Operation, Run, Violation};
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_workload::{AdminPlan, Admins, Load, Sink as _, Site, last_reads};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::matrix::Cell;
use crate::migration_workload::Courier;
use crate::monitor::Watch;
use crate::net::Weather;
use crate::plan::{Overrides, Plan};
use crate::store::StoreWeather;
use crate::trace::Trace;
use crate::world::World;
use crate::{liveness, matrix, nemesis, observe, quiescence, restore_workload, stage, verdict};

/// How to run a seed.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The seed.
    pub seed: u64,
    /// What is asked otherwise than it would have it.
    pub overrides: Overrides,
    /// Where the lines behind the hash go.
    pub trace: Option<PathBuf>,
}

/// What became of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The record.
    pub lines: Vec<Line>,
    /// What was wrong.
    pub violations: Vec<Violation>,
    /// The trace's hash and length.
    pub hash: (u64, u64),
    /// How long it took in the simulated world.
    pub simulated: Duration,
    /// How many operations were acknowledged.
    pub acked: u64,
    /// How often what happened.
    pub counts: BTreeMap<String, u64>,
}

/// How long birth may take.
const BIRTH: Duration = Duration::from_secs(60);
/// How long the healed cluster may take to acknowledge something, and to converge.
const RECOVERY: Duration = Duration::from_secs(60);
/// How long the healed cluster may take to be carried to the object store, with what was on its way before.
const CARRY: Duration = Duration::from_secs(180);
/// How long the tasks of a dead node may go on.
const BURIAL: Duration = Duration::from_secs(10);
/// How many acknowledgements prove that the healed cluster works.
const RECOVERED_ACKS: u64 = 20;
/// For so long the healed cluster bears the full load. Then it is so many operations a second while earlier migrations end: one that was
/// given a low rate may take a minute, and a full load in a world without faults costs most and shows least. The last one has it all again.
const LOADED: Duration = Duration::from_secs(3);
const EASED_RATE: u32 = 20;
/// The client of the run itself, and the last readers.
const DIRECTOR: u64 = 900;
const READERS: u64 = 910;

/// Runs one seed in a runtime of its own.
pub fn run(options: &Options) -> anyhow::Result<Outcome> {
    let mut plan = Plan::draw(options.seed, &options.overrides);
    let cell = match &options.overrides.cell {
        Some(name) => Some(Cell::named(name).with_context(|| format!("the table has no cell {name:?}"))?),
        None => None,
    };
    if cell.is_some() {
        plan = matrix::plan(plan);
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .rng_seed(tokio::runtime::RngSeed::from_bytes(&options.seed.to_le_bytes()))
        .build()?;
    let run = Run {
        kind: "sim".to_owned(),
        seed: Some(options.seed),
        again: format!("flotilla-sim --seed {}{}", options.seed, options.overrides.words()),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        choices: plan.words(),
    };
    let outcome = runtime.block_on(async {
        let trace = Arc::new(Trace::new(options.trace.as_deref())?);
        let world = World::new(plan, trace, PathBuf::from("/sim"));
        stage::set(&world);
        world.record.put(Line::Run(run));
        let outcome = Box::pin(live(world.clone(), cell)).await;
        if world.plan.rocks {
            bury(&world).await;
        }
        Ok(outcome)
    });
    runtime.shutdown_background();
    outcome
}

/// Ends every node, and waits until nothing holds its databases any more: a process must not end while RocksDB is open, whose
/// threads would outlive what they use.
async fn bury(world: &World) {
    for id in world.ids() {
        world.crash(id, true);
    }
    sleep(BURIAL).await;
}

async fn live(world: Arc<World>, cell: Option<Cell>) -> Outcome {
    let helpers: Vec<JoinHandle<()>> = vec![
        tokio::spawn(world.net.clone().keep_alive()),
        tokio::spawn(nemesis::operate(world.clone())),
        tokio::spawn(Watch::new(world.clone()).run()),
    ];
    let site = world.site();
    let healed_ns = match phases(&world, &site, cell).await {
        Ok(healed_ns) => Some(healed_ns),
        Err(Failed { by, what }) => {
            world.violation(by, what);
            None
        }
    };
    helpers.iter().for_each(JoinHandle::abort);
    finish(&world, healed_ns)
}

/// A run that cannot go on.
pub(crate) struct Failed {
    pub by: &'static str,
    pub what: String,
}

impl Failed {
    pub fn new(by: &'static str, what: impl std::fmt::Display) -> Self {
        Self { by, what: what.to_string() }
    }
}

async fn phases(world: &Arc<World>, site: &Site, cell: Option<Cell>) -> Result<u64, Failed> {
    let plan = &world.plan;
    let restores = plan.restores && cell.is_none();
    stage::enter("birth");
    world.ids().into_iter().for_each(|id| world.start(id));
    let client = birth(world, site, plan.groups_first).await?;

    stage::enter("safety");
    let load = flotilla_workload::Plan { clients: plan.clients, ..plan.load.clone() };
    let load = Load::start(load, site);
    let admins = Admins::start(admin_plan(plan), site);
    let (stop, courier) = (CancellationToken::new(), Courier::new(world.clone()));
    let courier = match plan.migrates {
        true => Some(tokio::spawn(courier.run(stop.clone()))),
        false => None,
    };
    match cell {
        None => nemesis::rage(world.clone(), Instant::now() + plan.faults_for).await,
        Some(cell) => {
            converge(world, &client).await?;
            let made = Box::pin(matrix::trouble(world, &client, cell)).await;
            made.map_err(|why| Failed::new("matrix", why))?;
        }
    }

    stage::enter("healing");
    heal(world);
    load.ease(LOADED, EASED_RATE);
    let healed_ns = world.stopwatch.now_ns();
    let changes = timeout(RECOVERY, admins.stop()).await;
    let changes = changes.map_err(|_| Failed::new("liveness", "an administrator's call does not end"))?;
    changes.iter().for_each(|(name, count)| world.count(&format!("admin_{name}"), *count));
    stop.cancel();
    if let Some(courier) = courier {
        let courier = timeout(RECOVERY, courier).await.ok().and_then(Result::ok);
        let courier = courier.ok_or_else(|| Failed::new("liveness", "a courier's call does not end"))?;
        courier.last(CARRY, || load.resume()).await.map_err(|why| Failed::new("liveness", why))?;
    }
    load.more(RECOVERED_ACKS, RECOVERY).await.map_err(|stalled| Failed::new("liveness", stalled))?;
    let done = timeout(RECOVERY, load.stop()).await;
    let done = done.map_err(|_| Failed::new("liveness", "a client's call does not end"))?;
    world.count("acked", done.ok);
    world.count("failed", done.failed);
    world.count("unknown", done.unknown);
    done.marks.iter().for_each(|(name, count)| world.count(name, *count));

    stage::enter("convergence");
    converge(world, &client).await?;
    stage::enter("last writes");
    write_everywhere(world, &client).await?;
    stage::enter("last reads");
    let read = last_reads(site, READERS, done.keys, RECOVERY).await;
    read.map_err(|unread| Failed::new("liveness", unread))?;
    stage::enter("last convergence");
    converge(world, &client).await?;
    quiescence::leaks(world);
    if restores {
        count_jobs(world);
        Box::pin(restore_workload::come_back(world, site)).await?;
    }
    Ok(healed_ns)
}

/// Waits for a cluster with these many of the plan's groups.
pub(crate) async fn birth(world: &Arc<World>, site: &Site, groups: usize) -> Result<Client, Failed> {
    let born = timeout(BIRTH, born(world, site, groups)).await;
    born.map_err(|_| Failed::new("birth", format!("no cluster after {BIRTH:?}")))
}

fn admin_plan(plan: &Plan) -> AdminPlan {
    AdminPlan {
        seed: plan.seed,
        admins: plan.admins,
        first: 500,
        groups: plan.groups.clone(),
        groups_min: 1,
        pause: plan.admin_pause.clone(),
        weights: plan.admin_weights,
    }
}

/// Waits until the cluster knows all its nodes, and lets the first groups join.
async fn born(world: &Arc<World>, site: &Site, groups: usize) -> Client {
    let pause = Duration::from_millis(100);
    let client = loop {
        match Box::pin(site.connect(DIRECTOR)).await {
            Ok(client) => break client,
            Err(_) => sleep(pause).await,
        }
    };
    let known = async || client.admin().directory().await.map_or(0, |known| known.nodes.len() as u64);
    while known().await < world.plan.nodes {
        sleep(pause).await;
    }
    let first = || world.plan.groups.iter().take(groups);
    let groups = || first().map(|(gid, nodes)| NewGroup { gid: *gid, nodes: nodes.clone() }).collect();
    while let Err(error) = client.admin().join(groups()).await {
        world.event("join_failed", None, &error.to_string());
        sleep(pause).await;
    }
    client
}

/// No faults any more.
pub(crate) fn heal(world: &Arc<World>) {
    world.net.set_weather(Weather::calm());
    world.net.heal_all();
    world.store.set_weather(StoreWeather::default());
    world.faults.set_quiet(true);
    world.plan.favoured.iter().for_each(|site| world.faults.forget(site));
    for (id, machine) in world.machines() {
        world.pause(id, false);
        machine.drive.mend();
        machine.clock.set_right();
        world.start(id);
    }
    world.event("healed", None, "");
}

/// Waits until nothing is missing.
pub(crate) async fn converge(world: &Arc<World>, client: &Client) -> Result<(), Failed> {
    let until = Instant::now() + RECOVERY;
    loop {
        let why = match lacks(world, client).await {
            None => return Ok(()),
            Some(why) => why,
        };
        stage::say(&why);
        if Instant::now() > until {
            return Err(Failed::new("liveness", format!("not converged after {RECOVERY:?}: {why}")));
        }
        sleep(Duration::from_millis(200)).await;
    }
}

async fn lacks(world: &Arc<World>, client: &Client) -> Option<String> {
    let admin = client.admin();
    let config = match admin.query(None).await {
        Ok(answer) => answer.config.unwrap_or_default(),
        Err(error) => return Some(format!("the controller does not answer: {error}")),
    };
    let directory = match admin.directory().await {
        Ok(directory) => directory,
        Err(error) => return Some(format!("the controller does not answer: {error}")),
    };
    let views = observe::look(world, true);
    liveness::missing(&views, &config, &directory).or_else(|| liveness::carrying(&views))
}

/// A write to every shard succeeds.
pub(crate) async fn write_everywhere(world: &Arc<World>, client: &Client) -> Result<(), Failed> {
    for shard in 0..world.shards() {
        let key = liveness::key_of(shard, world.shards());
        let client = client.with_timeout(Duration::from_secs(20));
        let written = client.put(key, "last").await;
        written
            .map_err(|error| Failed::new("liveness", format!("the last write to shard {shard}: {error}")))?;
    }
    Ok(())
}

fn finish(world: &Arc<World>, healed_ns: Option<u64>) -> Outcome {
    stage::enter("verdict");
    let mut lines = world.record.take();
    let history: Vec<Operation> = lines.iter().filter_map(operation).collect();
    let faults: Vec<Fault> = lines.iter().filter_map(fault).collect();
    if !world.is_anew() {
        count_jobs(world);
    }
    for violation in verdict::judge(world, &history, &faults, healed_ns) {
        world.report(violation);
    }
    if healed_ns.is_some() {
        quiescence::gaps(world, &lines);
    }
    stage::panics(world.stopwatch.now_ns()).into_iter().for_each(|panic| world.report(panic));
    lines.extend(world.record.take());
    // What is wrong with the whole run has no moment.
    let moments = lines.iter().filter_map(violation).map(|wrong| wrong.at_ns).filter(|at_ns| *at_ns > 0);
    let first = moments.min();
    lines.extend(world.net.messages.up_to(first).into_iter().map(Line::Message));
    let counts = world.counts();
    let simulated = world.trace.started().elapsed();
    let at_ns = world.stopwatch.now_ns();
    lines.push(Line::End(End { at_ns, healed_ns, counts: counts.clone() }));
    let violations = lines.iter().filter_map(violation).collect();
    for operation in &history {
        world.trace.note(operation);
    }
    let acked = counts.get("acked").copied().unwrap_or(0);
    Outcome { lines, violations, hash: world.trace.hash(), simulated, acked, counts }
}

/// How the migrations ended that the controller remembers.
fn count_jobs(world: &World) {
    let views = observe::look(world, false);
    let jobs = views.iter().flat_map(|view| view.replicas.iter().flatten()).map(|replica| &replica.jobs);
    // Judged from the record of most migrations: one that was started again may know fewer.
    for job in jobs.max_by_key(|jobs| jobs.len()).into_iter().flatten() {
        world.count(&format!("job_{}", job.state), 1);
        if !job.code.is_empty() {
            world.count(&format!("job_{}", job.code), 1);
        }
        if job.code == "freeze_broken" {
            // Nobody thaws by hand here, and no run lasts long enough for a lease to end.
            world.violation(
                "I11",
                format!("migration {} says that a group was written to while frozen", job.id),
            );
        }
        if job.epoch > 1 {
            world.count("job_taken_over", 1);
        }
    }
}

fn operation(line: &Line) -> Option<Operation> {
    match line {
        Line::Op(operation) => Some(operation.clone()),
        _ => None,
    }
}

fn fault(line: &Line) -> Option<Fault> {
    match line {
        Line::Fault(fault) => Some(fault.clone()),
        _ => None,
    }
}

fn violation(line: &Line) -> Option<Violation> {
    match line {
        Line::Violation(violation) => Some(violation.clone()),
        _ => None,
    }
}
