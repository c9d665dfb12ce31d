//! `flotilla init`: creates a cluster from running nodes with empty data directories.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_admin::FailedCall;
use flotilla_client::{Admin, Client, ClientOptions};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::bootstrap_v1::bootstrap_service_client::BootstrapServiceClient;
use flotilla_proto::bootstrap_v1::{InitRequest, InitResponse};
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_proto::ctrl_v1::settings::{
    BALANCE_REPLICAS_AFTER_MS_AT_INIT, GROUPS_PER_NODE_DELAY_SECONDS, GROUPS_PER_NODE_MAX, REPLICAS_AT_INIT,
};
use flotilla_proto::identity::with_identity;
use flotilla_types::ClusterId;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::limits::{REPLICAS_MAX, SHARDS_MAX};
use futures::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::probe::prober;
use crate::progress::Progress;
use crate::{GlobalArgs, duration, exit, output};

/// The number of shards of a new cluster, unless `--shards` is given.
pub const SHARDS_DEFAULT: u32 = 64;
/// The cluster setting `replicas` of a new cluster, unless `--replicas` is given.
pub const REPLICAS_DEFAULT: u32 = REPLICAS_AT_INIT;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of one `Init` call, during which the node calls every controller node twice.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `flotilla init`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Start the nodes first. The controller is created on the nodes in their --controllers \
    list, which must all be running with an empty data directory. Run the command once in the life of a \
    cluster: it is refused if the cluster exists, and it is safe to repeat after an interruption. \
    Without arguments, the cluster serves when the command returns, and uses the nodes that you start later \
    by itself. No flag changes a cluster that has ever had a group; use `flotilla ctl settings`."
)]
pub struct InitArgs {
    /// Number of shards, from 1 to 16384; cannot be changed later
    #[arg(long, value_name = "N", default_value_t = SHARDS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(SHARDS_MAX)))]
    shards: u32,
    /// Refuse unless the nodes have this cluster id [default: any]
    #[arg(long, env = "FLOTILLA_CLUSTER", value_name = "ID")]
    cluster: Option<ClusterId>,
    /// Also create this group, such as 1=1,2,3, unless the cluster has ever had a group. May be repeated
    /// [default: none]
    #[arg(long, value_name = "GID=NODE,NODE,...", value_parser = crate::ctl::spec::parse)]
    join: Vec<NewGroup>,
    /// Without --join, let the controller create this many groups per node, now and as nodes are added; 0
    /// creates none [default: the fewest groups that use all nodes, and more as the load needs them]
    #[arg(long, value_name = "N", conflicts_with = "join")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(GROUPS_PER_NODE_MAX)))]
    groups_per_node: Option<u32>,
    /// Replicas that the scheduler gives each group and the controller once there are enough nodes, up to 9;
    /// 0 leaves their number to you
    #[arg(long, value_name = "N", default_value_t = REPLICAS_DEFAULT)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::try_from(REPLICAS_MAX).unwrap_or(i64::MAX)))]
    replicas: u32,
    /// Succeed if the cluster exists, for jobs that may run more than once
    #[arg(long)]
    if_needed: bool,
}

