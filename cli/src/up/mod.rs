//! `flotilla up`: a whole cluster on this machine, as real processes.
//!
//! ```text
//!   cluster.toml --> spawn the nodes that do not run --> wait: controller, groups, shards --> say what to try
//!                                                                                              |
//!                                                   without --detach: watch, until Ctrl-C  <---'
//! ```
//!
//! Every step looks at what is there and does what is missing, so an interrupted `up` is finished by the next
//! one.

mod create;
mod log_tail;
mod node;
mod ready;
mod summary;
mod supervise;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::GlobalArgs;
use crate::cluster_dir::{ClusterDir, CreationStage};
use crate::duration;
use crate::stop;

use node::LocalNode;

/// What `up` takes. What is left out is as recorded when the cluster was created, or the default for a new
/// one.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Node i serves gRPC on the base port + i, HTTP on + 100 + i, all on 127.0.0.1. DIR/node-<i>/ holds pid, log and data. \
On a DIR that has a cluster already, the nodes that are not running are started. Nodes inherit the environment, so \
FLOTILLA_HEARTBEAT_MS and the like (see `flotilla node --help`) work here too."
)]
pub struct UpArgs {
    /// The cluster's directory
    #[arg(long, default_value = ".flotilla")]
    dir: PathBuf,
    /// How many nodes: 1 to 99 [default: 3]
    #[arg(long, value_name = "N")]
    nodes: Option<u32>,
    /// How many groups join a new cluster: 1 to 1024 [default: 2]
    #[arg(long, value_name = "N")]
    groups: Option<u32>,
    /// How many shards a new cluster has, for ever: 1 to 16384 [default: 64]
    #[arg(long, value_name = "N")]
    shards: Option<u32>,
    /// Where the nodes' ports begin [default: 7100]
    #[arg(long, value_name = "PORT")]
    base_port: Option<u16>,
    /// Return when the cluster serves, instead of staying until Ctrl-C
    #[arg(long)]
    detach: bool,
    /// How long the cluster may take until it serves
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration::parse)]
    ready_timeout: Duration,
}

/// `flotilla up`.
pub async fn run(common: &GlobalArgs, args: UpArgs) -> Result<()> {
    let mut signals = stop::ShutdownSignals::listen()?;
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let (mut dir, lock) = create::open(&args).await?;
    let mut nodes = node::start_all(&dir, &program).await?;
    let waiting = Box::pin(ready::wait(&mut dir, &mut nodes, args.ready_timeout));
    let interrupted = tokio::select! {
        ready = waiting => ready.map(|()| None),
        signal = signals.next() => Ok(Some(signal)),
    };
    match interrupted {
        Ok(None) => {}
        Ok(Some(signal)) => {
            stop_started_nodes(&dir, &nodes).await?;
            return Err(crate::exit::failure(format!("{signal}: what was started is stopped again")));
        }
        Err(error) => {
            // A cluster that never served is not left half there; one that did keeps the nodes that can run.
            if dir.record.stage != CreationStage::Complete {
                stop_started_nodes(&dir, &nodes).await?;
            }
            return Err(error);
        }
    }
    drop(lock);
    summary::print(common, &dir, &nodes, args.detach)?;
    if args.detach { Ok(()) } else { supervise::run(&dir, nodes, signals).await }
}

/// Starts the nodes of a cluster that are not running, with the `flotilla` binary at `program`. Does not wait
/// for them.
pub async fn start_missing(dir: &ClusterDir, program: &Path) -> Result<()> {
    node::start_all(dir, program).await.map(drop)
}

/// Stops what this call started.
async fn stop_started_nodes(dir: &ClusterDir, nodes: &[LocalNode]) -> Result<()> {
    let started: Vec<_> = nodes.iter().filter(|node| node.is_new()).map(LocalNode::process).collect();
    stop::stop(dir, &started).await.map(drop)
}
