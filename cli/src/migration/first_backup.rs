//! Tells whether a backup schedule protects the cluster yet, and waits until it does.

use std::time::Duration;

use anyhow::Result;
use flotilla_admin::health::{ProblemKind, schedule_problems};
use flotilla_proto::migration_v1::{Backups, GetBackupsRequest, GetBackupsResponse, RestoreOutcome};
use tokio::time::sleep;

use super::client::MigrationClient;
use crate::progress::Progress;
use crate::{exit, output};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How far a cluster's schedule is with its first backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FirstBackup {
    /// The cluster has no schedule.
    Unscheduled,
    /// The backup is due or running.
    Pending,
    /// The latest attempt has failed with this message. The cluster retries by itself.
    Failing(String),
    /// A backup can be restored and, if it is continuous, followed.
    Restorable,
}

impl FirstBackup {
    /// Derives the state from the controller's records.
    pub fn of(response: &GetBackupsResponse) -> Self {
        let Some(backups) = response.backups.as_ref().filter(|it| it.schedule.is_some()) else {
            return Self::Unscheduled;
        };
        let newest_ms = match &backups.chain {
            Some(chain) => (chain.base > 0).then_some(chain.restorable_ms),
            None => backups.kept.last().map(|record| record.taken_ms),
        };
        // A backup from before a restore is that of an empty cluster.
        let restore = response.restore.as_ref().filter(|it| it.outcome() != RestoreOutcome::Abandoned);
        let is_refused =
            backups.last_failure.as_ref().is_some_and(|it| it.code == Backups::FOREIGN_TARGET_CODE);
        if !is_refused && newest_ms >= Some(restore.map_or(0, |restore| restore.opened_ms)) {
            return Self::Restorable;
        }
        // Setting the schedule ends the delay, so a failure from before that does not count.
        if let Some(failure) = backups.last_failure.as_ref().filter(|_| backups.retry_ms > response.now_ms) {
            return Self::Failing(format!("{} ({})", failure.message, failure.code));
        }
        // A point may fail briefly, for example during an election.
        match backups.chain.as_ref().filter(|_| backups.stale_point_ms(response.now_ms).is_some()) {
            Some(chain) if !chain.error.is_empty() => Self::Failing(chain.error.clone()),
            _ => Self::Pending,
        }
    }
}

/// Waits until the first backup is no longer pending, or for `limit`. Returns the last response.
///
/// # Errors
/// Fails like [`MigrationClient::read`].
pub async fn watch(client: &MigrationClient, limit: Duration) -> Result<GetBackupsResponse> {
    let started = std::time::Instant::now();
    let progress = Progress::spinner();
    loop {
        let response = client.read(GetBackupsRequest { stale: false }).await?;
        if FirstBackup::of(&response) != FirstBackup::Pending || started.elapsed() >= limit {
            return Ok(response);
        }
        let percent = response.job.map_or(0, |job| job.progress);
        progress.set_label(format!("waiting for the first backup  {percent} %"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the schedule has a backup that can be restored.
///
/// # Errors
/// Fails with exit code 1 if there is no schedule or its backup fails, or like [`MigrationClient::read`].
pub async fn wait(client: &MigrationClient) -> Result<()> {
    match FirstBackup::of(&watch(client, Duration::MAX).await?) {
        FirstBackup::Restorable => Ok(()),
        FirstBackup::Failing(cause) => Err(exit::failure(format!(
            "the schedule is set, but its backup fails: {cause}; remove the cause, and the cluster retries"
        ))),
        FirstBackup::Unscheduled | FirstBackup::Pending => {
            Err(exit::failure("there is no backup schedule; set one with `flotilla backup schedule URL`"))
        }
    }
}

/// Says on stderr that a restored cluster is not backed up, if that is so.
pub async fn warn_if_unscheduled(client: &MigrationClient) {
    // The restore has succeeded, so a failed query must not fail its command.
    let Ok(response) = client.read(GetBackupsRequest { stale: false }).await else { return };
    let problems = schedule_problems(&response, response.now_ms);
    match problems.iter().find(|problem| problem.kind == ProblemKind::NoBackup) {
        Some(problem) => output::stderr_line(format_args!(
            "warning: this cluster has no backup schedule, and is unhealthy until you decide: {}. Take \
             over only if this cluster replaces the backup's source, because that ends the source's backups",
            problem.next_step
        )),
        None if FirstBackup::of(&response) == FirstBackup::Unscheduled => output::stderr_line(
            "a backup includes no schedule and no cluster settings; see `flotilla backup schedule --help` \
             and `flotilla ctl settings`",
        ),
        None => {}
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::migration_v1::{
        BackupRecord, BackupSchedule, ChainRecord, JobFailure, RestoreRecord,
    };

    use super::*;

    #[test]
    fn only_a_current_or_lasting_failure_ends_the_wait() {
        let at = |now_ms, backups: &Backups| {
            FirstBackup::of(&GetBackupsResponse {
                backups: Some(backups.clone()),
                now_ms,
                ..Default::default()
            })
        };
        assert_eq!(at(1, &Backups::default()), FirstBackup::Unscheduled);
        let new = Backups { schedule: Some(BackupSchedule::default()), ..Backups::default() };
        let failure = JobFailure { code: "code".into(), message: "denied".into(), ..JobFailure::default() };
        let failed = Backups { last_failure: Some(failure), retry_ms: 10, ..new.clone() };
        assert_eq!(at(9, &failed), FirstBackup::Failing("denied (code)".into()));
        assert_eq!(at(9, &Backups { retry_ms: 0, ..failed }), FirstBackup::Pending);

        let dumped = Backups { kept: vec![BackupRecord::default()], ..new };
        assert_eq!(at(1, &dumped), FirstBackup::Restorable);
        let restore = Some(RestoreRecord { opened_ms: 1, ..RestoreRecord::default() });
        let restored = GetBackupsResponse { backups: Some(dumped.clone()), restore, ..Default::default() };
        assert_eq!(FirstBackup::of(&restored), FirstBackup::Pending);
        let chain = ChainRecord { error: "slow".into(), ..ChainRecord::default() };
        let continuous = Backups { chain: Some(chain.clone()), ..dumped };
        assert_eq!(at(60_000, &continuous), FirstBackup::Pending);
        assert_eq!(at(60_001, &continuous), FirstBackup::Failing("slow".into()));
        let based = Backups { chain: Some(ChainRecord { base: 1, ..chain }), ..continuous };
        assert_eq!(at(1, &based), FirstBackup::Restorable);
    }
}
