//! Raises a cluster that has skipped a release to the previous release's cluster version.
//!
//! Such a cluster was stopped and then started with this build, so no rolling upgrade is left to protect, and
//! this build is written for the features of its predecessor. The conditions are those of
//! `flotilla ctl finalize`. The last step, to this build's own version, is always the operator's.

use std::time::Duration;

use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{Finalize, Kind};
use flotilla_shardctrler::api::{Code, Command};
use flotilla_types::StateMachine;
use flotilla_types::cluster_version::FIRST;
use tokio::time::sleep;
use tracing::{info, warn};

use super::{Scheduler, node_admission};

const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// Finalizes whenever this node leads the controller. Returns once the cluster has caught up.
pub async fn run(scheduler: Scheduler) {
    let context = &scheduler.context;
    let previous = context.identity.cluster_versions.previous();
    let mut logged = None;
    while context.topology.current().config.cluster_version < previous {
        sleep(POLL_INTERVAL).await;
        let Some(group) = context.replicas.controller().filter(Group::is_leader) else { continue };
        let current = group.machine().cluster_version();
        if !(FIRST..previous).contains(&current) {
            continue;
        }
        let next = current + 1;
        match finalize(&scheduler, &group, next).await {
            Ok(()) => info!("the cluster has skipped a release, and is now at cluster version {next}"),
            Err(reason) if logged.as_ref() == Some(&reason) => {}
            Err(reason) => {
                warn!("some features wait for cluster version {next}: {reason}");
                logged = Some(reason);
            }
        }
    }
}

/// Returns the reason if the cluster is not ready for `cluster_version`.
async fn finalize(
    scheduler: &Scheduler,
    group: &Group<ShardCtrler>,
    cluster_version: u32,
) -> Result<(), String> {
    let registry = group.machine().registry().clone();
    let checked =
        node_admission::check_finalize(&scheduler.liveness, &scheduler.context.controller, &registry);
    checked.await.map_err(|(_, reason)| reason)?;
    let kind = Some(Kind::Finalize(Finalize { cluster_version }));
    let response = group.propose(Command { request_id: 0, now_ms: 0, kind }).await;
    let response = response.map_err(|error| error.to_string())?;
    if response.code() == Code::Ok { Ok(()) } else { Err(response.message) }
}
