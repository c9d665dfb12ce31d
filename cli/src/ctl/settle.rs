//! Reports a committed config and, with `--wait`, waits until every group has settled it (finished all its
//! shard moves up to it).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_admin::health::{ActiveMove, assess};
use flotilla_proto::ctrl_v1::{GroupRecord, NewGroup};
use flotilla_proto::format;
use serde_json::{Value, json};

use crate::GlobalArgs;
use crate::progress::{DIAGNOSIS_DELAY, Progress};
use crate::{duration, exit, output, probe};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags for waiting until a config is settled.
#[derive(clap::Args, Clone, Debug)]
pub struct WaitArgs {
    /// Wait until all shards have moved, the source groups have deleted them, and removed groups are torn
    /// down
    #[arg(long)]
    wait: bool,
    /// Exit with 3 after waiting this long; the shard moves continue [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "wait")]
    wait_timeout: Option<Duration>,
}

/// Reports that `config` is committed. With `--wait`, first calls [`wait_until_settled`].
pub async fn report_committed(
    global: &GlobalArgs,
    config: u64,
    leaving: &[u64],
    wait: &WaitArgs,
) -> Result<()> {
    report_with(global, config, leaving, wait, json!({})).await
}

/// Like [`report_committed`], and adds the fields of the object `details` to the JSON output.
pub async fn report_with(
    global: &GlobalArgs,
    config: u64,
    leaving: &[u64],
    wait: &WaitArgs,
    mut details: Value,
) -> Result<()> {
    details["config"] = config.into();
    if wait.wait {
        wait_until_settled(global, config, leaving, wait.wait_timeout).await?;
        details["settled"] = true.into();
    }
    match (global.json, wait.wait) {
        (true, _) => output::json(&details),
        (false, false) => output::line(format_args!("config {config} is committed")),
        (false, true) => output::line(format_args!("config {config} is committed and settled")),
    }
}

/// Like [`report_committed`] for a Join, and also reports the `groups`, whose gids the user does not know.
pub async fn report_joined(
    global: &GlobalArgs,
    config: u64,
    groups: &[NewGroup],
    wait: &WaitArgs,
) -> Result<()> {
    if !global.json {
        for NewGroup { gid, nodes } in groups {
            let nodes = format::nodes(nodes.iter().copied());
            output::line(format_args!("created group {gid} on {nodes}"))?;
        }
    }
    let groups: BTreeMap<u64, &[u64]> = groups.iter().map(|group| (group.gid, &group.nodes[..])).collect();
    report_with(global, config, &[], wait, json!({ "groups": groups })).await
}

/// Waits, showing progress, until every group has settled `config` and the groups in `leaving` are torn down.
pub async fn wait_until_settled(
    global: &GlobalArgs,
    config: u64,
    leaving: &[u64],
    timeout: Option<Duration>,
) -> Result<()> {
    let progress = Progress::bytes(Some(0));
    let started = Instant::now();
    let mut copied = CopyProgress::default();
    let mut poller = probe::Poller::new(global, POLL_INTERVAL);
    loop {
        let mut problem = String::new();
        let waiting = match poller.next_view().await {
            Ok(view) => {
                let health = assess(&view);
                problem.extend(health.worst_problem().map(|worst| format!(" ({})", worst.message)));
                let (done, total) = copied.update(&health.moves);
                progress.set_position(done, total);
                match pending_work(&view, config, leaving) {
                    Some(description) => description,
                    None => return Ok(()),
                }
            }
            Err(error) => exit::format_chain(&error),
        };
        let shown = if started.elapsed() >= DIAGNOSIS_DELAY { problem.as_str() } else { "" };
        progress.set_status(format!("config {config}: {waiting}{shown}"));
        if let Some(timeout) = timeout.filter(|timeout| started.elapsed() >= *timeout) {
            let timeout = duration::format(timeout);
            return Err(exit::unreachable(format!(
                "config {config} is committed, but not settled after {timeout}: {waiting}{problem}; the \
                 moves continue in the background"
            )));
        }
    }
}

/// The size in bytes of each shard that has been seen moving.
#[derive(Default)]
struct CopyProgress(BTreeMap<u32, u64>);

impl CopyProgress {
    /// Returns the copied and the total bytes. A shard that is no longer in `moves` counts as fully copied.
    fn update(&mut self, moves: &[ActiveMove]) -> (u64, u64) {
        for shard_move in moves.iter().filter(|shard_move| shard_move.bytes_remaining > 0) {
            self.0.insert(shard_move.shard, shard_move.bytes_done.saturating_add(shard_move.bytes_remaining));
        }
        let total: u64 = self.0.values().sum();
        (total.saturating_sub(moves.iter().map(|shard_move| shard_move.bytes_remaining).sum()), total)
    }
}

/// Describes the remaining work, or returns `None` if `config` is settled.
fn pending_work(view: &probe::ClusterView, config: u64, leaving: &[u64]) -> Option<String> {
    if view.config.as_ref().is_none_or(|current| current.num < config) {
        return Some("waiting for a controller replica that has applied it".to_owned());
    }
    let has_left = |group: &&GroupRecord| leaving.contains(&group.gid) && group.incarnation <= config;
    let unsettled = |group: &&GroupRecord| group.gid != 0 && (group.settled < config || has_left(group));
    let waiting: Vec<u64> = view.active_groups().filter(unsettled).map(|group| group.gid).collect();
    if waiting.is_empty() {
        return None;
    }
    let mut text = format!("waiting for {}", format::groups(waiting));
    let health = assess(view);
    let moves = &health.moves;
    if !moves.is_empty() {
        let steps: BTreeSet<&str> = moves.iter().map(|shard_move| shard_move.step.as_str()).collect();
        let steps: Vec<&str> = steps.into_iter().collect();
        let shards = format::agree(moves, "shard", "shards");
        text += &format!("; {} {shards} moving ({})", moves.len(), steps.join("; "));
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::{GroupState, ShardConfig};

    #[test]
    fn completed_moves_still_count_toward_progress() {
        let shard = |shard, bytes_done, bytes_remaining| ActiveMove {
            shard,
            bytes_done,
            bytes_remaining,
            ..ActiveMove::default()
        };
        let mut copied = CopyProgress::default();
        assert_eq!(copied.update(&[shard(1, 60, 40), shard(2, 0, 50)]), (60, 150));
        assert_eq!(
            copied.update(&[shard(1, 0, 0), shard(2, 10, 40)]),
            (110, 150),
            "shard 1 is being deleted at its source"
        );
        assert_eq!(copied.update(&[]), (150, 150));
    }

    #[test]
    fn settled_requires_all_groups_and_teardown_of_leaving_groups() {
        let group = |gid, settled, state: GroupState| GroupRecord {
            gid,
            settled,
            state: state.into(),
            ..GroupRecord::default()
        };
        let mut view = probe::ClusterView {
            config: Some(ShardConfig { num: 5, shards: vec![], cluster_version: 1 }),
            ..Default::default()
        };
        view.registry.groups = vec![group(1, 5, GroupState::Live), group(2, 5, GroupState::Leaving)];
        assert_eq!(pending_work(&view, 5, &[]), None);
        assert!(pending_work(&view, 5, &[2]).is_some_and(|text| text.starts_with("waiting for group 2")));
        assert!(pending_work(&view, 6, &[]).is_some());
        view.registry.groups[1].state = GroupState::TornDown.into();
        assert_eq!(pending_work(&view, 5, &[2]), None);
        view.registry.groups[0].settled = 4;
        assert!(pending_work(&view, 5, &[2]).is_some());
    }
}