/// Runs `flotilla init`.
pub async fn run(global: &GlobalArgs, args: InitArgs) -> Result<()> {
    let (address, created) = create(global, &args).await?;
    let options = ClientOptions::new([address]).timeout(global.timeout).relay(global.relay);
    let options = ClientOptions { follow_cutover: false, ..options };
    let not_ready = "the cluster exists, but its controller is not ready yet; see `flotilla status`";
    let env = global.credentials.environment();
    let client = Client::connect_with(options, &env).await.context(not_ready)?;
    if let Some(created) = &created {
        wait_for_nodes(global, &client, &created.controllers).await.context(not_ready)?;
    }
    let joined = Box::pin(set_up(global, &client, args))
        .await
        .context("the cluster exists, but its groups are not ready; repeat the command with --if-needed")?;
    let registry = client.admin().registry().await.context(not_ready)?;
    let cluster = &registry.cluster;
    let shards = registry.shards;
    let replicas = registry.group(0).into_iter().flat_map(|group| &group.replicas);
    let controllers: Vec<u64> = replicas.map(|replica| replica.node).collect();
    if global.json {
        return output::json(&json!({
            "cluster": cluster, "shards": shards, "controllers": controllers,
            "created": created.is_some(), "joined": joined,
        }));
    }
    let list = |ids: &[u64]| ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    let nodes = list(&controllers);
    let gids = list(&joined);
    let outcome = match created {
        Some(_) => {
            format!("initialised cluster {cluster} with {shards} shards and the controller on nodes {nodes}")
        }
        None => format!("cluster {cluster} is already initialised, with {shards} shards"),
    };
    let groups = match joined.len() {
        0 if registry.groups.len() > 1 => "nothing was changed".to_owned(),
        0 => format!("next, create a group: flotilla ctl join 1={nodes} --wait"),
        1 => format!("created group {gids}"),
        _ => format!("created groups {gids}"),
    };
    output::line(format_args!("{outcome}\n{groups}"))
}

/// Applies the settings, creates the first groups and returns their ids, unless a group has ever joined. A
/// repeated command therefore finishes an interrupted one, but undoes nothing that an operator did since.
async fn set_up(global: &GlobalArgs, client: &Client, args: InitArgs) -> Result<Vec<u64>> {
    let admin = client.admin();
    if admin.query(None).await?.latest > 0 {
        return Ok(Vec::new());
    }
    if args.replicas > 0 && admin.registry().await?.settings.is_none_or(|it| it.replicas.is_none()) {
        admin.configure("replicas", &args.replicas.to_string()).await?;
    }
    if !args.join.is_empty() {
        return Box::pin(join_first_groups(global, client, args.join)).await;
    }
    if args.groups_per_node == Some(0) {
        return Ok(Vec::new());
    }
    enable_auto_join(&admin, args.groups_per_node).await?;
    Box::pin(wait_for_first_groups(global, &admin)).await
}

/// Creates `groups` and returns their ids.
async fn join_first_groups(global: &GlobalArgs, client: &Client, groups: Vec<NewGroup>) -> Result<Vec<u64>> {
    let nodes: Vec<u64> = groups.iter().flat_map(|group| group.nodes.clone()).collect();
    wait_for_nodes(global, client, &nodes).await?;
    let gids = groups.iter().map(|group| group.gid).collect();
    let config = client.admin().join(groups).await?.config;
    crate::ctl::wait_until_settled(global, config, &[], Some(global.timeout)).await?;
    Ok(gids)
}

/// Makes the cluster use new nodes by itself: it creates groups for them, and soon moves replicas to them.
/// Without `groups_per_node`, the number of groups follows the load, from the cluster version that can do so.
pub(crate) async fn enable_auto_join(admin: &Admin, groups_per_node: Option<u32>) -> Result<()> {
    admin.configure("balance-replicas-after", &format!("{BALANCE_REPLICAS_AFTER_MS_AT_INIT}ms")).await?;
    let is_too_old = admin.query(None).await?.config.is_some_and(|config| config.cluster_version < THIRD);
    match groups_per_node.or(is_too_old.then_some(1)) {
        Some(count) => admin.configure("groups-per-node", &count.to_string()).await?,
        None => admin.configure("auto-groups", "1").await?,
    };
    Ok(())
}

