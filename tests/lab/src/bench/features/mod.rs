//! The table of all features: the server CPU of each operation, beside that of a peer.
//!
//! The [`rows`] are data. Each gets new [`servers`] and only its own keys, so no row depends on another. The
//! systems take turns for several rounds. The callers of [`kv`], [`http`], [`resp`] and [`programs`] repeat
//! an operation for a time, and [`bulk`] runs one operation on all keys. Every reply is checked, and a wrong
//! one fails the row.
//!
//! The CPU is that of all three servers, including their idle use, and of the command-line programs that a
//! row runs. It excludes the children that Valkey forks to rewrite its log.

mod audience;
mod bulk;
mod data;
mod http;
mod kv;
mod meter;
mod programs;
mod resp;
pub mod rows;
mod servers;
pub mod table;
pub mod tools;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::{join_all, try_join_all};

use self::meter::Sample;
use self::rows::{Row, Work};
use self::servers::{Kind, System};
use self::tools::Tools;

/// The limit on each step of a row, so that a lost reply or event fails the row.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// How to measure the rows.
pub struct Settings {
    /// The `flotilla` binary under test.
    pub binary: PathBuf,
    /// Another `flotilla` binary to compare with.
    pub baseline: Option<PathBuf>,
    /// Whether to run the peer of each row.
    pub has_peer: bool,
    /// More flags for `flotilla up`.
    pub cluster_flags: Vec<String>,
    /// The base of all port numbers.
    pub base_port: u16,
    /// The absolute path of a directory for the servers' data.
    pub dir: PathBuf,
    /// The length of each measurement.
    pub duration: Duration,
    /// The length of the unmeasured load before it.
    pub warm_up: Duration,
    /// The number of measurements of each system.
    pub rounds: u32,
    /// Finds the peers and the clients.
    pub tools: Tools,
}

/// The samples of one row, with one for each round. A system that did not run has none.
#[derive(Default)]
pub struct RowSamples {
    flotilla: Vec<Sample>,
    baseline: Vec<Sample>,
    peer: Vec<Sample>,
}

/// Starts the systems of `row`, loads its data, and measures them in turns. The servers end with the future.
///
/// # Errors
/// Fails if a server does not start, an operation fails, or a reply is wrong.
pub async fn measure_row(row: &Row, settings: &Settings) -> Result<RowSamples> {
    let dir = tempfile::tempdir_in(&settings.dir)?;
    let kinds = [Some(Kind::Flotilla), settings.baseline.as_ref().map(|_| Kind::Baseline)];
    let kinds = kinds.into_iter().flatten().chain(settings.has_peer.then(|| row.peer()));
    let systems = kinds.map(|kind| System::new(kind, row.is_secure, dir.path(), settings));
    let mut systems = systems.collect::<Result<Vec<_>>>()?;
    // A secure peer uses the certificates of the first cluster.
    let (first, others) = systems.split_at_mut(usize::from(row.is_secure));
    for stage in [first, others] {
        // A start that is abandoned could leave nodes running.
        let starts = join_all(stage.iter_mut().map(|system| Box::pin(system.start()))).await;
        starts.into_iter().collect::<Result<()>>()?;
    }
    try_join_all(systems.iter().map(|system| step(system.kind, STEP_TIMEOUT, load(system, row)))).await?;

    let mut samples = RowSamples::default();
    let timeout = STEP_TIMEOUT + settings.warm_up + settings.duration;
    for _ in 0..settings.rounds {
        for system in &mut systems {
            let kind = system.kind;
            let sample = step(kind, timeout, Box::pin(measure(system, row))).await?;
            match kind {
                Kind::Flotilla => samples.flotilla.push(sample),
                Kind::Baseline => samples.baseline.push(sample),
                Kind::Etcd | Kind::Valkey => samples.peer.push(sample),
            }
        }
    }
    Ok(samples)
}

async fn step<T>(kind: Kind, timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let result = tokio::time::timeout(timeout, work).await;
    result.with_context(|| format!("{kind} did not finish in {timeout:?}"))?.context(kind)
}

async fn load(system: &System<'_>, row: &Row) -> Result<()> {
    match row.work {
        Work::Grpc(_) | Work::Rust(_) | Work::Etcd(_) | Work::Http(_) | Work::CliGet => {
            Box::pin(kv::load(system, row)).await
        }
        Work::Redis(_) => Box::pin(resp::load(system, row)).await,
        Work::Bulk(job) => Box::pin(bulk::load(system, row, job)).await,
        Work::Python(_) | Work::BullMq(_) => Ok(()),
    }
}

async fn measure(system: &mut System<'_>, row: &Row) -> Result<Sample> {
    match row.work {
        Work::Grpc(call) | Work::Rust(call) | Work::Etcd(call) => {
            Box::pin(kv::measure(system, row, call)).await
        }
        Work::Http(call) => Box::pin(http::measure(system, row, call)).await,
        Work::Redis(steps) => Box::pin(resp::measure(system, row, steps)).await,
        Work::Python(call) => Box::pin(programs::measure_python(system, row, call)).await,
        Work::BullMq(queue) => Box::pin(programs::measure_bullmq(system, row, queue)).await,
        Work::CliGet => Box::pin(programs::measure_cli_get(system, row)).await,
        Work::Bulk(job) => Box::pin(bulk::measure(system, row, job)).await,
    }
}
