//! `flotilla ctl`: asks the controller, and tells it what to change.

mod rebalance;
pub mod replicas;
mod settings;
mod settle;
pub mod show;
pub mod spec;

use anyhow::Result;
use clap::Subcommand;
use flotilla_client::{Client, ConfigQueryResult};
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_types::{GroupId, NodeId, ShardId};
use serde_json::json;

use crate::GlobalArgs;
use crate::{connect, exit, output};

pub use settle::WaitArgs;

/// What `ctl` takes.
#[derive(clap::Args, Debug)]
pub struct CtlArgs {
    /// What to ask or do.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// The commands of `ctl`.
#[derive(Subcommand, Debug)]
pub enum CtlCommand {
    /// Show a configuration: who owns each shard, and where each group's replicas are
    Query {
        /// Its number; without one, the latest
        num: Option<u64>,
    },
    /// Create groups and spread the shards anew: as few as possible move
    #[command(
        after_help = "All groups of one call join in one configuration. It returns when that is committed; --wait, when the \
shards have arrived."
    )]
    Join {
        /// A new group and the nodes of its replicas, as in 3=1,2,3
        #[arg(required = true, value_name = "GID=NODE,NODE,...", value_parser = spec::parse)]
        groups: Vec<NewGroup>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Let groups go: their shards move to the others
    Leave {
        /// The group
        #[arg(required = true, value_name = "GID")]
        gids: Vec<GroupId>,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Give one shard to one group, until a join, a leave or a rebalance (by hand or automatic) moves it
    Move {
        /// The shard, from 0
        shard: ShardId,
        /// Its new owner
        gid: GroupId,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Take the move of a shard back: its old owner serves on
    #[command(
        after_help = "If the old owner has already stopped serving the shard, the move ends first, and then the shard moves back. One \
that has arrived stays where it is: give it back with `ctl move`."
    )]
    CancelMove {
        /// The shard
        shard: ShardId,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Move shards so that groups are about equally loaded, by bytes and by operations
    #[command(
        after_help = "Shows the plan, then moves a few shards at a time and waits for them. A plan holds for the configuration that it \
was made for: if somebody else changes the configuration meanwhile, it stops and says so."
    )]
    Rebalance(rebalance::RebalanceArgs),
    /// Show the cluster's settings, or change some: NAME=VALUE, where the value `default` leaves it to each node
    Settings {
        /// Changes
        #[arg(value_name = "NAME=VALUE", value_parser = settings::parse)]
        changes: Vec<(String, String)>,
    },
    /// Give a group one more replica, on a node (group 0 is the controller)
    #[command(
        after_help = "The new replica gets a copy first and votes when it has caught up. The decision is replicated: it is carried \
out whoever fails meanwhile. To take it back while it is under way, remove the replica."
    )]
    AddReplica {
        /// The group
        gid: GroupId,
        /// The node
        node: NodeId,
        #[command(flatten)]
        wait: replicas::WaitArgs,
    },
    /// Take a group's replica on a node away
    #[command(after_help = "With --to NODE the replica moves there, in one change of the members.")]
    RemoveReplica {
        /// The group
        gid: GroupId,
        /// The node
        node: NodeId,
        /// The node that gets a replica instead
        #[arg(long, value_name = "NODE")]
        to: Option<NodeId>,
        #[command(flatten)]
        wait: replicas::WaitArgs,
    },
    /// Let the replica of a group on this node lead it; returns when it does
    #[command(
        after_help = "It stays there for ten minutes, or until the controller elects a leader again; then leaders may be spread evenly."
    )]
    TransferLeader {
        /// The group
        gid: GroupId,
        /// The node
        node: NodeId,
    },
    /// Empty a node: its leaderships go elsewhere at once, its replicas one after the other; then it is safe to stop for good
    #[command(
        after_help = "To restart a node, do not drain it: stop it with SIGTERM, which hands over its leaderships."
    )]
    Drain {
        /// The node
        node: NodeId,
        #[command(flatten)]
        wait: replicas::WaitArgs,
    },
    /// Let a drained node host replicas again
    Undrain {
        /// The node
        node: NodeId,
    },
    /// List the nodes that have registered, whether they are alive, and why replicas cannot go where they should
    Nodes,
    /// List the groups with their replicas
    Groups,
}

/// `flotilla ctl`.
pub async fn run(common: &GlobalArgs, command: CtlCommand) -> Result<()> {
    let client = connect::for_one_operation(common).await?;
    match command {
        CtlCommand::Query { num } => query(common, &client, num).await,
        CtlCommand::Join { groups, wait } => {
            let committed = client.admin().join(groups).await?;
            settle::report_committed(common, committed.config, &[], &wait).await
        }
        CtlCommand::Leave { gids, wait } => {
            let committed = client.admin().leave(gids.clone()).await?;
            let gids: Vec<u64> = gids.into_iter().map(GroupId::get).collect();
            settle::report_committed(common, committed.config, &gids, &wait).await
        }
        CtlCommand::Move { shard, gid, wait } => {
            let committed = client.admin().move_shard(shard, gid).await?;
            settle::report_committed(common, committed.config, &[], &wait).await
        }
        CtlCommand::CancelMove { shard, wait } => {
            let committed = client.admin().cancel_move(shard).await?;
            settle::report_committed(common, committed.config, &[], &wait).await
        }
        CtlCommand::Rebalance(args) => rebalance::run(common, &client, args).await,
        CtlCommand::Settings { changes } => settings::run(common, &client, changes).await,
        CtlCommand::AddReplica { gid, node, wait } => {
            replicas::change(common, &client, gid, node.get(), 0, &wait).await
        }
        CtlCommand::RemoveReplica { gid, node, to, wait } => {
            let to = to.map_or(0, NodeId::get);
            replicas::change(common, &client, gid, to, node.get(), &wait).await
        }
        CtlCommand::TransferLeader { gid, node } => replicas::transfer(common, &client, gid, node).await,
        CtlCommand::Drain { node, wait } => replicas::drain(common, &client, node, &wait).await,
        CtlCommand::Undrain { node } => replicas::undrain(common, &client, node).await,
        CtlCommand::Nodes => nodes(common, &client).await,
        CtlCommand::Groups => groups(common, &client).await,
    }
}

async fn query(common: &GlobalArgs, client: &Client, num: Option<u64>) -> Result<()> {
    let ConfigQueryResult { config, latest, oldest } = client.admin().query(num).await?;
    let config = config.ok_or_else(|| {
        let description = num.map_or_else(|| "the configuration".to_owned(), |num| format!("config {num}"));
        exit::failure(format!("{description} is not kept: kept are {oldest} to {latest}"))
    })?;
    let registry = client.admin().registry().await?;
    if common.json {
        output::json(&show::config_json(&config, &registry))
    } else {
        output::raw(&[show::config_text(&config, &registry).as_bytes()])
    }
}

async fn nodes(common: &GlobalArgs, client: &Client) -> Result<()> {
    let registry = client.admin().registry().await?;
    let scheduler = client.admin().scheduler_status().await?;
    if common.json {
        output::json(
            &json!({ "nodes": show::nodes_json(&registry, &scheduler), "obstacles": scheduler.blockers }),
        )
    } else {
        output::raw(&[show::nodes_text(&registry, &scheduler).as_bytes()])
    }
}

async fn groups(common: &GlobalArgs, client: &Client) -> Result<()> {
    let registry = client.admin().registry().await?;
    if common.json {
        output::json(&json!({ "groups": show::groups_json(&registry) }))
    } else {
        output::raw(&[show::groups_text(&registry).as_bytes()])
    }
}
