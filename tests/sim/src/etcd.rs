//! Runs an [`EtcdWorkload`] on each of two keyspaces, and checks their stored rows.
//!
//! In a run with a cutover, the clients also reach the successor once it has opened, as through a load
//! balancer. They keep trying the fenced source, which must not serve them.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::etcd::Excuses;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_cloud_migration::RestoreOutcome;
use flotilla_env::net::{CallError, GrpcService};
use flotilla_node::Node;
use flotilla_proto::ctrl_v1::Recovery;
use flotilla_types::keys::keyspace_key;
use flotilla_types::shard_of_key;
use flotilla_workload::{EtcdTarget, EtcdWorkload};
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use tower::ServiceExt as _;

use crate::net::{HostId, address, connect, etcd_address};
use crate::observe::{self, Digests};
use crate::plan::FaultClass;
use crate::restore_workload::read_all_rows;
use crate::run::RunError;
use crate::world::World;

/// The client number of the first keyspace's clients.
const FIRST_CLIENT: u64 = 700;
const KEYSPACES: u64 = 2;
/// How long a cluster without faults may take for each step, such as purging a keyspace's history.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// A key has an index row and the row of its last change.
const ROWS_PER_KEY: usize = 2;
/// One row names the header, and one schedules the automatic compaction.
const ROWS_PER_KEYSPACE: usize = 2;

/// The keyspaces and their clients. Without etcd clients in the plan, there are none.
pub(crate) struct Keyspaces {
    world: Arc<World>,
    workloads: Vec<EtcdWorkload>,
}

/// Returns the connections of client `number` to all nodes of `clusters`.
pub fn target(clusters: &[&World], number: u64) -> EtcdTarget {
    let connect_all = |world: &&World, address: fn(HostId) -> String| {
        let env = world.client_env(number);
        Vec::from_iter(world.host_ids().into_iter().map(|id| connect(&env, &address(id))))
    };
    EtcdTarget {
        etcd: clusters.iter().flat_map(|world| connect_all(world, etcd_address)).collect(),
        admin: clusters.iter().flat_map(|world| connect_all(world, address)).collect(),
    }
}

/// Refuses the calls to `node` until its `cluster` has published a restore. An earlier write would keep it
/// from becoming a standby.
fn once_open(cluster: Arc<World>, node: GrpcService) -> GrpcService {
    let is_published = |node: &Node| {
        let controller = node.replicas().controller()?;
        Some(controller.machine().latest_restore()?.outcome() == RestoreOutcome::Published)
    };
    GrpcService::new(tower::service_fn(move |request| {
        let is_open = cluster.hosts().any(|(_, host)| host.with_node(is_published) == Some(Some(true)));
        let node = node.clone();
        async move {
            match is_open {
                true => node.oneshot(request).await,
                false => Err(CallError(io::Error::from(io::ErrorKind::ConnectionRefused).into())),
            }
        }
    }))
}

impl Keyspaces {
    /// Creates the keyspaces in `world`, which must precede the first backup. After a cutover, their clients
    /// go on in `successor`.
    pub async fn create(world: &Arc<World>, successor: Option<&Arc<World>>) -> Result<Self, RunError> {
        let mut workloads = Vec::new();
        for index in (0..KEYSPACES).filter(|_| world.plan.etcd) {
            let rng = world.rng.fork("etcd", index);
            let name = format!("tenant-{index}-{}", rng.below(100));
            let mut nodes = target(&[world], FIRST_CLIENT + index);
            if let Some(successor) = successor {
                let later = target(&[successor], FIRST_CLIENT + index);
                for (all, more) in [(&mut nodes.etcd, later.etcd), (&mut nodes.admin, later.admin)] {
                    all.extend(more.into_iter().map(|node| once_open(successor.clone(), node)));
                }
            }
            let workload = EtcdWorkload::create(nodes, name, world.stopwatch.clone(), rng, STEP_TIMEOUT);
            workloads.push(Box::pin(workload).await.map_err(violation)?);
        }
        Ok(Self { world: world.clone(), workloads })
    }

    /// Starts the clients, which slow down after `busy`.
    pub fn start(&mut self, busy: Duration) {
        self.workloads.iter_mut().for_each(|workload| workload.start(busy));
    }

    /// Stops the clients that write, so that the replicas can converge.
    pub async fn stop_writers(&mut self) {
        join_all(self.workloads.iter_mut().map(EtcdWorkload::stop_writers)).await;
    }

