//! One run, from an empty folder to a verdict.
//!
//! ```text
//!   make the ground, start the fleet, join groups --> load, administrators, watcher
//!        --> episodes of faults until the time is up   (nemesis)
//!        --> heal, settle, read everything, compare    (finale)
//!        --> verdicts, service, report                 (verdict, gaps)
//! ```

pub(crate) mod context;
mod dumps;
mod final_checks;
pub(crate) mod gaps;
pub(crate) mod migrations;
mod nemesis;
pub(crate) mod recorder;
mod setup;
mod verdict;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::Result;
use flotilla_checker::history::{End, Line};
use flotilla_checker::invariants::cut::Dump;
use flotilla_env::Rng;
use flotilla_workload::{Admins, Committed, Done, Load, Sink};
use tokio::time::{Instant, sleep};

use crate::faults::Class;
use crate::host::capabilities::Able;
use crate::host::cleanup::Tag;
use crate::node::resources::Held;
use crate::{Options, Outcome};
use context::Arena;
use gaps::Service;
use migrations::Migrations;
use nemesis::Nemesis;
use setup::{Born, Choices};

/// Runs. What is wrong with the cluster is in the outcome; an error means that the run itself failed.
pub(crate) async fn run(options: &Options, able: &Able, tag: &Tag) -> Result<Outcome> {
    if let Some(store) = &options.store {
        migrations::look(store).await?;
    }
    let choices = Choices::draw(options, able);
    let mut born = Box::pin(setup::bear(options, &choices, tag)).await?;
    let lived = Box::pin(live(options, &choices, &born)).await?;
    born.watching.abort();
    // It may be writing a line, and the record is to be read.
    drop((&mut born.watching).await);
    let arena = &born.arena;
    verdict::look_for_panics(&arena.recorder, &arena.fleet);
    // A fault that was wanted and could be done must have struck.
    let faults_min = usize::from(!choices.classes.is_empty());
    let judged = verdict::judge(&arena.recorder, choices.shards, &lived.dumps, faults_min)?;
    let service = service(options, arena, lived.healed_ns);
    arena.recorder.put(Line::End(lived.end(arena, judged.counts)));
    arena.recorder.flush()?;
    let Lived { done, changes, migrations, struck, faulty, .. } = lived;
    Ok(Outcome {
        folder: born.folder,
        violations: arena.recorder.violations(),
        verdicts: judged.verdicts,
        service,
        done,
        changes: changes.values().sum(),
        migrations,
        struck,
        faulty,
        record: arena.recorder.path().to_owned(),
    })
}

/// What came of load and faults.
struct Lived {
    done: Done,
    changes: Committed,
    migrations: BTreeMap<String, u64>,
    dumps: Vec<Dump>,
    struck: BTreeMap<Class, u64>,
    faulty: Duration,
    healed_ns: u64,
    /// The most that a node held at first and at last.
    held: [Held; 2],
}

/// Load and faults, then peace.
async fn live(options: &Options, choices: &Choices, born: &Born) -> Result<Lived> {
    let Born { arena, site, watcher, held, .. } = born;
    let load = Load::start(choices.load(options), site);
    let admins = options.moves.then(|| Admins::start(choices.admins(options), site));
    load.more(50, setup::BIRTH_MAX).await?;
    // What the load comes to shows before faults strike, and before migrations stop writes.
    sleep(gaps::CALM).await;
    let migrations = carry(options, born).await?;
    let mut nemesis = Nemesis {
        arena,
        load: &load,
        classes: choices.classes.clone(),
        each: options.each,
        rng: Rng::new(options.seed).fork("nemesis", 1),
        voice: options.voice.clone(),
        struck: BTreeMap::new(),
        missed: BTreeMap::new(),
    };
    let began = Instant::now();
    Box::pin(nemesis.run(began + options.length)).await;
    let (faulty, struck) = (began.elapsed(), std::mem::take(&mut nemesis.struck));
    (options.voice)("all is healed; waiting until everything is back, settled and equal");
    final_checks::healed(arena).await;
    let healed_ns = arena.stopwatch.now_ns();
    let changes = match admins {
        Some(admins) => admins.stop().await,
        None => Committed::new(),
    };
    // While there is load: what was acknowledged meanwhile must be there afterwards.
    let (migrations, dumps) = match migrations {
        Some(migrations) => Box::pin(migrations.finish(options.patience)).await,
        None => Default::default(),
    };
    let done = load.stop().await;
    let keys = [done.keys.clone(), arena.take_keys()].concat();
    Box::pin(final_checks::settle(arena, site, watcher, choices.shards, keys)).await;
    let held = [*held, final_checks::let_go(arena, *held).await];
    Ok(Lived { done, changes, migrations, dumps, struck, faulty, healed_ns, held })
}

/// Migrations, if there is somewhere to carry the cluster to.
async fn carry(options: &Options, born: &Born) -> Result<Option<Migrations>> {
    let Some(store) = &options.store else { return Ok(None) };
    let fleet = &born.arena.fleet;
    let host = fleet.ground().source(crate::net::CLIENTS).unwrap_or(Ipv4Addr::LOCALHOST);
    let plan = migrations::Plan {
        store,
        host: IpAddr::from(host),
        binary: &options.binary,
        endpoints: fleet.endpoints(),
        folder: &born.folder,
        prefix: format!("chaos-{}-{}", born.arena.tag.text(), options.seed),
        seed: options.seed,
        recorder: born.arena.recorder.clone(),
    };
    Migrations::start(plan).await.map(Some)
}

impl Lived {
    /// The record's last line.
    fn end(&self, arena: &Arena, checked: BTreeMap<String, u64>) -> End {
        let mut counts = arena.recorder.with_lines(verdict::happened);
        counts.insert("unknown_outcomes".to_owned(), arena.recorder.tally().unknown);
        counts.extend(checked);
        counts.extend([
            ("operations".to_owned(), self.done.ok),
            ("operations_failed".to_owned(), self.done.failed),
            ("operations_unknown".to_owned(), self.done.unknown),
            ("changes".to_owned(), self.changes.values().sum()),
            ("faults".to_owned(), self.struck.values().sum()),
        ]);
        for (held, when) in self.held.iter().zip(["first", "last"]) {
            counts.insert(format!("files_open_{when}"), held.files);
            counts.insert(format!("threads_{when}"), held.threads);
        }
        counts.extend(self.changes.iter().map(|(name, count)| (format!("admin_{name}"), *count)));
        counts.extend(self.migrations.iter().map(|(state, count)| (format!("migrations_{state}"), *count)));
        End { at_ns: arena.stopwatch.now_ns(), healed_ns: Some(self.healed_ns), counts }
    }
}

/// What service was like; too little of it fails the run.
fn service(options: &Options, arena: &Arena, healed_ns: u64) -> Service {
    let acks = arena.recorder.tally().acks;
    let mut service = arena.recorder.with_lines(|lines| gaps::measure(lines, acks, healed_ns));
    // Migrations stop writes, with and without faults.
    service.mild_per_second = service.mild_per_second.filter(|_| options.store.is_none());
    service.below(options.floor).iter().for_each(|what| arena.recorder.violation("floor", what));
    service
}
