//! The idempotent steps of a restore at the controller and the groups: open, verify, publish (make the data
//! visible), abandon.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Command, Kind, RestoreAction as RestoreCommand, RestoreStep};
use flotilla_cloud_migration::{RestoreOutcome, RestoreRecord};
use flotilla_dump::{FileHasher, Manifest, Sums};
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_proto::migration_v1::ChangeResponse;
use flotilla_proto::restore_v1::ChecksumCursor;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_types::{GroupId, ShardConfig, ShardId};
use tokio::time::{sleep, timeout};

use super::importer::Importer;
use super::repartition::BATCHING_VERSION;
use super::{ATTEMPTS_MAX, BACKOFF, RestoreError};
use crate::BackupContext;

/// How long to wait for a config to reach this node, or for a group to learn that the restore was abandoned.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for all groups to serve the data after it is published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for this node's job cache to show that the restore was published.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a group is polled while waiting for it to apply the outcome.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A restore of one dump into this cluster, at one config.
pub struct RestoreRun {
    importer: Importer,
    manifest: Manifest,
    published: bool,
}

impl RestoreRun {
    /// Opens or resumes the restore of the dump at `url`, first in the controller and then in every group.
    /// The cluster then refuses client requests until the restore is published or abandoned.
    ///
    /// # Errors
    /// - [`RestoreError::Refused`] if the cluster is not empty or is restoring another dump. Its data is
    ///   unchanged.
    /// - [`RestoreError::GroupUnreachable`] if a group or the controller does not respond.
    /// - [`RestoreError::LeftOpen`] if the controller opened the restore, but a group could not be reached.
    pub async fn open(context: &BackupContext, manifest: Manifest, url: &str) -> Result<Self, RestoreError> {
        let id = restore_id(&manifest);
        let config = (*context.topology.current().config).clone();
        let importer = Importer { context: context.clone(), id, config, dumped_shards: manifest.shards };
        let mut restore = Self { importer, manifest, published: false };
        if !restore.is_already_open() {
            restore.importer.check_groups_empty().await?;
        }
        let source = restore.manifest.cluster.clone();
        let url = url.to_owned();
        let step_command = RestoreCommand {
            restore: id,
            step: RestoreStep::Open.into(),
            url,
            source,
            ..RestoreCommand::default()
        };
        let opened = restore.propose_step(step_command).await?;
        restore.importer.config = wait_for_config(context, opened.token).await?;
        restore.published = opened.count > 0;
        // The config cannot change while the restore is open, but it can once the restore is published.
        if !restore.published {
            let num = restore.importer.config.num;
            let opened_at = opened.token;
            if num > opened_at {
                let message = format!(
                    "the restore opened at config {opened_at} has ended, and the cluster is now at config \
                     {num}; run `flotilla restore` again"
                );
                return Err(RestoreError::Refused(message));
            }
            restore.open_groups().await?;
        }
        Ok(restore)
    }

    /// Returns the import of a dump into a restore that is already open in every group.
    pub(super) fn opened(importer: Importer, manifest: Manifest) -> Self {
        Self { importer, manifest, published: false }
    }

    /// Returns whether this dump had already been published in this cluster when the restore was opened. If
    /// so, only [`Importer::await_served`] remains to be done.
    pub fn was_published(&self) -> bool {
        self.published
    }

    /// Waits up to [`OUTCOME_TIMEOUT`] to see the restore published, by any driver. Returns `false` on
    /// timeout.
    pub async fn wait_published(&self) -> bool {
        let mut jobs_rx = self.importer.context.jobs.watch();
        let is_published = |latest: &Arc<RestoreRecord>| {
            latest.id == self.importer.id && latest.outcome() == RestoreOutcome::Published
        };
        let wait = jobs_rx.wait_for(|cached| cached.latest_restore.as_ref().is_some_and(is_published));
        timeout(OUTCOME_TIMEOUT, wait).await.is_ok()
    }

