//! Waits for the end of the restore that a group takes part in.

use flotilla_cloud_migration::{RestoreRecord, restore};
use flotilla_shardkv::Outcome;
use flotilla_shardkv::api::restore::PublishRestore;
use flotilla_types::ConfigNum;

use super::Inner;
use crate::replica::reconciler::ActionError;

impl Inner {
    // Waits until the restore is published or abandoned. The job cache is updated by a watch, so no polling
    // is needed.
    pub(super) async fn await_restore(&self, restore: u64) -> Result<Outcome, ActionError> {
        let mut jobs_rx = self.context.jobs.watch();
        let finished = jobs_rx.wait_for(|cached| {
            cached.latest_restore.as_ref().is_some_and(|latest| is_restore_finished(latest, restore))
        });
        let latest = finished.await.ok().and_then(|cached| cached.latest_restore.clone());
        match latest.map(|latest| (latest.outcome(), latest)) {
            Some((restore::RestoreOutcome::Published, latest)) => {
                // Only a cutover enables the users. Any other source may have expired keys since the point.
                let is_cutover = latest.standby.as_ref().is_some_and(|standby| standby.enable_users);
                let grace_from_ms = if is_cutover { self.group.command_timestamp().await } else { 0 };
                let now_ms = latest.ended_ms;
                Ok(Outcome::RestorePublished(PublishRestore { restore, now_ms, grace_from_ms, is_cutover }))
            }
            Some((restore::RestoreOutcome::Abandoned, latest)) => {
                Ok(Outcome::RestoreAbandoned(ConfigNum(latest.fresh_config)))
            }
            Some((restore::RestoreOutcome::Open, _)) | None => {
                Err(ActionError("the restore is still in progress".to_owned()))
            }
        }
    }
}

fn is_restore_finished(latest: &RestoreRecord, restore: u64) -> bool {
    latest.id == restore && !latest.is_open()
}
