//! `flotilla-lab chaos`: a cluster of real processes, faults, load, and a verdict.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_chaos::{Able, Class, Need, Options, Outcome, RATE, Store, Tag, named, stale};
use flotilla_cli::{Common, Signals, exit, output};
use serde_json::{Value, json};

use crate::node_binary::NodeBinary;
use crate::report;

/// How much of a violation is shown: the record and the report have the rest.
const SHOWN_MAX: usize = 2000;

/// How long the healed cluster may take for each step of its recovery; less, where it is expected to be broken.
const PATIENCE: Duration = Duration::from_secs(120);
const PATIENCE_SELF_CHECK: Duration = Duration::from_secs(20);

/// The usual floor, in operations a second: this much in all, less for few clients, and so much of the rate.
const FLOOR_MAX: f64 = 500.0;
const FLOOR_OF_CLIENT: f64 = 8.0;
const FLOOR_OF_RATE: f64 = 0.25;

const AFTER: &str = "\
As root, each node gets a network namespace and a disk of its own; without, all run on 127.0.0.1, and faults that need more are left
out and named. Nothing of it stays on the machine, however the run ends; only its folder does, if something was wrong. What a run
that was killed has left goes when this command is next started, also with --list.

A run may take a night. A million operations make up to 1.5 GB of record, in --dir unless --record says otherwise; this command itself
takes some 100 MB of memory for each hour, and some gigabytes while it judges in the end.

Exit codes: 0 the cluster held; 1 something is wrong, or the run failed; 2 misuse.";

/// What `chaos` takes.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER)]
pub struct ChaosArgs {
    /// How long faults strike
    #[arg(long, value_name = "N", default_value_t = 60)]
    seconds: u64,
    /// How many nodes: 3 to 99
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(3..=99))]
    nodes: u64,
    /// How many groups at the start; one more comes and goes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=64))]
    groups: u64,
    /// How many clients; none rests unless --rate is reached
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// The most operations a second, all clients together: 50 or more
    #[arg(long, value_name = "N", default_value_t = RATE, value_parser = clap::value_parser!(u32).range(50..))]
    rate: u32,
    /// Which faults, separated by commas: names as in --list, what several of them begin with, or all
    #[arg(long, default_value = "all")]
    faults: String,
    /// Go on until each fault that can be done here has struck, also beyond --seconds
    #[arg(long)]
    each: bool,
    /// What cluster, load and faults are drawn from; without one, a new one is drawn and named
    #[arg(long, value_name = "S")]
    seed: Option<u64>,
    /// Where the folder of the run is made; without one, where temporary files go
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write the record to this file: lines of JSON, for `check --history` and `report`
    #[arg(long, value_name = "FILE")]
    record: Option<PathBuf>,
    /// Write a page to look at to this file
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Let groups and shards stay where they are
    #[arg(long)]
    no_moves: bool,
    /// Start cloud migrations to this bucket, and call some of them off, all the time. The server and the keys come from
    /// AWS_ENDPOINT_URL (http only), AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, value_name = "BUCKET")]
    migrations: Option<String>,
    /// All on 127.0.0.1, also where namespaces could be had
    #[arg(long)]
    loopback: bool,
    /// Fewer acknowledged operations per second before the first fault fail the run. So do fewer than half of that while one node is
    /// gone and nothing else is wrong, if that comes to 20 s and there are no migrations, and fewer than a quarter of it over all of the
    /// run [default: 500, or what is less of 8 for each client and a quarter of --rate]
    #[arg(long, value_name = "N")]
    floor: Option<f64>,
    /// Check this command itself: every disk lies about syncs, all lose power, and the loss must be found (needs root)
    #[arg(long)]
    self_check: bool,
    /// Name the faults and say what this machine lets us do
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    binary: NodeBinary,
}

