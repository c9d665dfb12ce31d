//! `flotilla node`: runs one node in the foreground until it receives a signal or fails.

mod allocator;
mod limits;
mod security;
mod settings;
mod setup;
mod systemd;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::Environment;
use flotilla_node::logging::{self, Filter, Format};
use flotilla_node::{Node, NodeError};
use serde_json::json;

use crate::exit::{self, ExitStatus};
use crate::output;
use crate::stop::{self, ShutdownSignals};

pub use limits::share_memory;
pub use security::record_as_open;
pub use settings::SettingFlags;

/// The environment variable that holds the log filter.
const LOG_FILTER_VARIABLE: &str = "FLOTILLA_LOG";

const AFTER_HELP: &str = "\
A flag overrides its environment variable, which overrides the file given with --settings. Example file:

    node = 1
    cluster = \"0123456789abcdef0123456789abcdef\"
    dir = \"/var/lib/flotilla\"
    certs_dir = \"/etc/flotilla/certs\"
    listen = \"10.0.0.1:7101\"
    controllers = [\"1=10.0.0.1:7401\", \"2=10.0.0.2:7401\", \"3=10.0.0.3:7401\"]
    # Any other flag of the node except --workers and --log-json, with _ in place of -
    memory_limit_bytes = \"8GiB\"
    heartbeat = \"100ms\"

Shard moves, repair and balancing are set for the whole cluster, with `flotilla ctl settings`.

To create a cluster manually, generate a cluster id (`openssl rand -hex 16`), start the nodes, and run \
`flotilla init` once. A node's command line is the same on every start.

SIGTERM or SIGINT starts a graceful shutdown; a second signal exits immediately. SIGHUP is ignored. The log \
goes to stderr. FLOTILLA_LOG sets its filter, such as debug or info,flotilla_node=trace, and \
`flotilla ctl log-level` changes the filter while the node runs.";

/// Arguments of `flotilla node`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct NodeArgs {
    /// Node id: at least 1, and unique in the cluster (required)
    #[arg(long, env = "FLOTILLA_NODE", value_name = "N")]
    node: Option<u64>,
    /// Cluster id: 32 hexadecimal digits, the same on all nodes (required)
    #[arg(long, env = "FLOTILLA_CLUSTER", value_name = "ID")]
    cluster: Option<String>,
    /// Data directory of this node; created if it does not exist (required)
    #[arg(long, env = "FLOTILLA_DIR")]
    dir: Option<PathBuf>,
    /// gRPC listen address for clients; port 0 selects a free port (required)
    #[arg(long, env = "FLOTILLA_LISTEN", value_name = "IP:PORT")]
    listen: Option<SocketAddr>,
    /// Address at which clients reach this node; required if --listen is a wildcard such as
    /// 0.0.0.0 [default: the listen address]
    #[arg(long, env = "FLOTILLA_ADVERTISE", value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// gRPC listen address for other nodes [default: the listen address with its port plus 300, or with a
    /// free port if that is 0]
    #[arg(long, env = "FLOTILLA_PEER_LISTEN", value_name = "IP:PORT")]
    peer_listen: Option<SocketAddr>,
    /// Address at which other nodes reach this node [default: the peer port on the advertised host, or on the
    /// IP address of --peer-listen if that differs from --listen]
    #[arg(long, env = "FLOTILLA_PEER_ADVERTISE", value_name = "HOST:PORT")]
    peer_advertise: Option<String>,
    /// HTTP listen address for the key-value and backup APIs, health checks and metrics [default: disabled]
    #[arg(long, env = "FLOTILLA_HTTP", value_name = "IP:PORT")]
    http: Option<SocketAddr>,
    /// Listen address for Redis clients [default: disabled]
    #[arg(long, env = "FLOTILLA_REDIS", value_name = "IP:PORT")]
    redis: Option<SocketAddr>,
    /// Address at which Redis Cluster clients reach this node [default: the Redis port on the advertised
    /// host, or on the IP address of --redis if that differs from --listen]
    #[arg(long, env = "FLOTILLA_REDIS_ADVERTISE", value_name = "HOST:PORT")]
    redis_advertise: Option<String>,
    /// Listen address for etcd clients, by gRPC and by JSON over HTTP [default: disabled]
    #[arg(long, env = "FLOTILLA_ETCD", value_name = "IP:PORT")]
    etcd: Option<SocketAddr>,
    /// Address that the member list gives etcd clients for this node [default: the etcd port on the
    /// advertised host, or on the IP address of --etcd if that differs from --listen]
    #[arg(long, env = "FLOTILLA_ETCD_ADVERTISE", value_name = "HOST:PORT")]
    etcd_advertise: Option<String>,
    /// Peer addresses of the nodes through which to find the controller, and on which `flotilla init` creates
    /// it (required)
    #[arg(long, env = "FLOTILLA_CONTROLLERS", value_name = "N=HOST:PORT,...", value_delimiter = ',')]
    controllers: Vec<String>,
    /// Failure domain of this node, such as a rack [default: none]
    #[arg(long, env = "FLOTILLA_ZONE")]
    zone: Option<String>,
    /// Directory with ca.crt and this node's certificate and key: node-N.crt and node-N.key, or node.crt and
    /// node.key. Turns on TLS on all ports, and access control. Changed files are reloaded [default: none]
    #[arg(long, env = "FLOTILLA_CERTS_DIR", value_name = "DIR")]
    certs_dir: Option<PathBuf>,
    /// Without --certs-dir, serve other accounts than the node's own and root, listen on other addresses
    /// than loopback, or serve a data directory that was secured. Anyone who reaches a port can then read,
    /// change and destroy all data [default: false]
    #[arg(long, env = "FLOTILLA_INSECURE", value_name = "BOOL")]
    #[arg(num_args = 0..=1, default_missing_value = "true")]
    insecure: Option<bool>,
    /// TOML file with options and node settings (see below)
    #[arg(long = "settings", env = "FLOTILLA_SETTINGS", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Number of threads that serve requests. The Raft log and RocksDB have their own threads [default: half
    /// the CPUs]
    #[arg(long, env = "FLOTILLA_WORKERS", value_name = "N", hide_short_help = true)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=512))]
    workers: Option<u16>,
    /// Write the log as JSON, one object per line
    #[arg(long, env = "FLOTILLA_LOG_JSON")]
    log_json: bool,
    #[command(flatten)]
    settings: SettingFlags,
}