/// Waits until the controller has created the first groups, and returns their ids.
async fn wait_for_first_groups(global: &GlobalArgs, admin: &Admin) -> Result<Vec<u64>> {
    let started = Instant::now();
    let timeout = global.timeout.saturating_add(Duration::from_secs(GROUPS_PER_NODE_DELAY_SECONDS));
    while admin.query(None).await?.latest == 0 {
        if started.elapsed() >= timeout {
            return Err(exit::unreachable(admin.scheduler_status().await?.auto_join));
        }
        sleep(RETRY_INTERVAL).await;
    }
    crate::ctl::wait_until_settled(global, 1, &[], Some(global.timeout)).await?;
    Ok(admin.registry().await?.groups.iter().map(|group| group.gid).filter(|gid| *gid != 0).collect())
}

/// Calls `Init` until it succeeds, is refused or `--timeout` has passed. Returns the address that served it,
/// and its response unless the cluster existed.
async fn create<'g>(global: &'g GlobalArgs, args: &InitArgs) -> Result<(&'g str, Option<InitResponse>)> {
    let progress = Progress::spinner();
    let started = Instant::now();
    let prober = prober(global);
    let endpoints = &global.endpoints.0;
    let env = global.environment();
    flotilla_client::discover(endpoints, args.cluster, global.timeout, &env).await?;
    loop {
        let statuses = join_all(endpoints.iter().map(|address| prober.status(address))).await;
        // A node of an existing cluster refuses. Prefer one, because the controller nodes may have been
        // wiped.
        let answering =
            endpoints.iter().zip(&statuses).filter_map(|(at, status)| Some((at, status.as_ref().ok()?)));
        let reason = match answering.min_by_key(|(_, status)| status.revision == 0) {
            Some((address, _)) => match request(global, address, args.cluster, args.shards).await {
                Ok(created) => return Ok((address, Some(created))),
                Err(status) if args.if_needed && status.code() == Code::AlreadyExists => {
                    return Ok((address, None));
                }
                Err(status) if is_final(&status) => return Err(exit::failure(status.message())),
                Err(status) => {
                    exit::stop_if_denied(&FailedCall::from(&status))?;
                    status.message().to_owned()
                }
            },
            None => {
                let errors =
                    endpoints.iter().zip(statuses).filter_map(|(at, status)| Some((at, status.err()?)));
                let errors: Vec<_> = errors.map(|(address, error)| format!("{address}: {error}")).collect();
                format!("no node is reachable ({})", errors.join("; "))
            }
        };
        if started.elapsed() >= global.timeout {
            let timeout = duration::format(global.timeout);
            return Err(exit::unreachable(format!(
                "cannot initialise the cluster within {timeout}: {reason}"
            )));
        }
        progress.set_status(reason);
        sleep(RETRY_INTERVAL).await;
    }
}

/// Calls `Init` once, on the node at `address`.
pub async fn request(
    global: &GlobalArgs,
    address: &str,
    cluster: Option<ClusterId>,
    shards: u32,
) -> Result<InitResponse, Status> {
    let service = global.environment().network.connect(address, ConnectionClass::Client);
    let service = service.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut node = BootstrapServiceClient::new(service);
    match timeout(ATTEMPT_TIMEOUT, node.init(with_identity(InitRequest { shards }, cluster))).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("{address} did not respond in time"))),
    }
}

/// Returns whether repeating an `Init` that failed with `status` would not help.
fn is_final(status: &Status) -> bool {
    if flotilla_env::tls::mentions_tls_failure(status.message()) {
        return true;
    }
    matches!(status.code(), Code::AlreadyExists | Code::FailedPrecondition | Code::InvalidArgument)
}

/// Waits until the controller has a leader and `nodes` have registered, so that groups can join on them.
async fn wait_for_nodes(global: &GlobalArgs, client: &Client, nodes: &[u64]) -> Result<()> {
    let started = Instant::now();
    loop {
        let registry = client.admin().registry().await?;
        let Some(missing) = nodes.iter().find(|node| registry.node(**node).is_none()) else {
            return Ok(());
        };
        if started.elapsed() >= global.timeout {
            return Err(exit::unreachable(format!("node {missing} has not registered")));
        }
        sleep(RETRY_INTERVAL).await;
    }
}
