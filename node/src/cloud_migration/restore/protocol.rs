//! The idempotent steps of a restore at the controller and the groups: open, verify, publish, abandon.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Command, Kind, RestoreAction as RestoreCommand, RestoreStep};
use flotilla_cloud_migration::{RestoreOutcome, RestoreRecord};
use flotilla_dump::{FileHasher, Manifest, Sums};
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse};
use flotilla_proto::restore_v1::ChecksumCursor;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_types::{GroupId, ShardConfig, ShardId};
use tokio::time::{sleep, timeout};

use super::importer::Importer;
use super::repartition::BATCHING_VERSION;
use super::{ATTEMPTS_MAX, BACKOFF, RestoreError, Restorer};
use crate::cloud_migration::job_client::JobRpcError;
use crate::replica::reconciler::ActionError;

/// How long this node may take to hear of the configuration that the controller named.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the groups may take to serve what is published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long this node may take to hear what became of a restore.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(5);
/// How often they are asked meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A restore of one dump into this cluster, at one configuration.
pub struct RestoreRun {
    importer: Importer,
    manifest: Manifest,
    published: bool,
}

impl RestoreRun {
    /// A restore of the dump with this manifest, which is at `url`.
    ///
    /// From now on the cluster takes nothing but its rows; unless it is not empty, or takes another dump: then nothing has
    /// changed.
    pub async fn open(restorer: &Restorer, manifest: Manifest, url: &str) -> Result<Self, RestoreError> {
        let id = restore_id(&manifest);
        let config = (*restorer.topology.current().config).clone();
        let importer = Importer { restorer: restorer.clone(), id, config, dumped_shards: manifest.shards };
        let mut restore = Self { importer, manifest, published: false };
        if !restore.is_already_open() {
            restore.check_groups_empty().await?;
        }
        let (source, url) = (restore.manifest.cluster.clone(), url.to_owned());
        let step_command = RestoreCommand {
            restore: id,
            step: RestoreStep::Open.into(),
            url,
            source,
            ..RestoreCommand::default()
        };
        let opened = restore.propose_step(step_command).await?;
        restore.importer.config = wait_for_config(restorer, opened.token).await?;
        restore.published = opened.count > 0;
        // Where it is published, others may have followed.
        if !restore.published {
            let (num, opened_at) = (restore.importer.config.num, opened.token);
            if num > opened_at {
                let message =
                    format!("configuration {num} followed {opened_at}: this restore is over; ask again");
                return Err(RestoreError::Refused(message));
            }
            restore.open_groups().await?;
        }
        Ok(restore)
    }

    /// Whether this very dump was published here before; nothing is left to do then but to wait until it is served.
    pub fn was_published(&self) -> bool {
        self.published
    }

    /// Whether this node hears shortly that somebody has published it.
    pub async fn wait_published(&self) -> bool {
        let mut jobs_rx = self.importer.restorer.jobs.watch();
        let is_published = |latest: &Arc<RestoreRecord>| {
            latest.id == self.importer.id && latest.outcome() == RestoreOutcome::Published
        };
        let wait = jobs_rx.wait_for(|cached| cached.latest_restore.as_ref().is_some_and(is_published));
        timeout(OUTCOME_TIMEOUT, wait).await.is_ok()
    }

    // That it is open is known here, or may be: then the groups are not empty.
    fn is_already_open(&self) -> bool {
        let cached = self.importer.restorer.jobs.current().latest_restore;
        cached.is_some_and(|cached| {
            cached.id == self.importer.id && cached.outcome() != RestoreOutcome::Abandoned
        })
    }

