//! `flotilla ctl`: queries and changes the controller's state.

mod compact;
mod finalize;
mod join;
mod log_level;
mod rebalance;
pub mod replicas;
mod reset_clock;
mod settings;
mod settle;
pub mod show;
pub mod spec;

use anyhow::Result;
use clap::Subcommand;
use flotilla_client::{Admin, Client, ConfigQueryResult};
use flotilla_types::{GroupId, NodeId, ShardId};
use serde_json::json;

use crate::GlobalArgs;
use crate::{connect, exit, output};

pub use settle::{WaitArgs, wait_until_settled};

/// Arguments of `flotilla ctl`.
#[derive(clap::Args, Debug)]
pub struct CtlArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// The flag of the commands that can lower fault tolerance.
#[derive(clap::Args, Debug)]
pub struct ForceArgs {
    /// Proceed even if a group then survives fewer failures of nodes or zones
    #[arg(long)]
    force: bool,
}

impl ForceArgs {
    fn admin(&self, client: &Client) -> Admin {
        if self.force { client.admin().forced() } else { client.admin() }
    }
}

/// The subcommands of `flotilla ctl`.
#[derive(Subcommand, Debug)]
pub enum CtlCommand {
    /// Show a config: the owner of each shard, the nodes of each group, and the pinned shards
    Query {
        /// Config number [default: the latest]
        num: Option<u64>,
    },
    /// Add groups and redistribute the shards, moving as few as possible
    Join(join::JoinArgs),
    /// Remove groups and move their shards to the remaining groups
    #[command(after_help = "The controller does not replace the groups, until you set the cluster setting \
            auto-groups or groups-per-node again. With auto-groups, it still adds those that the load \
            needs.")]
    Leave {
        /// Group id
        #[arg(required = true, value_name = "GID")]
        gids: Vec<GroupId>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move a shard to a group and pin it there
    #[command(after_help = "Joins, leaves and rebalancing do not move a pinned shard, until you release it \
        or its group leaves. To pin a shard where it is, name its current group.")]
    Move {
        /// Shard number, starting at 0
        shard: ShardId,
        /// Id of the target group
        #[arg(required_unless_present_any = ["cancel", "release"])]
        gid: Option<GroupId>,
        /// Cancel the shard's move in progress. If the source group has already stopped serving the shard,
        /// the move completes and the shard then moves back
        #[arg(long, conflicts_with = "gid")]
        cancel: bool,
        /// Release the pinned shard, so that the cluster may move it again
        #[arg(long, conflicts_with_all = ["gid", "cancel", "wait"])]
        release: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move shards to balance the size and request rate of the groups
    #[command(
        after_help = "Prints the plan, then moves the shards in batches and waits for each batch. The plan \
            is valid only for the config that it was computed from, so the command fails if the config is \
            changed concurrently. The cluster settings rebalance-tolerance-percent and moves-max set the \
            accepted imbalance and the size of a batch. If shards are moving or have just moved, the command \
            first waits for up to 30 seconds, or --timeout if that is longer."
    )]
    Rebalance(rebalance::RebalanceArgs),
    /// Show the effective cluster settings, or change them
    #[command(after_help = settings::AFTER_HELP)]
    Settings {
        /// Settings to change
        #[arg(value_name = "NAME=VALUE", value_parser = settings::parse)]
        changes: Vec<settings::SettingChange>,
        #[command(flatten)]
        force: ForceArgs,
    },
    /// Add a replica of a group on a node
    #[command(
        after_help = "The new replica joins as a learner and becomes a voter when it has caught up. The \
            controller replicates the request, so it completes even if nodes fail. To cancel it, remove the \
            new replica."
    )]
    AddReplica {
        /// Group id; 0 is the controller
        gid: GroupId,
        /// Node that gets the replica
        node: NodeId,
        #[command(flatten)]
        wait: replicas::WaitArgs,
        #[command(flatten)]
        force: ForceArgs,
    },
    /// Remove a group's replica from a node
    #[command(after_help = "With --to, the replica moves to another node in a single membership change. \
        Without it, the scheduler adds a replica again if the group has fewer than the setting `replicas`.")]
    RemoveReplica {
        /// Group id; 0 is the controller
        gid: GroupId,
        /// Node that hosts the replica
        node: NodeId,
        /// Replace the replica with one on this node
        #[arg(long, value_name = "NODE")]
        to: Option<NodeId>,
        #[command(flatten)]
        wait: replicas::WaitArgs,
        #[command(flatten)]
        force: ForceArgs,
    },
    /// Transfer the leadership of a group to a node, and wait until that node leads
    #[command(
        after_help = "Leader balancing leaves the group alone for ten minutes, or until the controller \
            elects a new leader."
    )]
    TransferLeader {
        /// Group id; 0 is the controller
        gid: GroupId,
        /// Node that becomes the leader
        node: NodeId,
    },
    /// Move all leaders and replicas off a node, so that it can be decommissioned
    #[command(
        after_help = "Leaders are transferred immediately, and replicas move one after another. There is no \
            need to drain a node for a restart: on SIGTERM it transfers its leaders before it exits."
    )]
    Drain {
        /// Node id
        node: NodeId,
        /// Allow a draining or drained node to host replicas again
        #[arg(long, conflicts_with_all = ["wait", "force"])]
        cancel: bool,
        #[command(flatten)]
        wait: replicas::WaitArgs,
        #[command(flatten)]
        force: ForceArgs,
    },
    /// Make the cluster's time follow the clocks again, after they were ahead and have been corrected
    #[command(after_help = reset_clock::AFTER_HELP)]
    ResetClock,
    /// Finish a rolling upgrade; it cannot be rolled back afterwards
    #[command(after_help = finalize::AFTER_HELP)]
    Finalize,
    /// Remove a dead or drained node from the cluster
    #[command(
        after_help = "The node must host no replicas; `flotilla ctl drain` moves them, also while it is \
            down. If the node is running or starts again, it exits and keeps its data. Its id may be used \
            again with an empty data directory, except on a secure cluster, which refuses its certificates."
    )]
    RemoveNode {
        /// Node id
        node: NodeId,
    },
    /// Give back the disk space of deleted and expired keys now, and print each node's size
    #[command(
        after_help = "Nodes do this by themselves once a group is quiet and an eighth of its data is dead. \
            The command rewrites all data, on one node after another, and --timeout does not limit it. The \
            cluster keeps serving."
    )]
    Compact {
        /// Group id; 0 is the controller [default: all groups]
        gid: Option<GroupId>,
        /// Compact only on this node [default: every node]
        #[arg(long, value_name = "NODE")]
        node: Option<NodeId>,
    },
    /// Show or change the log filter of the running nodes
    LogLevel(log_level::LogLevelArgs),
    /// List the registered nodes, their liveness, and anything that blocks replica placement
    Nodes,
}

