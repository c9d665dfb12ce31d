//! Runs callers in a closed loop, and measures what the servers spend meanwhile.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::task::JoinSet;

use super::audience::Audience;
use super::servers::System;
use crate::bench::processes::children_cpu;

/// One measurement of one system.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The CPU microseconds for each operation.
    pub cpu_us: f64,
    /// The Raft log entries for each operation. They are counted only for Flotilla.
    pub entries: f64,
    /// The operations for each second. With one caller, that is the inverse of the mean latency.
    pub rate: f64,
}

/// The counters at the start of a measurement.
pub struct Meter {
    entries: f64,
    cpu: Duration,
    time: Instant,
}

impl Meter {
    pub async fn start(system: &System<'_>) -> Result<Self> {
        let entries = system.log_entries().await?;
        Ok(Self { entries, cpu: system.cpu() + children_cpu(), time: Instant::now() })
    }

    pub async fn stop(self, system: &System<'_>, operations: f64) -> Result<Sample> {
        let seconds = self.time.elapsed().as_secs_f64();
        let cpu = (system.cpu() + children_cpu()).saturating_sub(self.cpu);
        let entries = system.log_entries().await? - self.entries;
        ensure!(operations > 0.0, "no operation was completed");
        Ok(Sample {
            cpu_us: cpu.as_secs_f64() * 1e6 / operations,
            entries: entries / operations,
            rate: operations / seconds,
        })
    }
}

/// A client with one operation in flight.
pub trait Caller: Send + 'static {
    /// Runs at least one operation, checks the replies, and returns the number of operations. It may go on
    /// until `deadline`.
    fn call(&mut self, deadline: Instant) -> impl Future<Output = Result<u32>> + Send;

    /// Checks the effect of the calls, after the measurement.
    fn verify(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }
}

/// Warms up and then measures `callers`. Each phase lasts until all calls have returned and `audience` has
/// received their writes, so the CPU belongs to exactly the operations that are counted.
pub async fn measure<C: Caller>(system: &System<'_>, callers: Vec<C>, audience: &Audience) -> Result<Sample> {
    let (callers, _) = run(callers, system.settings.warm_up).await?;
    audience.wait().await?;
    let meter = Meter::start(system).await?;
    let (callers, operations) = run(callers, system.settings.duration).await?;
    audience.wait().await?;
    let sample = meter.stop(system, operations.into()).await?;
    for mut caller in callers {
        caller.verify().await?;
    }
    Ok(sample)
}

async fn run<C: Caller>(callers: Vec<C>, duration: Duration) -> Result<(Vec<C>, u32)> {
    let deadline = Instant::now() + duration;
    let mut tasks = JoinSet::new();
    for mut caller in callers {
        tasks.spawn(Box::pin(async move {
            let mut operations = 0;
            loop {
                operations += caller.call(deadline).await?;
                if Instant::now() >= deadline {
                    return anyhow::Ok((caller, operations));
                }
            }
        }));
    }
    let mut callers = Vec::new();
    let mut total = 0;
    while let Some(result) = tasks.join_next().await {
        let (caller, operations) = result??;
        callers.push(caller);
        total += operations;
    }
    Ok((callers, total))
}
