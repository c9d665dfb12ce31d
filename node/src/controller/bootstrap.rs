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

/// How often to check for leadership if the Raft state does not change.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks that this node, which has no controller replica on its disk, is not bootstrapping a cluster that it
/// was already part of.
///
/// A node that was wiped, or removed from the controller group, has lost its Raft votes and acknowledged
/// entries, so it must not vote again under its old member id. The check is best effort: it passes if no
/// other controller node replies, as is normal in a new cluster.
///
/// # Errors
/// Returns [`NodeError::AlreadyBootstrapped`] if another controller node's registry has a different disk id
/// for this node, or no longer lists it as an initial member of the controller group.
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
        // The cluster exists. This node's initial member must be bound to this disk, or to none yet (disk 0).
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

/// Proposes the idempotent bootstrap command whenever this replica is the leader, until it is applied.
pub async fn create_cluster(group: Group<ShardCtrler>, options: NodeOptions, clock: Arc<dyn Clock>) {
    let mut raft_state = group.watch();
    while !group.machine().is_bootstrapped() {
        if group.is_leader() {
            match group.propose(bootstrap_command(&options, clock.now_ms())).await {
                Ok(response) if response.code() == Code::Ok => {
                    info!(cluster = %options.cluster, shards = options.shards, "cluster created");
                    return;
                }
                Ok(response) => {
                    error!(message = response.message, "failed to create the cluster: bootstrap refused");
                    return;
                }
                Err(_) => {}
            }
        }
        let changed = timeout(POLL_INTERVAL, raft_state.changed()).await;
        if matches!(changed, Ok(Err(_))) {
            return;
        }
    }
}

fn bootstrap_command(options: &NodeOptions, now_ms: u64) -> Command {
    let controllers = options.controllers.iter();
    // Disk 0 means unknown. Each replica is bound to a disk id when its node registers.
    let controllers =
        controllers.map(|(node, _)| Replica { node: node.get(), member: node.get(), disk: 0 }).collect();
    let bootstrap = Bootstrap { cluster: options.cluster.to_string(), shards: options.shards, controllers };
    Command { request_id: 0, now_ms, kind: Some(Kind::Bootstrap(bootstrap)) }
}