impl NodeArgs {
    /// Returns the number of tokio worker threads.
    ///
    /// The default is half the CPUs. With one thread per CPU, tasks that wait for each other often run on
    /// different threads, and waking a thread costs more than the work that it then does.
    pub fn workers(&self) -> usize {
        let half = || std::thread::available_parallelism().map_or(1, |all| (all.get() / 2).max(1));
        self.workers.map_or_else(half, usize::from)
    }
}

/// Runs `flotilla node`.
pub async fn run(args: NodeArgs) -> Result<()> {
    let log_format = if args.log_json { Format::Json } else { Format::Text };
    let (mut options, tls) = settings::options(args)?;
    start_logging(log_format)?;
    stop::ignore_harmless_signals()?;
    limits::detect(&mut options.settings)?;
    for warning in crate::env_vars::warnings() {
        tracing::warn!("{warning}");
    }
    let dir = options.dir.clone();
    let stall_limit = Duration::from_millis(options.settings.disk_stall_ms);
    let id = options.node;
    let mut signals = ShutdownSignals::listen()?;
    let env = Environment::real().with_credentials(tls.as_ref(), None);
    allocator::watch_memory(options.settings.memory_limit_bytes, env.memory.clone())?;
    let settings = options.settings.clone();
    if let Some(tls) = tls.clone() {
        env.spawner.spawn(tls.watch());
    }
    let is_new = !security::is_in_use(&dir);
    let starting = Box::pin(Node::start(options, env));
    let node = tokio::select! {
        node = starting => node.map_err(|error| startup_error(id.get(), error))?,
        signal = signals.next() => {
            return Err(exit::failure(format!("received {signal} while node {id} was starting")));
        }
    };
    security::record(&dir, id.get(), is_new, tls.as_ref());
    let address = node.address();
    let peer_address = node.peer_address();
    let pid = std::process::id();
    logging::stdout_line(json!({ "node": id, "address": address, "peer_address": peer_address, "pid": pid }));
    systemd::notify_started();
    node.start_disk_watchdog(stall_limit, dir, exit_after_disk_stall)
        .context("cannot start the thread that detects disk stalls")?;
    setup::watch(settings, tls, node.setup()).context("cannot start the thread that checks the setup")?;
    let result = tokio::select! {
        result = node.stopped() => match result.with_context(|| format!("node {id} stopped")) {
            Ok(()) => Err(exit::failure(format!("node {id} stopped unexpectedly"))),
            Err(error) => Err(error),
        },
        signal = signals.next() => {
            tracing::info!("received {signal}; a second signal exits immediately");
            Ok(())
        }
    };
    // Stop the node after a failure too, so that the process does not exit with its databases open.
    tokio::select! {
        () = node.stop() => {
            logging::report_suppressed();
            tracing::info!(event = "node_stopped", node = id.get(), "node {id} has stopped");
            result
        }
        signal = signals.next() => {
            Err(exit::failure(format!("received {signal} during shutdown; node {id} exits immediately")))
        }
    }
}

/// Starts the log of a server process, with the filter from the environment.
pub fn start_logging(format: Format) -> Result<()> {
    let filter = Filter::parse(&std::env::var(LOG_FILTER_VARIABLE).unwrap_or_default())
        .map_err(|reason| exit::usage_error(format!("invalid {LOG_FILTER_VARIABLE}: {reason}")))?;
    logging::init(filter, format).context("cannot start logging")
}

fn exit_after_disk_stall(reason: &str) -> ! {
    // The output is queued, so this does not block if stderr is a file on the stalled disk.
    output::stderr_line(format_args!("error: {reason}"));
    exit::exit_immediately(ExitStatus::Failure as u8)
}

fn startup_error(id: u64, error: NodeError) -> anyhow::Error {
    match error {
        NodeError::Options(error) => exit::usage_error(format!("node {id} failed to start: {error}")),
        error => anyhow::Error::new(error).context(format!("node {id} failed to start")),
    }
}