/// Runs a subcommand of `flotilla ctl`.
pub async fn run(global: &GlobalArgs, command: CtlCommand) -> Result<()> {
    // Connecting a client needs the controller, and the log matters most when that is down.
    if let CtlCommand::LogLevel(args) = &command {
        return log_level::run(global, args).await;
    }
    let client = connect::for_one_admin_operation(global).await?;
    match command {
        CtlCommand::LogLevel(_) => unreachable!("it has run above"),
        CtlCommand::Query { num } => query(global, &client, num).await,
        CtlCommand::Join(args) => join::run(global, &client, args).await,
        CtlCommand::Leave { gids, wait } => {
            let committed = client.admin().leave(gids.clone()).await?;
            let gids: Vec<u64> = gids.into_iter().map(GroupId::get).collect();
            settle::report_committed(global, committed.config, &gids, &wait).await
        }
        CtlCommand::Move { shard, gid: Some(gid), wait, .. } => {
            move_shard(global, &client, shard, gid, &wait).await
        }
        CtlCommand::Move { shard, release: true, .. } => release_shard(global, &client, shard).await,
        CtlCommand::Move { shard, cancel, wait, .. } => {
            assert!(cancel, "clap requires GID, --cancel or --release");
            let committed = client.admin().cancel_move(shard).await?;
            settle::report_committed(global, committed.config, &[], &wait).await
        }
        CtlCommand::Rebalance(args) => rebalance::run(global, &client, args).await,
        CtlCommand::Settings { changes, force } => {
            settings::run(global, &force.admin(&client), changes).await
        }
        CtlCommand::AddReplica { gid, node, wait, force } => {
            replicas::change(global, &force.admin(&client), gid, node.get(), 0, &wait).await
        }
        CtlCommand::RemoveReplica { gid, node, to, wait, force } => {
            let to = to.map_or(0, NodeId::get);
            replicas::change(global, &force.admin(&client), gid, to, node.get(), &wait).await
        }
        CtlCommand::TransferLeader { gid, node } => replicas::transfer(global, &client, gid, node).await,
        CtlCommand::Drain { node, cancel: false, wait, force } => {
            replicas::drain(global, &force.admin(&client), node, &wait).await
        }
        CtlCommand::Drain { node, cancel: true, .. } => replicas::undrain(global, &client, node).await,
        CtlCommand::ResetClock => reset_clock::run(global, &client).await,
        CtlCommand::Finalize => finalize::run(global, &client).await,
        CtlCommand::RemoveNode { node } => replicas::remove_node(global, &client, node).await,
        CtlCommand::Compact { gid, node } => compact::run(global, gid, node).await,
        CtlCommand::Nodes => nodes(global, &client).await,
    }
}

