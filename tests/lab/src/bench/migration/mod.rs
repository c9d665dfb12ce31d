//! `flotilla-lab bench migration`: measures the speed and cost of a cloud migration and its effect on
//! clients.
//!
//! The benchmark prefills the cluster and then runs these steps in order:
//!
//! | module | client load | measures |
//! |---|---|---|
//! | [`freeze`] | closed-loop writers | the write outage of the shortest possible freeze |
//! | [`cancel`] | closed-loop writers | the time to cancel a job during setup, dump and upload |
//! | [`upload`] | none | a full backup, compared with a plain S3 client that uploads as many bytes |
//! | [`restore`] | none | a restore into another cluster, until every replica has applied it |
//!
//! All objects are written under a random prefix below `--to`. Unless `--keep` is given, the objects under
//! that random prefix are deleted after a successful run.

mod cancel;
mod freeze;
mod report;
mod restore;
mod testbed;
mod upload;

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use flotilla_bench::{FillSpec, HostInfo, ValueContent, fill};
use flotilla_cli::endpoints::{self, Endpoints};
use flotilla_cli::{GlobalArgs, connect_many, exit, output, units};

use super::to_exit_error;
use report::MigrationReport;
use testbed::Testbed;

/// The prefix of the prefilled keys.
const KEY_PREFIX: &str = "bench-migration:";
/// The number of concurrent writes while prefilling.
const FILL_IN_FLIGHT: usize = 32;

/// The flags of `bench migration`.
#[derive(Args, Debug)]
#[command(
    after_help = "Use a dedicated cluster: this command fills it with data and freezes it repeatedly.\n\n\
    As with `flotilla backup`, the nodes and this command each read credentials from their own environment \
    or from --credentials-file.\n\n\
    CPU and memory statistics come from /proc, so they are reported only if all nodes run on this host."
)]
pub struct MigrationBenchArgs {
    /// Destination of the dumps, as `s3://bucket/prefix`
    #[arg(long, value_name = "URL")]
    to: String,
    /// Credentials file on this host. Every node needs one of the same name in its --backup-credentials-dir
    /// [default: use the environment]
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// Total size of the values to prefill
    #[arg(long, value_name = "SIZE", default_value = "1GB")]
    #[arg(value_parser = units::size_in::<u64>(1..=1 << 40))]
    bytes: u64,
    /// Size of each value. Values are random hexadecimal digits, which compress to half their size
    #[arg(long, value_name = "SIZE", default_value = "4KiB")]
    #[arg(value_parser = units::size_in::<u32>(16..=1 << 20))]
    value_size: u32,
    /// Make each value two copies of the same random bytes, which also compresses to half but costs zstd far
    /// less CPU
    #[arg(long)]
    repeated: bool,
    /// Skip prefilling, because an earlier run with the same --bytes and --value-size wrote the data
    #[arg(long)]
    prefilled: bool,
    /// Number of closed-loop writers per group during freezes and cancellations
    #[arg(long, value_name = "N", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1000))]
    writers: u32,
    /// Number of freezes to measure; each ends as soon as every group holds a checkpoint
    #[arg(long, value_name = "N", default_value_t = 5)]
    freezes: u32,
    /// Number of cancellations to measure in each of the setup, dump and upload states
    #[arg(long, value_name = "N", default_value_t = 1)]
    cancels: u32,
    /// Number of full backups to measure; each is followed by a baseline upload with a plain S3 client
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u32,
    /// Number of parts that each node uploads concurrently; the baseline client uses the total of all
    /// uploading nodes
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=256))]
    parallel_parts: u32,
    /// Size of each part of a multipart upload
    #[arg(long, value_name = "SIZE", default_value = "16MiB", value_parser = units::parse_size::<u64>)]
    part_bytes: u64,
    /// Use multipart upload for files larger than this
    #[arg(long, value_name = "SIZE", default_value = "100MB", value_parser = units::parse_size::<u64>)]
    multipart_bytes: u64,
    /// Also restore the last dump into the empty cluster with these endpoints; list all of its nodes
    #[arg(long, value_name = "ENDPOINTS", value_parser = endpoints::parse)]
    restore_into: Option<Endpoints>,
    /// Keep the last dump instead of deleting it
    #[arg(long)]
    keep: bool,
}

/// Runs `flotilla-lab bench migration`.
pub async fn run(global: &GlobalArgs, args: MigrationBenchArgs) -> Result<()> {
    let measuring = Box::pin(measure(global, &args));
    let report = tokio::select! {
        report = measuring => report?,
        _ = tokio::signal::ctrl_c() => return Err(exit::failure(
            "interrupted: no results; a job may still be running, so check `flotilla migration status` and \
             stop it with `flotilla migration cancel`",
        )),
    };
    if global.json {
        output::json(&serde_json::to_value(&report)?)?;
    } else {
        report.show()?;
    }
    match report.violations.first() {
        Some(first) => {
            let count = report.violations.len();
            Err(exit::failure(format!("{count} keys failed verification; first violation: {first}")))
        }
        None => Ok(()),
    }
}

async fn measure(global: &GlobalArgs, args: &MigrationBenchArgs) -> Result<MigrationReport> {
    let host = HostInfo::detect();
    let testbed = Testbed::new(global, args).await?;
    if !args.prefilled {
        let client = connect_many(global, FILL_IN_FLIGHT).await?;
        let content = if args.repeated { ValueContent::Repeated } else { ValueContent::HexDigits };
        let filling = FillSpec { bytes: args.bytes, value_bytes: args.value_size as usize, content };
        fill(&client, KEY_PREFIX, filling, &|message| testbed.set_label(message))
            .await
            .map_err(to_exit_error)?;
    }
    let mut report =
        MigrationReport { nodes: testbed.nodes.len(), host: Some(host), ..MigrationReport::default() };
    if args.freezes + args.cancels > 0 {
        let gaps = testbed.start_writers().await?;
        for number in 1..=args.freezes {
            report.freezes.push(freeze::measure(&testbed, &gaps, number).await?);
        }
        for number in 1..=args.cancels {
            report.cancels.extend(cancel::measure(&testbed, &gaps, number).await?);
        }
        let totals = gaps.stats();
        (report.writes, report.refused) = (totals.writes, totals.errors);
        report.violations = gaps.finish().await;
    }
    for number in 1..=args.rounds {
        report.backups.push(upload::measure(&testbed, number).await?);
    }
    if let Some(Endpoints(endpoints)) = args.restore_into.as_ref().filter(|_| args.rounds > 0) {
        report.restore = Some(restore::measure(&testbed, endpoints, args.rounds).await?);
    }
    if !args.keep {
        testbed.delete_all_dumps().await?;
    }
    Ok(report)
}
