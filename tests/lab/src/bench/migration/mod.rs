//! What a cloud migration costs, and what clients see of it.
//!
//! ```text
//!   fill --> writers in a loop:  freezes    read-only until pinned, then called off, some times     (freeze)
//!                                cancels    in setup, dump and upload                               (cancel)
//!        --> nobody writes:      carries    a whole one; then a plain client sends as many bytes    (carry)
//!        --> another cluster:    restore    until every replica has all of it                       (restore)
//! ```
//!
//! All of it goes to a folder of its own below the target, which is removed in the end.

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
use flotilla_cli::{GlobalArgs, connect_many, exit, output};

use super::to_exit_error;
use report::MigrationReport;
use testbed::Testbed;

/// What keys begin with.
const KEY_PREFIX: &str = "bench-migration:";
/// So many writes of the filling at a time.
const FILL_IN_FLIGHT: usize = 32;

/// What `bench migration` takes.
#[derive(Args, Debug)]
#[command(
    after_help = "The cluster must be one for measuring: it is filled, frozen and thawed. Credentials are taken as `flotilla migration start` takes \
them: by the nodes from their environment or --credentials-file, and by this command from its own environment or the same file.\n\
Processor time and memory are those of all nodes, from /proc, so nodes on other machines are not measured."
)]
pub struct MigrationBenchArgs {
    /// Where to: s3://bucket/prefix
    #[arg(long, value_name = "URL")]
    to: String,
    /// A file with the credentials, on every node and here; without it they come from the environment
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<PathBuf>,
    /// How much the cluster is filled with, in bytes of values
    #[arg(long, value_name = "BYTES", default_value_t = 1_000_000_000, value_parser = clap::value_parser!(u64).range(1..=1 << 40))]
    bytes: u64,
    /// Length of these values: hexadecimal digits, which shrink to half
    #[arg(long, value_name = "BYTES", default_value_t = 4096, value_parser = clap::value_parser!(u32).range(16..=1 << 20))]
    value_size: u32,
    /// Values are random bytes, twice: they shrink to half as well, with far less work for zstd
    #[arg(long)]
    repeated: bool,
    /// The cluster is filled from an earlier run with the same --bytes and --value-size
    #[arg(long)]
    prefilled: bool,
    /// Writers in a loop for each group, while it is frozen and called off
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1000))]
    writers: u32,
    /// How often the cluster is frozen until it is pinned
    #[arg(long, value_name = "N", default_value_t = 5)]
    freezes: u32,
    /// How often a migration is called off in each of setup, dump and upload
    #[arg(long, value_name = "N", default_value_t = 1)]
    cancels: u32,
    /// How often all of it is carried, a plain client after each
    #[arg(long, value_name = "N", default_value_t = 1)]
    rounds: u32,
    /// Parts that each node sends at a time; the plain client as many as all nodes together
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    parallel_parts: u32,
    /// The length of a part
    #[arg(long, value_name = "BYTES", default_value_t = 16 << 20)]
    part_bytes: u64,
    /// Files larger than this go in parts
    #[arg(long, value_name = "BYTES", default_value_t = 100_000_000)]
    multipart_bytes: u64,
    /// An empty cluster that the last dump is brought back into: all of its nodes
    #[arg(long, value_name = "ENDPOINTS", value_parser = endpoints::parse)]
    restore_into: Option<Endpoints>,
    /// Leave the last dump where it is
    #[arg(long)]
    keep: bool,
}

/// `flotilla-lab bench migration`.
pub async fn run(common: &GlobalArgs, args: MigrationBenchArgs) -> Result<()> {
    let measuring = Box::pin(measure(common, &args));
    let report = tokio::select! {
        report = measuring => report?,
        _ = tokio::signal::ctrl_c() => return Err(exit::failure(
            "stopped before the end: there is no figure; see flotilla migration status and flotilla migration cancel",
        )),
    };
    if common.json {
        output::json(&serde_json::to_value(&report)?)?;
    } else {
        report.show()?;
    }
    match report.violations.first() {
        Some(first) => {
            let count = report.violations.len();
            Err(exit::failure(format!("{count} keys are not as acknowledged: {first}")))
        }
        None => Ok(()),
    }
}

async fn measure(common: &GlobalArgs, args: &MigrationBenchArgs) -> Result<MigrationReport> {
    let host = HostInfo::detect();
    let testbed = Testbed::new(common, args).await?;
    if !args.prefilled {
        let client = connect_many(common, FILL_IN_FLIGHT).await?;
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
        testbed.clean().await?;
    }
    Ok(report)
}
