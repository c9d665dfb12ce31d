//! `flotilla up`: runs a local cluster, with one process per node.
//!
//! ```text
//!   cluster.toml --> spawn stopped nodes --> init, join groups, wait for shards ---> print summary
//!                                                                                        |
//!                                     without --detach: supervise until Ctrl-C  <--------'
//! ```
//!
//! Every step is idempotent, so the next `up` completes an interrupted one.

mod accounts;
mod create;
mod log_tail;
mod node;
mod ready;
mod secure;
mod summary;
mod supervise;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_proto::ctrl_v1::settings::GROUPS_PER_NODE_MAX;

use crate::GlobalArgs;
use crate::args::with_default;
use crate::cluster_dir::{ClusterDir, CreationStage};
use crate::init::SHARDS_DEFAULT;
use crate::{ports, stop};

use accounts::Accounts;
pub use accounts::socket_owners;
use node::LocalNode;

const NODES_DEFAULT: u32 = 3;
/// How long the cluster may take to become ready, unless `--timeout` is longer.
const READY_TIMEOUT_MIN: Duration = Duration::from_secs(120);

/// Arguments of `flotilla up`. An omitted flag takes the recorded value for an existing cluster, and the
/// default for a new one.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Node i listens on 127.0.0.1, with gRPC on the base port + i, HTTP on the base port + \
        100 + i, the Redis protocol on the base port + 200 + i, and the etcd API on the base port + 400 + i. \
        Its pid file, log and data are in DIR/node-<i>/. If DIR already holds a cluster, its stopped nodes \
        are started with the parameters that it was created with. Nodes inherit the environment, so \
        variables such as FLOTILLA_HEARTBEAT apply (see `flotilla node --help`).\n\n\
        Without --secure, the nodes need no credentials, and serve only your account and root."
)]
pub struct UpArgs {
    /// Cluster directory
    #[arg(long, default_value = ".flotilla")]
    dir: PathBuf,
    #[arg(long, value_name = "N", help = with_default("Number of nodes, from 1 to 99", NODES_DEFAULT))]
    nodes: Option<u32>,
    /// Number of groups, from 1 to 1024 [default: one for every three nodes, and more as the load needs them]
    #[arg(long, value_name = "N")]
    groups: Option<u32>,
    /// Instead of --groups, create this many groups per node, and let the controller create more for nodes
    /// that you add [default: none]
    #[arg(long, value_name = "N", conflicts_with = "groups")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(GROUPS_PER_NODE_MAX)))]
    groups_per_node: Option<u32>,
    #[arg(long, value_name = "N")]
    #[arg(help = with_default("Number of shards, from 1 to 16384; cannot be changed later", SHARDS_DEFAULT))]
    shards: Option<u32>,
    #[arg(long, value_name = "PORT")]
    #[arg(help = with_default("Base of the nodes' port numbers", ports::BASE_PORT_DEFAULT))]
    base_port: Option<u16>,
    /// Use TLS and access control. Creates certificates in DIR/certs, and DIR/client.env, whose exports give
    /// the CLI admin access
    #[arg(long)]
    secure: bool,
    /// Serve every account of this host. Each can then read, change and destroy all data, and write backups
    /// into your directories. It applies to the nodes that this command starts, and is not remembered
    #[arg(long, conflicts_with = "secure")]
    insecure: bool,
    /// Return when the cluster is ready instead of running until Ctrl-C. It gets 2 minutes to become ready,
    /// or --timeout if that is longer
    #[arg(long)]
    detach: bool,
}

/// Runs `flotilla up`.
pub async fn run(global: &GlobalArgs, args: UpArgs) -> Result<()> {
    let mut signals = stop::ShutdownSignals::listen()?;
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let (mut dir, lock) = create::open(&args).await?;
    let as_root = GlobalArgs { credentials: secure::prepare(&dir)?, ..global.clone() };
    let accounts = if args.insecure { Accounts::All } else { Accounts::Owner };
    let mut nodes = node::start_all(&dir, &program, accounts).await?;
    let waiting =
        Box::pin(ready::wait(&as_root, &mut dir, &mut nodes, global.timeout.max(READY_TIMEOUT_MIN)));
    let interrupted = tokio::select! {
        ready = waiting => ready.map(|()| None),
        signal = signals.next() => Ok(Some(signal)),
    };
    match interrupted {
        Ok(None) => {}
        Ok(Some(signal)) => {
            stop_started_nodes(&dir, &nodes).await?;
            return Err(crate::exit::failure(format!(
                "received {signal}; stopped the nodes that this command started"
            )));
        }
        Err(error) => {
            // Do not leave a half-created cluster running. An existing cluster keeps the nodes that did
            // start.
            if dir.record.stage != CreationStage::Complete {
                stop_started_nodes(&dir, &nodes).await?;
            }
            return Err(error);
        }
    }
    drop(lock);
    summary::print(global, &dir, &nodes, args.detach)?;
    accounts.warn_of_other_nodes(&dir, &nodes);
    if args.detach { Ok(()) } else { supervise::run(&dir, nodes, signals).await }
}

/// Starts the nodes of a cluster that are not running, with the `flotilla` binary at `program`. Does not wait
/// for them.
///
/// # Errors
/// Fails if a port is in use, a process cannot be spawned, or a node's files cannot be created.
pub async fn start_missing(dir: &ClusterDir, program: &Path) -> Result<()> {
    node::start_all(dir, program, Accounts::Owner).await.map(drop)
}

/// Returns a value for `--endpoints`. It names only the first nodes, because a client connects to every
/// endpoint.
fn suggested_endpoints(dir: &ClusterDir) -> String {
    const ENDPOINTS_MAX: usize = 5;
    let address = |node| ports::for_node(dir.record.base_port, node).grpc.to_string();
    dir.nodes().take(ENDPOINTS_MAX).map(address).collect::<Vec<_>>().join(",")
}

/// Stops the nodes that this `up` spawned, but not those that were already running.
async fn stop_started_nodes(dir: &ClusterDir, nodes: &[LocalNode]) -> Result<()> {
    let started: Vec<_> = nodes.iter().filter(|node| node.is_new()).map(LocalNode::process).collect();
    stop::stop(dir, &started).await.map(drop)
}