    // Returns whether the job cache shows this restore as open or published. The groups need not be empty
    // then.
    fn is_already_open(&self) -> bool {
        let cached = self.importer.context.jobs.current().latest_restore;
        cached.is_some_and(|cached| {
            cached.id == self.importer.id && cached.outcome() != RestoreOutcome::Abandoned
        })
    }

    async fn open_groups(&self) -> Result<(), RestoreError> {
        for gid in self.importer.groups() {
            match self.importer.send_step(gid, Step::Open(self.importer.config.num)).await {
                // Another driver has published the restore in the meantime.
                Err(_)
                    if self
                        .importer
                        .import_position(gid, 0, ShardId(0))
                        .await
                        .is_ok_and(|position| position.published) => {}
                Err(error) if error.is_permanent() => {
                    self.abandon(&error.to_string()).await?;
                    return Err(error);
                }
                Err(error) => return Err(RestoreError::LeftOpen(error.into())),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// Returns the dump's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the importer for the dump's files.
    pub fn importer(&self) -> &Importer {
        &self.importer
    }

    /// Checksums all keys in the cluster, compares the result with the manifest, and returns the number of
    /// keys.
    ///
    /// # Errors
    /// Returns [`RestoreError::ChecksumMismatch`] if they differ. Also fails if a group is unreachable or the
    /// restore is no longer open.
    pub async fn verify(&self) -> Result<u64, RestoreError> {
        let checksums = self.importer.groups().into_iter().map(|gid| self.checksum_group(gid));
        let mut actual = Sums::default();
        for sums in futures::future::try_join_all(checksums).await? {
            actual.add(&sums);
        }
        // Compare only the data rows. With a different shard count, session rows are copied to several shards
        // or merged into one, so their checksum changes.
        let actual = actual.data;
        let expected = self.manifest.sums.data;
        if actual != expected {
            return Err(RestoreError::ChecksumMismatch {
                expected: format!("{expected:?}"),
                found: format!("{actual:?}"),
            });
        }
        Ok(self.manifest.sums.keys())
    }

    // Checksums one page per RPC, so that each responds quickly. The data does not change between pages.
    async fn checksum_group(&self, gid: GroupId) -> Result<Sums, RestoreError> {
        let mut sums = Sums::default();
        let mut page = ChecksumCursor::default();
        loop {
            let response = self.importer.send_step(gid, Step::Checksum(page)).await?;
            let page_sums = Sums::from_bytes(&response.sums);
            sums.add(
                &page_sums.ok_or_else(|| ActionError(format!("group {gid} returned an invalid checksum")))?,
            );
            match response.next {
                Some(next) => page = next,
                None => return Ok(sums),
            }
        }
    }

    /// Publishes the restore with one controller command, and waits until every group serves the data.
    ///
    /// # Errors
    /// Fails if the controller is unreachable or this attempt is no longer open, and like
    /// [`Importer::await_served`]. The restore may be published despite a [`RestoreError::GroupUnreachable`].
    pub async fn publish(&self) -> Result<(), RestoreError> {
        self.propose_step(self.step_command(RestoreStep::Publish)).await?;
        self.importer.await_served().await
    }

    // The config number fences the command to this attempt: the restore may have been abandoned and reopened
    // for the same dump, which gives it the same id.
    fn step_command(&self, step: RestoreStep) -> RestoreCommand {
        RestoreCommand {
            restore: self.importer.id,
            config: self.importer.config.num,
            step: step.into(),
            ..RestoreCommand::default()
        }
    }

    /// Abandons the restore, which resets every group to empty. Waits a limited time for each group to do so.
    ///
    /// # Errors
    /// Fails if the controller is unreachable, or if the restore was published or another attempt is open.
    pub async fn abandon(&self, reason: &str) -> Result<(), RestoreError> {
        self.propose_step(RestoreCommand {
            reason: reason.to_owned(),
            ..self.step_command(RestoreStep::Abandon)
        })
        .await?;
        for gid in self.importer.groups() {
            // An unreachable group learns of the outcome when it comes back.
            let closed = async {
                while self.importer.import_position(gid, 0, ShardId(0)).await.is_ok() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            let _ = timeout(CONFIG_TIMEOUT, closed).await;
        }
        Ok(())
    }

    async fn propose_step(&self, step_command: RestoreCommand) -> Result<ChangeResponse, RestoreError> {
        propose_step(&self.importer.context, step_command).await
    }
}

impl Importer {
    /// Runs before the restore is opened, so that refusing it does not disturb a cluster that is in use.
    pub(super) async fn check_groups_empty(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            self.send_step(gid, Step::CheckEmpty(true)).await?;
        }
        Ok(())
    }

    /// Waits until every group serves the published data.
    ///
    /// # Errors
    /// Returns [`RestoreError::GroupUnreachable`] if a group does not respond, or after [`PUBLISH_TIMEOUT`].
    pub async fn await_served(&self) -> Result<(), RestoreError> {
        let served = async {
            for gid in self.groups() {
                loop {
                    match self.import_position(gid, 0, ShardId(0)).await {
                        Ok(position) if !position.published => sleep(POLL_INTERVAL).await,
                        // A group that refuses the query joined after the restore, and took no part in it.
                        Ok(_) | Err(RestoreError::Refused(_)) => break,
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(())
        };
        let timed_out = |_| {
            ActionError(
                "the restore is published, but some groups do not serve it yet; they will catch up by \
                 themselves"
                    .to_owned(),
            )
        };
        timeout(PUBLISH_TIMEOUT, served).await.map_err(timed_out)?
    }
}

/// Abandons whichever restore is open.
///
/// # Errors
/// Fails if no restore is open, or the controller is unreachable.
pub async fn abandon_open_restore(context: &BackupContext, reason: &str) -> Result<(), RestoreError> {
    let step_command = RestoreCommand {
        step: RestoreStep::Abandon.into(),
        reason: reason.to_owned(),
        ..RestoreCommand::default()
    };
    propose_step(context, step_command).await.map(drop)
}

pub(super) async fn propose_step(
    context: &BackupContext,
    step_command: RestoreCommand,
) -> Result<ChangeResponse, RestoreError> {
    propose(context, Kind::Restore(step_command)).await
}

/// Proposes a command to the controller, and retries transient failures.
pub(super) async fn propose(context: &BackupContext, kind: Kind) -> Result<ChangeResponse, RestoreError> {
    let command = Command { id: 0, epoch: 0, kind: Some(kind) };
    let mut attempt = 0;
    loop {
        attempt += 1;
        match context.job_client.propose(command.clone()).await.map_err(RestoreError::from) {
            Err(error) if error.is_retryable() && attempt < ATTEMPTS_MAX => {}
            result => return result,
        }
        sleep(BACKOFF.delay_after(attempt, &*context.env.random)).await;
    }
}

pub(super) async fn wait_for_config(context: &BackupContext, num: u64) -> Result<ShardConfig, RestoreError> {
    let mut topology_rx = context.topology.watch();
    let wait = topology_rx.wait_for(|cached| cached.config.num >= num);
    let timed_out = |_| ActionError(format!("this node has not received config {num} yet: retry"));
    let config =
        timeout(CONFIG_TIMEOUT, wait).await.map_err(timed_out)?.map(|cached| (*cached.config).clone());
    Ok(config.map_err(|_| ActionError("the node is shutting down".to_owned()))?)
}

/// Derives the restore id from the manifest and [`BATCHING_VERSION`], so that all attempts that split the
/// same dump into the same batches share one id.
fn restore_id(manifest: &Manifest) -> u64 {
    let mut hasher = FileHasher::default();
    hasher.update(&manifest.to_json());
    hasher.update(&[BATCHING_VERSION]);
    let digest = hasher.digest().0;
    digest[..8].iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)).max(1)
}
