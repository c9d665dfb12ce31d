//! `flotilla-lab bench locks`: contenders that take one lock in turns, each with a connection of its own.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use clap::Args;
use flotilla_cli::endpoints::{self, Endpoints};
use flotilla_cli::{GlobalArgs, duration, exit, output};
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::load::parse_duration_or_zero;
use super::to_exit_error;
use crate::bench::store::{AnyStore, StoreError};
use crate::bench::target::Target;

const CONTENDERS: u32 = 8;
const WARM_UP: Duration = Duration::from_secs(1);

/// The flags of `bench locks`.
#[derive(Args, Debug)]
pub struct LocksArgs {
    /// Systems to measure, separated by commas: flotilla, gateway, etcd
    #[arg(long = "target", value_delimiter = ',', default_value = "flotilla")]
    targets: Vec<Target>,
    /// Client addresses of the etcd members, separated by commas
    #[arg(long, value_name = "ENDPOINTS", default_value = "127.0.0.1:2379", value_parser = endpoints::parse)]
    etcd: Endpoints,
    /// Time for which a contender holds the lock; may be 0
    #[arg(long, default_value = "50ms", value_parser = parse_duration_or_zero)]
    hold: Duration,
    /// Length of the measurement
    #[arg(long, default_value = "10s", value_parser = duration::parse)]
    duration: Duration,
}

/// Runs `flotilla-lab bench locks`, and prints a line for each target.
pub async fn run(global: &GlobalArgs, args: LocksArgs) -> Result<()> {
    if args.targets.contains(&Target::Redis) {
        return Err(exit::usage_error("redis has no queue for locks: choose flotilla, gateway or etcd"));
    }
    for &target in &args.targets {
        let endpoints = if target == Target::Etcd { &args.etcd.0 } else { &global.endpoints.0 };
        let open = |index| AnyStore::open(target, endpoints, &global.credentials, index, 1, global.timeout);
        let stores = try_join_all((0..CONTENDERS as usize).map(open)).await.map_err(to_exit_error)?;
        let key = Bytes::from(format!("bench:lock:{:x}", rand::random::<u64>()));
        let start = Instant::now() + WARM_UP;
        let results = try_join_all(stores.into_iter().map(|store| contend(store, &key, start, &args))).await;
        let results = results.map_err(|error| exit::failure(format!("{target}: {}", error.message)))?;
        let (counts, waits): (Vec<u32>, Vec<Duration>) = results.into_iter().unzip();
        let longest = waits.into_iter().max().unwrap_or_default();
        // One hold and one hand-over.
        let cycle = args.duration / counts.iter().sum::<u32>().max(1);
        let fair = cycle * (CONTENDERS - 1);
        output::line(format_args!(
            "{target}, hold {:?}: {:.1} hand-overs/s; longest wait {longest:.1?}, {:.2} times the fair \
             {fair:.1?}; acquisitions {counts:?}",
            args.hold,
            1.0 / cycle.as_secs_f64(),
            longest.div_duration_f64(fair),
        ))?;
    }
    Ok(())
}

/// Returns one contender's acquisitions and its longest wait in the measurement that begins at `start`.
async fn contend(
    mut store: AnyStore,
    key: &Bytes,
    start: Instant,
    args: &LocksArgs,
) -> Result<(u32, Duration), StoreError> {
    let end = start + args.duration;
    let holder = store.new_holder(2 * (WARM_UP + args.duration + args.hold * CONTENDERS)).await?;
    let mut count = 0;
    let mut longest = Duration::ZERO;
    while Instant::now() < end {
        let asked = Instant::now();
        let work = async {
            let acquired = Instant::now();
            count += u32::from((start..end).contains(&acquired));
            if acquired >= start {
                longest = longest.max(acquired - asked);
            }
            if !args.hold.is_zero() {
                sleep(args.hold).await;
            }
        };
        Box::pin(store.with_lock(key.clone(), holder, work)).await?;
    }
    Ok((count, longest))
}
