//! `flotilla ctl join`: creates groups, with gids and nodes that the operator or the controller chooses.

use anyhow::Result;
use flotilla_client::{Admin, Client};
use flotilla_proto::ctrl_v1::{NewGroup, Weakness};
use flotilla_types::limits::GROUPS_MAX;

use super::{settle, spec};
use crate::{GlobalArgs, output};

/// Arguments of `flotilla ctl join`.
#[derive(clap::Args, Debug)]
#[command(override_usage = "flotilla ctl join [OPTIONS] <GID=NODE,NODE,...>...\n       \
    flotilla ctl join [OPTIONS] --count <N>\n       flotilla ctl join [OPTIONS] --nodes <NODE,NODE,...>")]
#[command(after_help = "All groups join in one config. The command returns when that config is committed \
    or, with --wait, when the shards have moved. To let the controller add groups as they are needed, run \
    `flotilla ctl settings auto-groups=1`.")]
pub struct JoinArgs {
    /// Id of a new group and the nodes for its replicas, such as 3=1,2,3
    #[arg(value_name = "GID=NODE,NODE,...", value_parser = spec::parse)]
    #[arg(required_unless_present_any = ["count", "nodes"], conflicts_with_all = ["count", "nodes"])]
    groups: Vec<NewGroup>,
    /// Instead, add this many groups with the lowest unused ids [default: 1 with --nodes]
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::try_from(GROUPS_MAX).unwrap_or(i64::MAX)))]
    count: Option<u32>,
    /// Nodes for the replicas of each of those groups [default: the nodes with the fewest replicas, in
    /// different zones]
    #[arg(long, value_name = "NODE,NODE,...", value_delimiter = ',')]
    nodes: Vec<u64>,
    #[command(flatten)]
    wait: settle::WaitArgs,
}

/// Runs `flotilla ctl join`.
pub async fn run(global: &GlobalArgs, client: &Client, args: JoinArgs) -> Result<()> {
    let JoinArgs { groups, count, nodes, wait } = args;
    let admin = client.admin();
    let count = count.unwrap_or(1);
    if !groups.is_empty() {
        let config = admin.join(groups).await?.config;
        warn_of_weak_groups(&admin, config).await;
        return settle::report_committed(global, config, &[], &wait).await;
    }
    let groups = if nodes.is_empty() {
        admin.plan_join(count).await?
    } else {
        let registry = admin.registry().await?;
        registry
            .unused_gids()
            .take(count as usize)
            .map(|gid| NewGroup { gid, nodes: nodes.clone() })
            .collect()
    };
    let config = admin.join(groups.clone()).await?.config;
    warn_of_weak_groups(&admin, config).await;
    settle::report_joined(global, config, &groups, &wait).await
}

/// Warns of the groups that joined in `config` with fewer replicas than the setting, or too few zones.
async fn warn_of_weak_groups(admin: &Admin, config: u64) {
    // The join is committed, so a failed query must not fail the command.
    let Ok(registry) = Box::pin(admin.registry()).await else { return };
    for group in registry.groups.iter().filter(|group| group.incarnation == config) {
        let weakness = match registry.weakness(group) {
            Some(Weakness::UnderReplicated(count)) => {
                format!("has only {count} of {} replicas", registry.replicas_setting())
            }
            Some(Weakness::DependsOnZone(zone)) => {
                format!("depends on zone {zone:?}, so the scheduler moves a replica if it can")
            }
            _ => continue,
        };
        output::stderr_line(format_args!("warning: group {} {weakness}; see `flotilla status`", group.gid));
    }
}
