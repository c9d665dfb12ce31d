//! The foreground mode of `flotilla up`: reports nodes that exit or restart, and stops all nodes on Ctrl-C.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use flotilla_proto::format::agree;

use super::log_tail::tail;
use super::node::{LocalNode, log_file};
use crate::cluster_dir::ClusterDir;
use crate::stop::{self, ShutdownSignals};
use crate::{exit, output, process};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Watches the nodes until a signal arrives or all of them have exited.
pub async fn run(dir: &ClusterDir, mut nodes: Vec<LocalNode>, mut signals: ShutdownSignals) -> Result<()> {
    let mut dead = BTreeSet::new();
    loop {
        tokio::select! {
            _ = signals.next() => return stop_all(dir, signals).await,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        for local in &mut nodes {
            poll_node(dir, local, &mut dead);
        }
        if dead.len() == nodes.len() {
            return all_exited_result(dir);
        }
    }
}

fn poll_node(dir: &ClusterDir, local: &mut LocalNode, dead: &mut BTreeSet<u32>) {
    let node = local.node;
    let node_dir = dir.node_dir(node);
    let Some(exit_description) = local.exit_description() else { return };
    if let Some(process) = process::find_running(&node_dir) {
        output::stderr_line(format_args!("node {node} is running again (pid {})", process.pid()));
        local.adopt(process);
        dead.remove(&node);
    } else if !dead.contains(&node) && (process::has_no_pid_file(&node_dir) || !is_being_changed(dir)) {
        dead.insert(node);
        if process::has_no_pid_file(&node_dir) {
            output::stderr_line(format_args!("node {node} was stopped"));
        } else {
            let restart_command = format!("flotilla up --dir {} --detach", dir.path().display());
            let tail = tail(&log_file(&node_dir), local.log_start);
            output::stderr_line(format_args!(
                "node {node} {exit_description}; restart it with `{restart_command}`\n{tail}"
            ));
        }
    }
}

/// Returns whether another `up` or `down` is running. `down` removes the pid files only after all nodes have
/// exited, and until then, a stopped node looks like a failed one.
fn is_being_changed(dir: &ClusterDir) -> bool {
    matches!(ClusterDir::try_lock(dir.path()), Ok(None))
}

/// Returns the result of `up` after all nodes have exited: success only if all were stopped deliberately.
fn all_exited_result(dir: &ClusterDir) -> Result<()> {
    if dir.nodes().all(|node| process::has_no_pid_file(&dir.node_dir(node))) {
        output::stderr_line("the cluster was stopped");
        return Ok(());
    }
    Err(exit::failure("all nodes have exited"))
}

async fn stop_all(dir: &ClusterDir, mut signals: ShutdownSignals) -> Result<()> {
    let running: Vec<_> =
        dir.nodes().filter_map(|node| Some((node, process::find_running(&dir.node_dir(node))?))).collect();
    let noun = agree(&running, "node", "nodes");
    output::stderr_line(format_args!(
        "stopping {} {noun}; press Ctrl-C again to exit without waiting",
        running.len()
    ));
    tokio::select! {
        stopped = stop::stop(dir, &running) => stopped.map(drop)?,
        _ = signals.next() => return Err(exit::failure("interrupted before all nodes had stopped")),
    }
    output::stderr_line(format_args!("stopped; the data remains in {}", dir.path().display()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use flotilla_types::ClusterId;

    use super::*;
    use crate::cluster_dir::ClusterRecord;
    use crate::up::accounts::Accounts;

    #[test]
    fn node_is_not_judged_until_down_has_finished() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = ClusterDir::create(temporary.path(), ClusterRecord::new(ClusterId(1), 1, 1, 1, 1)).unwrap();
        let down = ClusterDir::lock(dir.path()).unwrap();
        let mut local = crate::up::node::start(&dir, "true".as_ref(), 1, None, Accounts::Owner).unwrap();
        while local.exit_description().is_none() {
            std::thread::sleep(Duration::from_millis(10));
        }
        let mut dead = BTreeSet::new();
        poll_node(&dir, &mut local, &mut dead);
        assert!(dead.is_empty());
        process::remove_pid_file(&dir.node_dir(1)).unwrap();
        drop(down);
        poll_node(&dir, &mut local, &mut dead);
        assert_eq!(dead.len(), 1);
        all_exited_result(&dir).unwrap();
    }
}
