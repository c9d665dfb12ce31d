//! The idempotent steps of a restore at the controller and the groups: open, verify, publish, abandon.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Command, Kind, Restore as RestoreCommand, RestoreStep};
use flotilla_cloud_migration::{Outcome, Restoring};
use flotilla_dump::{FileHasher, Manifest, Sums};
use flotilla_proto::migration_v1::{ChangeResponse, Verdict};
use flotilla_proto::restore_v1::Page;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_types::{GroupId, ShardConfig, ShardId};
use tokio::time::{sleep, timeout};

use super::importer::Importer;
use super::repartition::CUTS;
use super::{BACKOFF, RestoreError, Restorer, TRIES};
use crate::cloud_migration::job_client::JobRpcError;
use crate::replica::reconciler::Failure;

/// How long this node may take to hear of the configuration that the controller named.
const CONFIG_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the groups may take to serve what is published.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long this node may take to hear what became of a restore.
const HEAR_TIMEOUT: Duration = Duration::from_secs(5);
/// How often they are asked meanwhile.
const LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// A restore of one dump into this cluster, at one configuration.
pub struct Restore {
    importer: Importer,
    manifest: Manifest,
    published: bool,
}

impl Restore {
    /// A restore of the dump with this manifest, which is at `url`.
    ///
    /// From now on the cluster takes nothing but its rows; unless it is not empty, or takes another dump: then nothing has
    /// changed.
    pub async fn open(restorer: &Restorer, manifest: Manifest, url: &str) -> Result<Self, RestoreError> {
        let id = id_of(&manifest);
        let config = (*restorer.topology.now().config).clone();
        let importer = Importer { restorer: restorer.clone(), id, config, dumped_shards: manifest.shards };
        let mut restore = Self { importer, manifest, published: false };
        if !restore.is_known() {
            restore.look().await?;
        }
        let (source, url) = (restore.manifest.cluster.clone(), url.to_owned());
        let step_command = RestoreCommand {
            restore: id,
            step: RestoreStep::Open.into(),
            url,
            source,
            ..RestoreCommand::default()
        };
        let opened = restore.tell(step_command).await?;
        restore.importer.config = config_since(restorer, opened.token).await?;
        restore.published = opened.count > 0;
        // Where it is published, others may have followed.
        if !restore.published {
            let (num, at) = (restore.importer.config.num, opened.token);
            if num > at {
                let message = format!("configuration {num} followed {at}: this restore is over; ask again");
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
    pub async fn heard_published(&self) -> bool {
        let mut known = self.importer.restorer.jobs.watch();
        let published =
            |found: &Arc<Restoring>| found.id == self.importer.id && found.outcome() == Outcome::Published;
        let heard = known.wait_for(|known| known.restoring.as_ref().is_some_and(published));
        timeout(HEAR_TIMEOUT, heard).await.is_ok()
    }

    // That it is open is known here, or may be: then the groups are not empty.
    fn is_known(&self) -> bool {
        let known = self.importer.restorer.jobs.now().restoring;
        known.is_some_and(|known| known.id == self.importer.id && known.outcome() != Outcome::Abandoned)
    }

    // So that a cluster in use notices nothing of a restore that it refuses.
    async fn look(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            self.importer.step(gid, Step::Look(true)).await?;
        }
        Ok(())
    }

    async fn open_groups(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            match self.importer.step(gid, Step::Open(self.importer.config.num)).await {
                // Published in the meantime, by somebody else.
                Err(_)
                    if self.importer.place(gid, 0, ShardId(0)).await.is_ok_and(|place| place.published) => {}
                Err(error) if error.is_hopeless() => {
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
        let counts = self.groups().into_iter().map(|gid| self.count(gid));
        let mut found = Sums::default();
        for sums in futures::future::try_join_all(counts).await? {
            found.add(&sums);
        }
        // Sessions may be in several shards here, and of several there one: only keys can be compared.
        let (found, expected) = (found.data, self.manifest.sums.data);
        if found != expected {
            return Err(RestoreError::Differs {
                expected: format!("{expected:?}"),
                found: format!("{found:?}"),
            });
        }
        Ok(found.rows)
    }

    // A page at a time, so that no answer takes long. Nothing changes meanwhile.
    async fn count(&self, gid: GroupId) -> Result<Sums, RestoreError> {
        let mut sums = Sums::default();
        let mut page = Page::default();
        loop {
            let answer = self.importer.step(gid, Step::Sum(page)).await?;
            let found = Sums::from_bytes(&answer.sums);
            sums.add(&found.ok_or_else(|| Failure(format!("group {gid} does not count")))?);
            match answer.next {
                Some(next) => page = next,
                None => return Ok(sums),
            }
        }
    }

    /// The whole cluster serves the dump: decided in one command, which every group follows.
    pub async fn publish(&self) -> Result<(), RestoreError> {
        self.tell(self.step_command(RestoreStep::Publish)).await?;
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
                    match self.importer.place(gid, 0, ShardId(0)).await {
                        Ok(place) if !place.published => sleep(LOOK_INTERVAL).await,
                        // Refused: it joined later, and never knew of the restore.
                        Ok(_) | Err(RestoreError::Refused(_)) => break,
                        Err(error) => return Err(error),
                    }
                }
            }
            Ok(())
        };
        let late = |_| Failure("published, but not every group has heard of it yet: they will".to_owned());
        timeout(PUBLISH_TIMEOUT, served).await.map_err(late)?
    }

    /// The restore comes to nothing: every group begins anew, empty. Answers when they all do.
    pub async fn abandon(&self, why: &str) -> Result<(), RestoreError> {
        self.tell(RestoreCommand { why: why.to_owned(), ..self.step_command(RestoreStep::Abandon) }).await?;
        for gid in self.groups() {
            // One that does not answer hears of it when it comes back.
            let gone = async {
                while self.importer.place(gid, 0, ShardId(0)).await.is_ok() {
                    sleep(LOOK_INTERVAL).await;
                }
            };
            let _ = timeout(CONFIG_TIMEOUT, gone).await;
        }
        Ok(())
    }

    async fn tell(&self, step_command: RestoreCommand) -> Result<ChangeResponse, RestoreError> {
        tell(&self.importer.restorer, step_command).await
    }
}

/// Gives up whichever restore is open.
pub async fn give_up(restorer: &Restorer, why: &str) -> Result<(), RestoreError> {
    let step_command = RestoreCommand {
        step: RestoreStep::Abandon.into(),
        why: why.to_owned(),
        ..RestoreCommand::default()
    };
    tell(restorer, step_command).await.map(drop)
}

async fn tell(restorer: &Restorer, step_command: RestoreCommand) -> Result<ChangeResponse, RestoreError> {
    let command = Command { id: 0, epoch: 0, kind: Some(Kind::Restore(step_command)) };
    let mut last = RestoreError::Refused("the controller was not asked".to_owned());
    for attempt in 1..=TRIES {
        match restorer.job_client.propose(command.clone()).await {
            Ok(answer) => return Ok(answer),
            // What is not refused for good may pass: groups that joined a moment ago have not settled yet.
            Err(error) if may_pass(&error) => last = error.into(),
            Err(error) => return Err(error.into()),
        }
        sleep(BACKOFF.delay_after(attempt, &*restorer.env.random)).await;
    }
    Err(last)
}

fn may_pass(error: &JobRpcError) -> bool {
    matches!(error, JobRpcError::Unreachable(_) | JobRpcError::Refused { verdict: Verdict::Refused, .. })
}

async fn config_since(restorer: &Restorer, num: u64) -> Result<ShardConfig, RestoreError> {
    let mut known = restorer.topology.watch();
    let heard = known.wait_for(|known| known.config.num >= num);
    let late = |_| Failure(format!("this node has not heard of configuration {num} yet: try again"));
    let config = timeout(CONFIG_TIMEOUT, heard).await.map_err(late)?.map(|known| (*known.config).clone());
    Ok(config.map_err(|_| Failure("the node stops".to_owned()))?)
}

/// From the manifest, so that whoever restores the same dump in the same pieces means the same restore.
fn id_of(manifest: &Manifest) -> u64 {
    let mut hasher = FileHasher::default();
    hasher.update(&manifest.to_json());
    hasher.update(&[CUTS]);
    let digest = hasher.digest().0;
    digest[..8].iter().fold(0, |number: u64, byte| number << 8 | u64::from(*byte)).max(1)
}
