//! After a change is committed: says so, and waits until every group has carried it out if that was asked for.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use serde_json::json;

use crate::Common;
use crate::progress::Progress;
use crate::status::{Moving, judge, moving};
use crate::{duration, exit, output, probe};

/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Whether to wait.
#[derive(clap::Args, Clone, Debug)]
pub struct Wait {
    /// Return only when everything settled: shards have arrived, old owners have deleted, groups that left are gone
    #[arg(long)]
    wait: bool,
    /// Give up waiting after this (exit code 3); the change itself goes on
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "wait")]
    wait_timeout: Option<Duration>,
}

/// Reports configuration `config`, after waiting for it if asked to; `leaving` are the groups that must be gone then.
pub async fn finish(common: &Common, config: u64, leaving: &[u64], wait: &Wait) -> Result<()> {
    if wait.wait {
        until_settled(common, config, leaving, wait.wait_timeout).await?;
    }
    match (common.json, wait.wait) {
        (true, false) => output::json(&json!({ "config": config })),
        (true, true) => output::json(&json!({ "config": config, "settled": true })),
        (false, false) => output::line(format_args!("config {config} is committed")),
        (false, true) => output::line(format_args!("config {config} is committed and settled")),
    }
}

/// Waits until every group has carried out a configuration; says meanwhile what is going on.
pub async fn until_settled(
    common: &Common,
    config: u64,
    leaving: &[u64],
    limit: Option<Duration>,
) -> Result<()> {
    let progress = Progress::copying();
    let (started, mut copied) = (Instant::now(), Copied::default());
    loop {
        let waiting = match probe::view(&common.endpoints.0, common.timeout).await {
            Ok(view) => {
                let (done, total) = copied.see(&moving(&view));
                progress.reach(done, total);
                match waiting_for(&view, config, leaving) {
                    Some(what) => what,
                    None => return Ok(()),
                }
            }
            Err(error) => exit::words(&error),
        };
        progress.say(format!("config {config}: {waiting}"));
        if let Some(limit) = limit.filter(|limit| started.elapsed() >= *limit) {
            let limit = duration::shown(limit);
            return Err(exit::unreachable(format!(
                "config {config} is committed, but not settled after {limit}: {waiting}; it goes on by itself"
            )));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// How large the shards are that were seen on their way.
#[derive(Default)]
struct Copied(BTreeMap<u32, u64>);

impl Copied {
    /// How much has arrived, and how much it is. A shard that is no longer on its way counts as arrived.
    fn see(&mut self, moves: &[Moving]) -> (u64, u64) {
        for one in moves.iter().filter(|one| one.bytes_remaining > 0) {
            self.0.insert(one.shard, one.bytes_done.saturating_add(one.bytes_remaining));
        }
        let total: u64 = self.0.values().sum();
        (total.saturating_sub(moves.iter().map(|one| one.bytes_remaining).sum()), total)
    }
}

/// What is still to be done; none: everything settled.
fn waiting_for(view: &probe::View, config: u64, leaving: &[u64]) -> Option<String> {
    if view.config.as_ref().is_none_or(|seen| seen.num < config) {
        return Some("waiting for a controller that knows it".to_owned());
    }
    let left = |group: &&GroupRecord| leaving.contains(&group.gid) && group.incarnation <= config;
    let unsettled = |group: &&GroupRecord| {
        let gone = group.state() == GroupState::TornDown;
        group.gid != 0 && !gone && (group.settled < config || left(group))
    };
    let waiting: Vec<_> =
        view.directory.groups.iter().filter(unsettled).map(|group| group.gid.to_string()).collect();
    if waiting.is_empty() {
        return None;
    }
    let mut text = format!("waiting for group {}", waiting.join(", "));
    let moves = moving(view);
    if !moves.is_empty() {
        let steps: std::collections::BTreeSet<&str> = moves.iter().map(|one| one.step.as_str()).collect();
        let steps: Vec<&str> = steps.into_iter().collect();
        text += &format!("; {} shards moving ({})", moves.len(), steps.join("; "));
    }
    if let Some(trouble) = judge(view).problems.first() {
        text += &format!(" ({trouble})");
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::ShardConfig;

    #[test]
    fn shards_that_have_arrived_stay_in_the_bar() {
        let shard = |shard, bytes_done, bytes_remaining| Moving {
            shard,
            bytes_done,
            bytes_remaining,
            ..Moving::default()
        };
        let mut copied = Copied::default();
        assert_eq!(copied.see(&[shard(1, 60, 40), shard(2, 0, 50)]), (60, 150));
        assert_eq!(copied.see(&[shard(1, 0, 0), shard(2, 10, 40)]), (110, 150), "its old owner deletes");
        assert_eq!(copied.see(&[]), (150, 150));
    }

    #[test]
    fn settled_means_every_group_and_the_gone_are_gone() {
        let group = |gid, settled, state: GroupState| GroupRecord {
            gid,
            settled,
            state: state.into(),
            ..GroupRecord::default()
        };
        let mut view =
            probe::View { config: Some(ShardConfig { num: 5, shards: vec![] }), ..Default::default() };
        view.directory.groups = vec![group(1, 5, GroupState::Live), group(2, 5, GroupState::Leaving)];
        assert_eq!(waiting_for(&view, 5, &[]), None);
        assert!(waiting_for(&view, 5, &[2]).is_some_and(|text| text.starts_with("waiting for group 2")));
        assert!(waiting_for(&view, 6, &[]).is_some());
        view.directory.groups[1].state = GroupState::TornDown.into();
        assert_eq!(waiting_for(&view, 5, &[2]), None);
        view.directory.groups[0].settled = 4;
        assert!(waiting_for(&view, 5, &[2]).is_some());
    }
}
