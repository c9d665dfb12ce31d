//! Creates the cluster: the first leader of the controller commits its id, shard count and initial replicas.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Clock;
use flotilla_proto::ctrl_v1::QueryRequest;
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{Bootstrap, Kind};
use flotilla_shardctrler::api::{Code, Command, Replica};
use flotilla_types::DiskId;
use tokio::time::timeout;
use tracing::{error, info};

use crate::controller::client::ControllerClient;
use crate::error::NodeError;
use crate::options::NodeOptions;

/// How often to look again while another replica leads.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Refuses to create a cluster that knows this node under another disk already: the directory was wiped, and the node
/// would vote again under a name whose promises are lost. Nobody answering is the normal case of a new cluster.
pub async fn check_not_wiped(
    options: &NodeOptions,
    disk: DiskId,
    controller: &ControllerClient,
) -> Result<(), NodeError> {
    let own_disk = disk.get();
    let others = options.controllers.iter().filter(|(node, _)| *node != options.node);
    for (_, address) in others {
        let request = QueryRequest { num: None, registry: true, stale: true };
        let Ok(response) = controller.query_at(address, request).await else { continue };
        let Some(registry) = response.registry.filter(|registry| registry.revision > 0) else { continue };
        // Born already: then this disk must be the one that the first member of this node is, or will be, bound to.
        let id = options.node.get();
        let is_initial_replica = |replica: &Replica| {
            (replica.node, replica.member) == (id, id) && [0, own_disk].contains(&replica.disk)
        };
        let is_initial_member =
            registry.group(0).is_some_and(|group| group.replicas.iter().any(is_initial_replica));
        let has_other_disk = registry.node(id).is_some_and(|record| record.disk != own_disk);
        if !is_initial_member || has_other_disk {
            return Err(NodeError::AlreadyBootstrapped {
                cluster: options.cluster.to_string(),
                address: address.clone(),
                node: options.node.get(),
            });
        }
    }
    Ok(())
}

/// Proposes the bootstrap command whenever this replica leads, until it is applied. It is idempotent.
pub async fn create_cluster(group: Group<ShardCtrler>, options: NodeOptions, clock: Arc<dyn Clock>) {
    let mut progress = group.watch();
    while !group.machine().is_bootstrapped() {
        if group.is_leader() {
            match group.propose(bootstrap_command(&options, clock.now_ms())).await {
                Ok(response) if response.code() == Code::Ok => {
                    info!(cluster = %options.cluster, shards = options.shards, "cluster created");
                    return;
                }
                Ok(response) => {
                    error!(message = response.message, "cluster not created");
                    return;
                }
                Err(_) => {}
            }
        }
        let changed = timeout(POLL_INTERVAL, progress.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

fn bootstrap_command(options: &NodeOptions, now_ms: u64) -> Command {
    let controllers = options.controllers.iter();
    // The disks are bound when the nodes register: disk 0 is "not known yet".
    let controllers =
        controllers.map(|(node, _)| Replica { node: node.get(), member: node.get(), disk: 0 }).collect();
    let bootstrap = Bootstrap { cluster: options.cluster.to_string(), shards: options.shards, controllers };
    Command { request_id: 0, now_ms, kind: Some(Kind::Bootstrap(bootstrap)) }
}
