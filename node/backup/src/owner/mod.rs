//! The owner of a migration, which runs on the leader of the controller.
//!
//! The owner claims the job under a new epoch, performs the tasks that the job's state calls for, and renews
//! its lease. After a leader change the new leader claims the next epoch and continues from the job. An owner
//! keeps only deadlines in memory, so a new owner restarts every timeout.
//!
//! * `run`: claiming, the lease, and the loop that starts tasks.
//! * `tasks`: the I/O of each task.
//! * `assignment`: which node dumps which group. `stall` detects a node that answers but makes no progress.
//! * `lock`: the cluster lock that a migration holds while it runs.

mod assignment;
mod lock;
mod run;
mod stall;
mod tasks;

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_cloud_migration::Job;
use flotilla_cloud_migration::tasks::owner_tasks;
use flotilla_node_data::replica::Replicas;
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use crate::BackupContext;

/// How often [`supervise`] checks for jobs that need a job owner.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts a job owner for every migration that needs one, while this node leads the controller. Runs until
/// the node stops.
pub async fn supervise(context: BackupContext) {
    let mut owned: BTreeMap<u64, CancellationToken> = BTreeMap::new();
    loop {
        owned.retain(|_, done| !done.is_cancelled());
        for id in jobs_to_own(&context.replicas) {
            if owned.contains_key(&id) {
                continue;
            }
            let done = CancellationToken::new();
            owned.insert(id, done.clone());
            let owner = Box::pin(run::run_owner(context.clone(), id));
            context.env.spawner.spawn(async move {
                let _done_guard = done.drop_guard();
                owner.instrument(info_span!("migration", migration = id)).await;
            });
        }
        sleep_until(context.store.aligned_deadline(POLL_INTERVAL)).await;
    }
}

/// Returns the ids of the jobs that need a job owner. It is empty unless this node leads the controller.
fn jobs_to_own(replicas: &Replicas) -> Vec<u64> {
    let Some(group) = replicas.controller().filter(flotilla_raft_store::Group::is_leader) else {
        return Vec::new();
    };
    group.machine().migrations().values().filter(|job| needs_owner(job)).map(|job| job.id).collect()
}

/// Returns whether the job has work for a job owner. Workers remove their local files without one.
fn needs_owner(job: &Job) -> bool {
    !job.state().is_terminal() || !owner_tasks(job).is_empty()
}
