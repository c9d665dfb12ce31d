//! Helpers that wait until a cluster reaches a given state.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{GroupState, Registry, ShardConfig};
use flotilla_proto::kv_v1::ShardPhase;
use serde_json::Value;

use super::binary::CommandOutput;
use super::eventually::{POLL_INTERVAL, eventually_with_interval};
use super::{Cluster, ClusterView, eventually};

/// The deadline of every wait. It allows for a heavily loaded host; passing tests wait far less.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Polls the status of all nodes until `check` returns `Ok`. On timeout, fails the test with the last
    /// error and the last view.
    pub async fn wait_view<T>(
        &self,
        description: &str,
        check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        self.poll_view(POLL_INTERVAL, description, check).await
    }

    /// Like [`Self::wait_view`], but does not sleep between polls. Use it for states that last only a few
    /// commits.
    pub async fn spin_wait_view<T>(
        &self,
        description: &str,
        check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        self.poll_view(Duration::ZERO, description, check).await
    }

    async fn poll_view<T>(
        &self,
        interval: Duration,
        description: &str,
        mut check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        eventually_with_interval(interval, description, WAIT_TIMEOUT, async || {
            let view = self.view().await;
            check(&view).map_err(|reason| format!("{reason}\n{}", view.describe()))
        })
        .await
    }

    /// Waits until the controller has a leader and has registered every node.
    pub(super) async fn wait_bootstrapped(&self) {
        let client = self.client().await;
        let expected = self.nodes();
        eventually("the cluster is bootstrapped", WAIT_TIMEOUT, async || {
            let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
            let registered: Vec<u64> = registry.nodes.iter().map(|record| record.node).collect();
            if registered == expected {
                Ok(())
            } else {
                Err(format!("only nodes {registered:?} of {expected:?} are registered"))
            }
        })
        .await;
    }

    /// Waits until a group has a leader and returns the leader's node. A newly elected leader may not be able
    /// to serve reads yet.
    pub async fn wait_leader(&self, gid: u64) -> u64 {
        let description = format!("group {gid} has a leader");
        self.wait_view(&description, |view| {
            let leader = view.leader(gid).ok_or("no leader")?;
            Ok(leader.node)
        })
        .await
    }

    /// Waits until a group has a leader on a node other than `node`, and returns that leader's node.
    pub async fn wait_leader_other_than(&self, gid: u64, node: u64) -> u64 {
        let description = format!("group {gid} has a leader other than node {node}");
        self.wait_view(&description, |view| {
            let leader = view.leader(gid).filter(|leader| leader.node != node);
            leader.map(|leader| leader.node).ok_or("no other leader".to_owned())
        })
        .await
    }

    /// Waits until every `Live` group has settled the latest config (finished all its shard moves up to it)
    /// and serves exactly its shards. Returns that config.
    pub async fn wait_settled(&self, client: &Client) -> ShardConfig {
        let mut reached = None;
        eventually("every group has settled the latest config", WAIT_TIMEOUT, async || {
            let admin = client.admin();
            let config = admin.query(None).await.map_err(|error| error.to_string())?;
            let config = config.config.ok_or("the controller returned no config")?;
            let registry = admin.registry().await.map_err(|error| error.to_string())?;
            let view = self.view().await;
            check_settled(&view, &config, &registry)
                .map_err(|reason| format!("{reason}\n{}", view.describe()))?;
            reached = Some(config);
            Ok(())
        })
        .await;
        reached.expect("set when the check succeeds")
    }

    /// Waits until a group that left has been torn down everywhere.
    pub async fn wait_torn_down(&self, client: &Client, gid: u64) {
        eventually(&format!("group {gid} is torn down"), WAIT_TIMEOUT, async || {
            let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
            let state = registry.group(gid).map(|group| group.state());
            let view = self.view().await;
            let remaining: Vec<u64> = view.replicas(gid).map(|entry| entry.node).collect();
            let gone = state.is_none_or(|state| state == GroupState::TornDown) && remaining.is_empty();
            let view_text = view.describe();
            gone.then_some(())
                .ok_or(format!("the state is {state:?}, with replicas on {remaining:?}\n{view_text}"))
        })
        .await;
    }

    /// Waits until a shard is in the `expected` phase at a group's leader.
    pub async fn wait_phase(&self, gid: u64, shard: u32, expected: ShardPhase) {
        self.wait_view(&format!("shard {shard} is {expected:?} at group {gid}"), |view| {
            let phase = view.phase(gid, shard);
            if phase == expected { Ok(()) } else { Err(format!("the phase is {phase:?}")) }
        })
        .await;
    }

    /// Repeats `flotilla` with these arguments until it exits with 0.
    pub async fn wait_for_success(&self, arguments: &[&str]) -> CommandOutput {
        self.wait_for_output(arguments, "succeeds", |output| output.exit_code == 0).await
    }

    /// Repeats `flotilla` with these arguments until its standard output contains `text`.
    pub async fn wait_for_stdout(&self, arguments: &[&str], text: &str) {
        self.wait_for_output(arguments, &format!("prints {text:?}"), |output| output.stdout.contains(text))
            .await;
    }

    /// Waits until `flotilla status` exits with `code` and prints `text`.
    pub async fn wait_for_status(&self, code: i32, text: &str) {
        let is_met = |output: &CommandOutput| output.exit_code == code && output.stdout.contains(text);
        self.wait_for_output(&["status"], &format!("exits with {code} and prints {text:?}"), is_met).await;
    }

    async fn wait_for_output(
        &self,
        arguments: &[&str],
        description: &str,
        is_met: impl Fn(&CommandOutput) -> bool,
    ) -> CommandOutput {
        eventually(&format!("flotilla {arguments:?} {description}"), WAIT_TIMEOUT, async || {
            let output = self.flotilla(arguments).await;
            if is_met(&output) { Ok(output) } else { Err(format!("{output:?}")) }
        })
        .await
    }

    /// Repeats an [HTTP request](Self::http) until the response has this status and contains `text`.
    pub async fn wait_for_page(&self, node: u64, request_line: &str, status: u16, text: &str) {
        let description = format!("{request_line} on node {node} says {status} {text}");
        eventually(&description, WAIT_TIMEOUT, async || {
            let page = self.http(node, request_line, "").await;
            (page.0 == status && page.1.contains(text)).then_some(()).ok_or(format!("{page:?}"))
        })
        .await;
    }
}

