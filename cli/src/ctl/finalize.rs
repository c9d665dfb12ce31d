//! `flotilla ctl finalize`: ends a rolling upgrade by raising the cluster version.

use anyhow::Result;
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::GroupState;
use serde_json::json;

use super::settle;
use crate::{GlobalArgs, exit, output};

pub const AFTER_HELP: &str = "Run it once every node has the new release. It turns on that release's \
    features, and no node can return to the previous release afterwards. It waits up to --timeout for shard \
    moves and backups to finish, and again for every group to switch. It is safe to repeat, and is \
    refused while a node or a replica is down.";

/// Runs `flotilla ctl finalize`. The nodes determine the version, because this binary may be another release.
pub async fn run(global: &GlobalArgs, client: &Client) -> Result<()> {
    let admin = client.admin();
    let config = admin.query(None).await?.config;
    let config = config.ok_or_else(|| exit::failure("the cluster is not initialised; run flotilla init"))?;
    let registry = admin.registry().await?;
    // If only some nodes are upgraded, the controller's refusal names the others.
    let highest = registry.nodes.iter().map(|node| node.cluster_version_max).max();
    let version = highest.unwrap_or(0).max(config.cluster_version);
    let is_due = version > config.cluster_version;
    // There is more than one step only if the cluster has skipped a release.
    for next in config.cluster_version + 1..=version {
        let committed = admin.finalize(next).await?;
        settle::wait_until_settled(global, committed.config, &[], Some(global.timeout)).await?;
    }
    if !is_due {
        // An earlier run may have timed out before every group had switched.
        let groups = registry.groups.iter().filter(|it| it.gid != 0 && it.state() != GroupState::TornDown);
        let slowest = admin.query(groups.map(|group| group.settled).min()).await?.config;
        if let Some(old) = slowest.filter(|config| config.cluster_version < version) {
            settle::wait_until_settled(global, old.num + 1, &[], Some(global.timeout)).await?;
        }
    }
    match (global.json, is_due) {
        (true, _) => output::json(&json!({ "cluster_version": version, "changed": is_due })),
        (false, true) => output::line(format_args!("the cluster version is now {version}")),
        (false, false) => output::line(format_args!(
            "the cluster version is already {version}, the highest that the nodes support"
        )),
    }
}