    /// Stops the clients and checks their histories. In the cluster that is `serving` now, the history must
    /// then be purged, and the last keyspace is deleted and must leave no rows.
    pub async fn finish(&mut self, serving: &World) -> Result<(), RunError> {
        let excuses = self.excuses();
        let world = &self.world;
        try_join_all(self.workloads.iter_mut().map(|it| Box::pin(finish(world, serving, it, excuses))))
            .await?;
        if let Some(last) = self.workloads.pop() {
            Box::pin(last.delete()).await.map_err(violation)?;
            wait_for_rows(serving, &last, 0).await?;
            self.world.count("etcd_keyspaces_deleted", 1);
        }
        Ok(())
    }

    /// Reads the keyspaces that `restored` has loaded from `dump`. The next check of the histories includes
    /// them.
    pub async fn read_restored(&self, restored: &World, dump: &DumpContents) -> Result<(), RunError> {
        for workload in &self.workloads {
            let target = target(&[restored], FIRST_CLIENT);
            Box::pin(workload.read_restored(&target, dump.requested_ns)).await.map_err(violation)?;
        }
        Ok(())
    }

    /// Checks the keyspaces of a cluster that was replaced by a restore of `dump` after the finish.
    pub async fn check_restored(&self, dump: &DumpContents) -> Result<(), RunError> {
        self.read_restored(&self.world, dump).await?;
        for workload in &self.workloads {
            let counts = workload.check(self.excuses()).map_err(violation)?;
            self.world.count("etcd_restores", counts.get("etcd_restores").copied().unwrap_or(0));
        }
        Ok(())
    }

    /// Stops the clients that have run through `recovery`, and checks their histories. A keyspace may have
    /// lost writes only if the recovery has reported its shard.
    pub async fn finish_recovery(&mut self, recovery: &Recovery) -> Result<(), RunError> {
        let losses = recovery.losses.clone().unwrap_or_default();
        let refilled = BTreeSet::from_iter(recovery.refilled_shards());
        let excuses = self.excuses();
        for mut workload in std::mem::take(&mut self.workloads) {
            let shard = shard_of_key(&keyspace_key(workload.name().as_bytes()), self.world.shards()).get();
            if losses.incomplete().contains(&shard) && !refilled.contains(&shard) {
                // The keyspace may be gone.
                continue;
            }
            let lost_writes = losses.all().contains(&shard);
            Box::pin(finish(&self.world, &self.world, &mut workload, Excuses { lost_writes, ..excuses }))
                .await?;
            self.world.count(if lost_writes { "etcd_recoveries_with_loss" } else { "etcd_recoveries" }, 1);
        }
        Ok(())
    }

    fn excuses(&self) -> Excuses {
        Excuses { faulty_clocks: self.world.plan.classes.contains(&FaultClass::Clock), lost_writes: false }
    }
}

async fn finish(
    world: &World,
    serving: &World,
    workload: &mut EtcdWorkload,
    excuses: Excuses,
) -> Result<(), RunError> {
    let keys = workload.finish().await;
    let describe = |message| violation(format!("in {}: {message}", workload.name()));
    let keys = keys.map_err(describe)?;
    let counts = workload.check(excuses).map_err(describe)?;
    counts.into_iter().for_each(|(name, count)| world.count(name, count));
    wait_for_rows(serving, workload, ROWS_PER_KEY * keys + ROWS_PER_KEYSPACE).await
}

/// Waits until the keyspace of `workload` has `expected` rows apart from its header.
async fn wait_for_rows(world: &World, workload: &EtcdWorkload, expected: usize) -> Result<(), RunError> {
    let generation = workload.generation();
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        let rows = read_all_rows(world, &observe::poll_nodes(world, Digests::Skip)).map(|rows| {
            let is_own = |key: &[u8]| key.windows(generation.len()).any(|part| part == generation);
            Vec::from_iter(rows.into_keys().filter(|key| is_own(key.bytes())))
        });
        match rows {
            Ok(rows) if rows.len() == expected => return Ok(()),
            _ if Instant::now() < deadline => sleep(Duration::from_millis(500)).await,
            _ => return Err(violation(format!("{} should have {expected} rows: {rows:?}", workload.name()))),
        }
    }
}

fn violation(message: String) -> RunError {
    RunError::new("etcd", message)
}