/// Waits until one line of `log` contains all `parts`.
pub async fn wait_for_line(log: impl Fn() -> String, parts: &[&str]) {
    eventually(&format!("a line has {parts:?}"), WAIT_TIMEOUT, async || {
        let log = log();
        let is_logged = log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
        is_logged.then_some(()).ok_or(log)
    })
    .await;
}

/// Checks that every `Live` group has settled `config` and serves exactly its shards.
///
/// # Errors
/// Describes the first group that has no leader, lags behind, or serves other shards.
pub fn check_settled(view: &ClusterView, config: &ShardConfig, registry: &Registry) -> Result<(), String> {
    let live = registry.groups.iter().filter(|group| group.gid > 0 && group.state() == GroupState::Live);
    for group in live {
        let gid = group.gid;
        let status = view.group(gid).ok_or(format!("group {gid} has no leader"))?;
        if status.settled < config.num {
            return Err(format!("group {gid} has settled config {}, not {}", status.settled, config.num));
        }
        let serving = status.shards.iter().filter(|shard| shard.phase() == ShardPhase::Serving);
        let mut serving: Vec<u32> = serving.map(|shard| shard.shard).collect();
        serving.sort_unstable();
        let expected = super::shards_of(config, gid);
        if serving != expected {
            return Err(format!("group {gid} serves {serving:?} instead of {expected:?}"));
        }
    }
    Ok(())
}

/// Waits until `flotilla status` reports a problem of this kind with `text` in its message, and returns it.
pub async fn wait_for_problem(cluster: &Cluster, kind: &str, text: &str) -> Value {
    eventually(&format!("status reports {kind} with {text:?}"), WAIT_TIMEOUT, async || {
        let output = cluster.flotilla(&["--json", "status"]).await;
        let status: Value = serde_json::from_str(&output.stdout).map_err(|_| format!("{output:?}"))?;
        assert_eq!(output.exit_code == 0, status["healthy"] == true, "{status}");
        let matches = |it: &&Value| it["kind"] == kind && it["message"].to_string().contains(text);
        let problems = &status["problems"];
        problems.as_array().expect("a list").iter().find(matches).cloned().ok_or(problems.to_string())
    })
    .await
}

/// Waits until `flotilla status` exits with 0, and returns its output.
pub async fn wait_until_healthy(cluster: &Cluster) -> String {
    cluster.wait_for_success(&["status"]).await.stdout
}