/// `flotilla-lab chaos`.
pub async fn run(common: &Common, args: ChaosArgs) -> Result<()> {
    let left = stale();
    if !left.is_empty() {
        output::note(format_args!(
            "cleaned up after {}",
            left.iter().map(Tag::text).collect::<Vec<_>>().join(", ")
        ));
    }
    let able = Able::find(&Tag::mine());
    if args.list {
        return list(&able);
    }
    let options = options(&args, &able)?;
    output::note(format_args!("this machine lets us have:\n{}", able.words()));
    output::note(format_args!("running: {options:?}"));
    let mut signals = Signals::listen()?.and_hangup()?;
    let outcome = tokio::select! {
        outcome = Box::pin(flotilla_chaos::run(&options, &able)) => outcome?,
        signal = signals.next() => return Err(exit::no(format!("{signal}: everything was cleaned up, there is no verdict"))),
    };
    let undone = undone(&args, &options, &able, &outcome);
    tell(common, &options, &outcome, &undone)?;
    // Only now: it takes the whole record into memory, and may fail.
    if let Some(path) = &args.report {
        report::draw(&outcome.record, path)?;
    }
    verdict(common, &args, &outcome)
}

fn list(able: &Able) -> Result<()> {
    for class in Class::ALL {
        let not = class.why_not(able).map(|why| format!(" (not here: {why})")).unwrap_or_default();
        output::line(format_args!("{:18} {}{not}", class.name(), class.about()))?;
    }
    output::line(format_args!("\nthis machine lets us have:\n{}", able.words()))
}

fn options(args: &ChaosArgs, able: &Able) -> Result<Options> {
    let mut classes = named(&args.faults).map_err(exit::misuse)?;
    if args.self_check {
        classes = vec![Class::PowerLossAll];
        let lies = able.why_not(Need::Lies).map(str::to_owned);
        if let Some(why) = Class::PowerLossAll.why_not(able).or(lies) {
            return Err(exit::no(format!(
                "the self-check needs power loss and disks that lie, which this machine does not let us have: {why}"
            )));
        }
    }
    let store = args.migrations.as_deref().map(Store::from_environment).transpose();
    let store = store.map_err(|error| exit::misuse(format!("--migrations: {error:#}")))?;
    Ok(Options {
        binary: args.binary.path()?,
        store,
        // One power cut is enough for the self-check.
        length: Duration::from_secs(if args.self_check { 1 } else { args.seconds }),
        nodes: args.nodes,
        groups: args.groups,
        clients: args.clients,
        rate: args.rate,
        classes,
        each: args.each,
        seed: args.seed.unwrap_or_else(rand::random),
        dir: args.dir.clone().unwrap_or_else(std::env::temp_dir),
        record: args.record.clone(),
        moves: !args.no_moves,
        floor: if args.self_check { 0.0 } else { args.floor.unwrap_or_else(|| usual_floor(args)) },
        loopback: args.loopback,
        patience: if args.self_check { PATIENCE_SELF_CHECK } else { PATIENCE },
        lying: args.self_check,
        voice: Arc::new(|words: &str| output::note(words)),
    })
}

fn usual_floor(args: &ChaosArgs) -> f64 {
    FLOOR_MAX.min(args.clients as f64 * FLOOR_OF_CLIENT).min(f64::from(args.rate) * FLOOR_OF_RATE)
}

/// The classes that were wanted and did not strike, with the reason.
fn undone(args: &ChaosArgs, options: &Options, able: &Able, outcome: &Outcome) -> Vec<String> {
    let struck: BTreeSet<Class> = outcome.struck.keys().copied().collect();
    let missing = options.classes.iter().filter(|class| !struck.contains(class));
    let seconds = args.seconds;
    let why = |class: &Class| {
        class
            .why_not(able)
            .unwrap_or_else(|| format!("in {seconds} s its turn did not come, or it made no sense"))
    };
    let mut undone: Vec<_> = missing.map(|class| format!("{}: {}", class.name(), why(class))).collect();
    if options.store.is_none() {
        undone.push("cloud migrations: --migrations names no bucket".to_owned());
    }
    undone
}