    // So that a cluster in use notices nothing of a restore that it refuses.
    async fn check_groups_empty(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            self.importer.send_step(gid, Step::CheckEmpty(true)).await?;
        }
        Ok(())
    }

    async fn open_groups(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            match self.importer.send_step(gid, Step::Open(self.importer.config.num)).await {
                // Published in the meantime, by somebody else.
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

    /// The dump's manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The way in for its files.
    pub fn importer(&self) -> &Importer {
        &self.importer
    }

    fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.importer.config.owners().map(|(_, gid)| gid).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Counts what the cluster holds, and compares it with the dump. Answers the number of keys.
    pub async fn verify(&self) -> Result<u64, RestoreError> {
        let checksums = self.groups().into_iter().map(|gid| self.checksum_group(gid));
        let mut actual = Sums::default();
        for sums in futures::future::try_join_all(checksums).await? {
            actual.add(&sums);
        }
        // Sessions may be in several shards here, and of several there one: only keys can be compared.
        let (actual, expected) = (actual.data, self.manifest.sums.data);
        if actual != expected {
            return Err(RestoreError::ChecksumMismatch {
                expected: format!("{expected:?}"),
                found: format!("{actual:?}"),
            });
        }
        Ok(actual.rows)
    }

    // A page at a time, so that no answer takes long. Nothing changes meanwhile.
    async fn checksum_group(&self, gid: GroupId) -> Result<Sums, RestoreError> {
        let mut sums = Sums::default();
        let mut page = ChecksumCursor::default();
        loop {
            let response = self.importer.send_step(gid, Step::Checksum(page)).await?;
            let page_sums = Sums::from_bytes(&response.sums);
            sums.add(&page_sums.ok_or_else(|| ActionError(format!("group {gid} does not count")))?);
            match response.next {
                Some(next) => page = next,
                None => return Ok(sums),
            }
        }
    }

    /// The whole cluster serves the dump: decided in one command, which every group follows.
    pub async fn publish(&self) -> Result<(), RestoreError> {
        self.propose_step(self.step_command(RestoreStep::Publish)).await?;
        self.await_served().await
    }

    // Of this very try: somebody may have given it up, and begun the same dump anew.
    fn step_command(&self, step: RestoreStep) -> RestoreCommand {
        RestoreCommand {
            restore: self.importer.id,
            config: self.importer.config.num,
            step: step.into(),
            ..RestoreCommand::default()
        }
    }

    /// Waits until every group serves what is published.
    pub async fn await_served(&self) -> Result<(), RestoreError> {
        let served = async {
            for gid in self.groups() {
                loop {
                    match self.importer.import_position(gid, 0, ShardId(0)).await {
                        Ok(position) if !position.published => sleep(POLL_INTERVAL).await,
                        // Refused: it joined later, and never knew of the restore.
                        Ok(_) | Err(RestoreError::Refused(_)) => break,
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(())
        };
        let timed_out =
            |_| ActionError("published, but not every group has heard of it yet: they will".to_owned());
        timeout(PUBLISH_TIMEOUT, served).await.map_err(timed_out)?
    }

    /// The restore comes to nothing: every group begins anew, empty. Answers when they all do.
    pub async fn abandon(&self, reason: &str) -> Result<(), RestoreError> {
        self.propose_step(RestoreCommand {
            reason: reason.to_owned(),
            ..self.step_command(RestoreStep::Abandon)
        })
        .await?;
        for gid in self.groups() {
            // One that does not answer hears of it when it comes back.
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
        propose_step(&self.importer.restorer, step_command).await
    }
}

/// Gives up whichever restore is open.
pub async fn abandon_open_restore(restorer: &Restorer, reason: &str) -> Result<(), RestoreError> {
    let step_command = RestoreCommand {
        step: RestoreStep::Abandon.into(),
        reason: reason.to_owned(),
        ..RestoreCommand::default()
    };
    propose_step(restorer, step_command).await.map(drop)
}

async fn propose_step(
    restorer: &Restorer,
    step_command: RestoreCommand,
) -> Result<ChangeResponse, RestoreError> {
    let command = Command { id: 0, epoch: 0, kind: Some(Kind::Restore(step_command)) };
    let mut last_error = RestoreError::Refused("the controller was not asked".to_owned());
    for attempt in 1..=ATTEMPTS_MAX {
        match restorer.job_client.propose(command.clone()).await {
            Ok(response) => return Ok(response),
            // What is not refused for good may pass: groups that joined a moment ago have not settled yet.
            Err(error) if is_transient(&error) => last_error = error.into(),
            Err(error) => return Err(error.into()),
        }
        sleep(BACKOFF.delay_after(attempt, &*restorer.env.random)).await;
    }
    Err(last_error)
}

fn is_transient(error: &JobRpcError) -> bool {
    matches!(error, JobRpcError::Unreachable(_) | JobRpcError::Refused { verdict: ChangeCode::Refused, .. })
}

async fn wait_for_config(restorer: &Restorer, num: u64) -> Result<ShardConfig, RestoreError> {
    let mut topology_rx = restorer.topology.watch();
    let wait = topology_rx.wait_for(|cached| cached.config.num >= num);
    let timed_out = |_| ActionError(format!("this node has not heard of configuration {num} yet: try again"));
    let config =
        timeout(CONFIG_TIMEOUT, wait).await.map_err(timed_out)?.map(|cached| (*cached.config).clone());
    Ok(config.map_err(|_| ActionError("the node stops".to_owned()))?)
}

/// From the manifest, so that whoever restores the same dump in the same pieces means the same restore.
fn restore_id(manifest: &Manifest) -> u64 {
    let mut hasher = FileHasher::default();
    hasher.update(&manifest.to_json());
    hasher.update(&[BATCHING_VERSION]);
    let digest = hasher.digest().0;
    digest[..8].iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)).max(1)
}
