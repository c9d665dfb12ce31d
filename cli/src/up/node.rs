//! Spawns and tracks the node processes of a local cluster.

use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::{Context, Result};

use super::accounts::Accounts;
use crate::cluster_dir::{ClusterDir, create_private_dir};
use crate::output;
use crate::ports::{self, Ports};
use crate::process::{self, NodeProcess};

/// A node of a local cluster and its process.
#[derive(Debug)]
pub struct LocalNode {
    /// The node id.
    pub node: u32,
    /// The listen addresses.
    pub ports: Ports,
    /// The etcd address, if the process serves it.
    pub etcd: Option<SocketAddr>,
    process: NodeProcess,
    /// The handle for reaping the process, if this `up` spawned it.
    child: Option<Child>,
    /// The size of the node's log when this `up` spawned the process, or 0 if it did not.
    pub log_start: u64,
}

impl LocalNode {
    /// Returns whether this `up` spawned the node.
    pub fn is_new(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the node id and the process.
    pub fn process(&self) -> (u32, NodeProcess) {
        (self.node, self.process.clone())
    }

    /// Describes how the process exited, or returns `None` if it is still running.
    pub fn exit_description(&mut self) -> Option<String> {
        match self.child.as_mut().map(Child::try_wait) {
            Some(Ok(Some(status))) => Some(describe_exit(status)),
            Some(Ok(None)) => None,
            _ => (!self.process.is_alive()).then(|| "exited".to_owned()),
        }
    }

    /// Tracks `process`, which another command started for this node.
    pub fn adopt(&mut self, process: NodeProcess) {
        self.log_start = 0;
        self.process = process;
        self.child = None;
    }
}

fn describe_exit(status: ExitStatus) -> String {
    match (status.signal(), status.code()) {
        (Some(signal), _) => format!("was killed by signal {signal}"),
        (None, Some(code)) => format!("exited with code {code}"),
        (None, None) => "exited".to_owned(),
    }
}

/// Starts every node that is not running. Checks all their ports before it starts the first.
pub async fn start_all(dir: &ClusterDir, program: &Path, accounts: Accounts) -> Result<Vec<LocalNode>> {
    let base = dir.record.base_port;
    let running: Vec<_> =
        dir.nodes().map(|node| (node, process::find_running(&dir.node_dir(node)))).collect();
    for (node, _) in running.iter().filter(|(_, process)| process.is_none()) {
        ports::check_free(base, *node).await?;
    }
    let mut nodes = Vec::new();
    for (node, process) in running {
        let ports = ports::for_node(base, node);
        nodes.push(if let Some(process) = process {
            let etcd = Some(ports.etcd).filter(|address| process.has_flag("--etcd", &address.to_string()));
            LocalNode { node, ports, etcd, process, child: None, log_start: 0 }
        } else {
            let etcd = ports::free_etcd_address(base, node).await;
            if etcd.is_none() {
                output::stderr_line(format_args!(
                    "warning: node {node} does not serve the etcd API, because its port {} is not free; free \
                     it and restart the node",
                    ports.etcd.port()
                ));
            }
            start(dir, program, node, etcd, accounts)?
        });
    }
    Ok(nodes)
}

/// Spawns the process of `node`, and writes its pid file.
pub fn start(
    dir: &ClusterDir,
    program: &Path,
    node: u32,
    etcd: Option<SocketAddr>,
    accounts: Accounts,
) -> Result<LocalNode> {
    let node_dir = dir.node_dir(node);
    let ports = ports::for_node(dir.record.base_port, node);
    create_private_dir(&node_dir)?;
    let data = process::data_dir(&node_dir);
    if !dir.record.secure {
        crate::node::record_as_open(&data)?;
    }
    let log_start = fs::metadata(log_file(&node_dir)).map_or(0, |log| log.len());
    let child = command(dir, program, node, &ports, &data, accounts)?
        .args(etcd.iter().flat_map(|address| ["--etcd".to_owned(), address.to_string()]))
        .spawn()
        .with_context(|| format!("cannot start node {node}"))?;
    let process = NodeProcess::new(child.id(), data);
    process::write_pid_file(&node_dir, child.id())?;
    Ok(LocalNode { node, ports, etcd, process, child: Some(child), log_start })
}

fn command(
    dir: &ClusterDir,
    program: &Path,
    node: u32,
    ports: &Ports,
    data: &Path,
    accounts: Accounts,
) -> Result<Command> {
    let record = &dir.record;
    let log = log_file(&dir.node_dir(node));
    let open = || {
        let file = OpenOptions::new().create(true).append(true).open(&log);
        file.with_context(|| format!("cannot open {}", log.display()))
    };
    let controller = |node| format!("{node}={}", ports::for_node(record.base_port, node).peer);
    let controllers: Vec<_> = (1..=record.controllers()).map(controller).collect();
    let mut command = Command::new(program);
    command.arg("node").arg("--node").arg(node.to_string());
    command.arg("--cluster").arg(record.cluster.to_string()).arg("--dir").arg(data);
    command.arg("--listen").arg(ports.grpc.to_string()).arg("--http").arg(ports.http.to_string());
    command.arg("--redis").arg(ports.redis.to_string());
    command.arg("--peer-listen").arg(ports.peer.to_string());
    command.arg("--controllers").arg(controllers.join(","));
    command.env_remove("FLOTILLA_CERTS_DIR").env_remove("FLOTILLA_INSECURE");
    if record.secure {
        command.arg("--certs-dir").arg(dir.certs_dir());
    } else {
        command.args(accounts.node_flag());
    }
    if std::env::var_os(BACKUP_DIRS_VAR).is_none() {
        command.env(BACKUP_DIRS_VAR, default_backup_dirs());
    }
    crate::node::share_memory(&mut command, record.nodes);
    // A separate process group shields the node from Ctrl-C and from the terminal's SIGHUP.
    command.process_group(0);
    command.stdin(Stdio::null()).stdout(open()?).stderr(open()?);
    Ok(command)
}

const BACKUP_DIRS_VAR: &str = "FLOTILLA_BACKUP_DIRS";

/// Returns the directories in which a local cluster allows backups: the working, home and temporary
/// directory. Its nodes run as the user, and by default serve no other account but root.
fn default_backup_dirs() -> String {
    let home = std::env::var_os("HOME").map(PathBuf::from);
    let dirs = [std::env::current_dir().ok(), home, Some(std::env::temp_dir()), Some("/tmp".into())];
    let dirs = dirs.iter().flatten().filter(|dir| dir.is_absolute() && dir.parent().is_some());
    let dirs: std::collections::BTreeSet<&str> = dirs.filter_map(|dir| dir.to_str()).collect();
    dirs.into_iter().filter(|dir| !dir.contains(',')).collect::<Vec<_>>().join(",")
}

/// Returns the path of the log of the node in `node_dir`.
pub fn log_file(node_dir: &Path) -> PathBuf {
    node_dir.join("log")
}