async fn move_shard(
    global: &GlobalArgs,
    client: &Client,
    shard: ShardId,
    gid: GroupId,
    wait: &WaitArgs,
) -> Result<()> {
    let config = client.admin().move_shard(shard, gid).await?.config;
    if !global.json {
        output::line(format_args!(
            "shard {shard} is pinned to group {gid}; to release it: flotilla ctl move {shard} --release"
        ))?;
    }
    settle::report_with(global, config, &[], wait, json!({ "pinned": true })).await
}

async fn release_shard(global: &GlobalArgs, client: &Client, shard: ShardId) -> Result<()> {
    let config = client.admin().release_shard(shard).await?.config;
    if global.json {
        output::json(&json!({ "config": config, "pinned": false }))
    } else {
        output::line(format_args!("shard {shard} is released, so the cluster may move it"))
    }
}

async fn query(global: &GlobalArgs, client: &Client, num: Option<u64>) -> Result<()> {
    let ConfigQueryResult { config, latest, oldest, pinned_shards } = client.admin().query(num).await?;
    let config = config.ok_or_else(|| {
        let description = num.map_or_else(|| "the config".to_owned(), |num| format!("config {num}"));
        exit::failure(format!(
            "{description} is not available: the controller retains configs {oldest} to {latest}"
        ))
    })?;
    let registry = client.admin().registry().await?;
    if global.json {
        let mut report = show::config_json(&config, &registry);
        // The controller does not keep the pins of earlier configs.
        report["pinned"] = json!(num.is_none().then_some(pinned_shards));
        output::json(&report)
    } else {
        output::raw(&[show::config_text(&config, &registry, &pinned_shards).as_bytes()])
    }
}

async fn nodes(global: &GlobalArgs, client: &Client) -> Result<()> {
    let registry = client.admin().registry().await?;
    let scheduler = client.admin().scheduler_status().await?;
    if global.json {
        let nodes = show::nodes_json(&registry, &scheduler);
        let auto_join = show::auto_join(&scheduler);
        output::json(&json!({ "nodes": nodes, "blockers": scheduler.blockers, "auto_join": auto_join }))
    } else {
        output::raw(&[show::nodes_text(&registry, &scheduler).as_bytes()])
    }
}