fn tell(common: &Common, options: &Options, outcome: &Outcome, undone: &[String]) -> Result<()> {
    if common.json {
        return output::json(&as_json(options, outcome, undone));
    }
    for (kind, (count, ms)) in &outcome.service.silence_ms {
        output::line(format_args!(
            "{kind:18} {count:4} times, longest silence {:.1} s",
            *ms as f64 / 1000.0
        ))?;
    }
    for line in undone {
        output::line(format_args!("not done  {line}"))?;
    }
    tell_amounts(outcome)?;
    if !outcome.migrations.is_empty() {
        let each = outcome.migrations.iter().map(|(state, count)| format!("{count} {state}"));
        output::line(format_args!("cloud migrations: {}", each.collect::<Vec<_>>().join(", ")))?;
    }
    outcome.verdicts.iter().try_for_each(output::line)?;
    for violation in &outcome.violations {
        let what: String = violation.what.chars().take(SHOWN_MAX).collect();
        output::line(format_args!("VIOLATION {}: {what}", violation.by))?;
    }
    Ok(())
}

/// How much was done, and what it had to bear.
fn tell_amounts(outcome: &Outcome) -> Result<()> {
    let (done, service) = (&outcome.done, &outcome.service);
    let (cuts, hourly) = outcome.power_cuts();
    if cuts > 0 {
        output::line(format_args!("the power was cut {cuts} times, {hourly:.0} times an hour of faults"))?;
    }
    let calm = service.calm_per_second;
    let calm = calm.map_or_else(|| "hardly a second".to_owned(), |rate| format!("{rate:.0}/s"));
    let mild = service.mild_per_second.map(|rate| format!(", {rate:.0}/s with one node gone"));
    output::line(format_args!(
        "{} operations acknowledged: {:.0}/s over the whole run, {calm} before the first fault{}",
        done.ok,
        service.per_second,
        mild.unwrap_or_default()
    ))?;
    output::line(format_args!(
        "{} refused, {} of unknown outcome; {} changes by administrators",
        done.failed, done.unknown, outcome.changes
    ))
}

fn as_json(options: &Options, outcome: &Outcome, undone: &[String]) -> Value {
    let Outcome { violations, verdicts, service, done, changes, migrations, struck, .. } = outcome;
    let fault = |(class, count): (&Class, &u64)| json!({ "fault": class.name(), "count": count });
    let silence =
        |(kind, (_, ms)): (&String, &(u64, u64))| json!({ "fault": kind, "longest_silence_ms": ms });
    let (cuts, hourly) = outcome.power_cuts();
    json!({
        "seed": options.seed, "again": options.again(), "violations": violations, "verdicts": verdicts,
        "acknowledged": done.ok, "refused": done.failed, "unknown": done.unknown, "changes": changes,
        "per_second": service.per_second, "calm_per_second": service.calm_per_second,
        "mild_per_second": service.mild_per_second, "undone": undone,
        "power_cuts": cuts, "power_cuts_per_hour": hourly,
        "migrations": migrations,
        "faults": struck.iter().map(fault).collect::<Vec<_>>(),
        "silence": service.silence_ms.iter().map(silence).collect::<Vec<_>>(),
    })
}

/// A good run's folder goes; one with something wrong in it stays, and is named.
fn verdict(common: &Common, args: &ChaosArgs, outcome: &Outcome) -> Result<()> {
    let (folder, wrong) = (outcome.folder.display(), outcome.violations.len());
    let lost = outcome.violations.iter().any(|violation| ["A", "B", "C", "D"].contains(&&violation.by[..]));
    let good = match (args.self_check, wrong) {
        (true, _) if lost => "the self-check holds: the loss was found",
        (true, _) => {
            return Err(exit::no(format!(
                "the self-check fails: disks lied and nobody noticed; see {folder}"
            )));
        }
        (false, 0) => "the cluster held",
        (false, _) => {
            return Err(exit::no(format!("{wrong} things are wrong; logs and data are in {folder}")));
        }
    };
    std::fs::remove_dir_all(&outcome.folder).with_context(|| format!("cannot remove {folder}"))?;
    if common.json { Ok(()) } else { output::line(good) }
}
