//! Recovers a controller that has lost its quorum, in the data directory of its stopped survivor.
//!
//! No RPC can do this, so overruling the controller takes access to a node's files.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_node_base::controller::topology::{Topology, check_cluster_version};
use flotilla_node_base::error::NodeError;
use flotilla_raft_store::{
    Disk, ForcedMembership, Group, GroupOptions, LogWriterMode, Peer, ReplicaId, RocksDisk, RocksOptions,
    Store, StoreOptions,
};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::Kind;
use flotilla_shardctrler::api::recovery::{Recover, Step};
use flotilla_shardctrler::api::{Code, Command, Replica};
use flotilla_types::cluster_version::SUPPORTED;
use flotilla_types::{ConfigNum, GroupId, MemberId, NodeId};
use futures::future::BoxFuture;

use super::{Plan, RecoveryError};

/// How long the survivor may take to apply its log and elect itself.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Makes the controller replica in the data directory `dir` the controller's only voter, and commits the
/// beginning of the recovery there. The recovery continues when the node is started. Until then, repeating
/// the call with the same plan changes nothing.
///
/// # Errors
/// Fails without changing anything if the plan does not recover the controller, if `dir` is not the data
/// directory of the planned survivor or is in use, or if the node has run since this plan was applied or has
/// seen a newer topology.
pub async fn recover_controller(dir: &Path, plan: &Plan) -> Result<(), RecoveryError> {
    // Opening a store would create a data directory where there is none.
    if Store::peek_identity(dir).map_err(NodeError::from)?.is_none() {
        let message = format!("{} is not the data directory of a node; check --dir", dir.display());
        return Err(RecoveryError::Refused(message));
    }
    let disk = Arc::new(RocksDisk::new(&RocksOptions::default()));
    recover_controller_on(dir, plan, Environment::real(), disk, LogWriterMode::Thread).await
}

/// Like [`recover_controller`], on the given disk. The simulator supplies its own.
///
/// # Errors
/// Fails in the same cases as [`recover_controller`].
pub fn recover_controller_on<'a>(
    dir: &'a Path,
    plan: &'a Plan,
    env: Environment,
    disk: Arc<dyn Disk>,
    writer_mode: LogWriterMode,
) -> BoxFuture<'a, Result<(), RecoveryError>> {
    Box::pin(async move {
        let refused = |message: &str| RecoveryError::Refused(message.to_owned());
        let survivor = plan.controller_survivor();
        let survivor = survivor.ok_or_else(|| refused("the controller has a quorum; apply without --dir"))?;
        let cluster =
            plan.registry.cluster.parse().map_err(|_| refused("the plan is malformed; plan again"))?;
        check_cluster_version(&*disk, dir, SUPPORTED)?;
        let options =
            StoreOptions { disk, writer_mode, ..StoreOptions::new(dir, cluster, NodeId(survivor.node)) };
        let store = Store::open(options, &env).map_err(NodeError::from)?;
        let result = force(dir, plan, survivor, &store, &env).await;
        env.spawner.stop().await;
        store.close();
        result
    })
}

async fn force(
    dir: &Path,
    plan: &Plan,
    survivor: Replica,
    store: &Arc<Store>,
    env: &Environment,
) -> Result<(), RecoveryError> {
    let refused = |message: String| Err(RecoveryError::Refused(message));
    if store.identity().disk.get() != survivor.disk {
        let dir = dir.display();
        return refused(format!(
            "{dir} is not the disk that node {} had in the plan; plan again",
            survivor.node
        ));
    }
    let topology = Topology::open(store.disk().clone(), dir)?.current();
    let has_newer_rules = topology.access_revision() > plan.access.as_ref().map(|rules| rules.revision);
    let cached = topology.registry;
    // The cache has the recovery only if the node has run since the plan was applied.
    if let Some(known) = cached.recoveries.iter().find(|known| known.plan == plan.recovery.plan) {
        return refused(format!(
            "this plan was already carried out as recovery {}, so nothing has changed; start the node, and plan \
             again if a quorum has been lost since",
            known.id
        ));
    }
    if cached.revision > plan.registry.revision || has_newer_rules {
        return refused(
            "the cluster has changed since the plan was made; start the node and plan again".into(),
        );
    }
    let step = Some(Step::Begin(Box::new(plan.offline_command())));
    let kind = Some(Kind::Recover(Recover { step }));
    let command = Command { request_id: 0, now_ms: env.clock.now_ms(), kind };
    let address =
        plan.registry.node(survivor.node).map(|record| record.peer_address.clone()).unwrap_or_default();
    let forced = ForcedMembership {
        recovery: plan.recovery.id,
        first_new_member: MemberId(plan.recovery.first_new_member),
        peer: Peer { node: NodeId(survivor.node), address },
        command: command.clone(),
    };
    let member = MemberId(survivor.member);
    let replica = ReplicaId { gid: GroupId::CONTROLLER, incarnation: ConfigNum(0), member };
    let options = GroupOptions::new(replica, flotilla_shardctrler::Options::default());
    let options = GroupOptions { forced: Some(forced), ..options };
    let group = Group::<ShardCtrler>::open(options, store, env).await.map_err(NodeError::from)?;
    // The forced entry has no caller to respond to. The command is idempotent, so repeat it for its response.
    group.wait_for_leader(ELECTION_TIMEOUT).await;
    let response = group.propose(command).await;
    group.shutdown().await;
    match response {
        Ok(response) if response.code() == Code::Ok => {}
        Ok(response) => return refused(response.message),
        Err(error) => {
            return refused(format!("the controller did not commit the plan: {error}; apply it again"));
        }
    }
    // A controller that was rebuilt from the cached topology replaces an empty or corrupt replica.
    let on_disk = store.replicas_on_disk().map_err(NodeError::from)?;
    for old in on_disk.into_iter().filter(|old| old.gid == GroupId::CONTROLLER && *old != replica) {
        store.destroy_replica(old).await.map_err(NodeError::from)?;
    }
    Ok(())
}
