//! What a restore asks of the controller and of the groups. Every step may be repeated.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Command, Kind, Restore as Wish, RestoreStep};
use flotilla_cloud_migration::dump::{FileHasher, Manifest, ManifestFile, Sums};
use flotilla_cloud_migration::{Outcome, Restoring};
use flotilla_proto::kv_v1::{Code, Hint};
use flotilla_proto::migration_v1::{ChangeResponse, Verdict};
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{Page, Place, StepRequest, StepResponse};
use flotilla_types::{ConfigNum, GroupId, ShardConfig, ShardId};
use tokio::time::{sleep, timeout};

use super::spread::{CUTS, Spread};
use super::{Pieces, RestoreError};
use crate::migration::reporter::{Reporter, Unreported};
use crate::peers::Asked;
use crate::reconcile::Failure;
use crate::replicas::Replicas;

/// How often a step is tried: leaders change, and some steps wait for the disk.
const TRIES: u32 = 12;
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
    replicas: Replicas,
    reporter: Reporter,
    config: ShardConfig,
    manifest: Manifest,
    id: u64,
    published: bool,
}

impl Restore {
    /// A restore of the dump with this manifest, which is at `url`.
    ///
    /// From now on the cluster takes nothing but its rows; unless it is not empty, or takes another dump: then nothing has
    /// changed.
    pub async fn open(replicas: &Replicas, manifest: Manifest, url: &str) -> Result<Self, RestoreError> {
        let id = id_of(&manifest);
        let config = (*replicas.node().topology.now().config).clone();
        let reporter = Reporter::new(replicas.clone());
        let mut restore =
            Self { replicas: replicas.clone(), reporter, config, manifest, id, published: false };
        if !restore.is_known() {
            restore.look().await?;
        }
        let (source, url) = (restore.manifest.cluster.clone(), url.to_owned());
        let wish = Wish { restore: id, step: RestoreStep::Open.into(), url, source, ..Wish::default() };
        let opened = restore.tell(wish).await?;
        restore.config = config_since(replicas, opened.token).await?;
        restore.published = opened.count > 0;
        // Where it is published, others may have followed.
        if !restore.published {
            let (num, at) = (restore.config.num, opened.token);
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
        let mut known = self.replicas.node().jobs.watch();
        let published = |found: &Arc<Restoring>| found.id == self.id && found.outcome() == Outcome::Published;
        let heard = known.wait_for(|known| known.restoring.as_ref().is_some_and(published));
        timeout(HEAR_TIMEOUT, heard).await.is_ok()
    }

    // That it is open is known here, or may be: then the groups are not empty.
    fn is_known(&self) -> bool {
        let known = self.replicas.node().jobs.now().restoring;
        known.is_some_and(|known| known.id == self.id && known.outcome() != Outcome::Abandoned)
    }

    // So that a cluster in use notices nothing of a restore that it refuses.
    async fn look(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            self.step(gid, Step::Look(true)).await?;
        }
        Ok(())
    }

    async fn open_groups(&self) -> Result<(), RestoreError> {
        for gid in self.groups() {
            match self.step(gid, Step::Open(self.config.num)).await {
                // Published in the meantime, by somebody else.
                Err(_) if self.place(gid, 0, ShardId(0)).await.is_ok_and(|place| place.published) => {}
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

    pub(super) fn config(&self) -> &ShardConfig {
        &self.config
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    fn groups(&self) -> Vec<GroupId> {
        let mut groups: Vec<_> = self.config.owners().map(|(_, gid)| gid).collect();
        groups.sort_unstable();
        groups.dedup();
        groups
    }

    /// Restores one file, unless every shard has all of it.
    pub async fn take<P: Pieces>(
        &self,
        index: u32,
        file: &ManifestFile,
        open: impl FnOnce() -> P,
    ) -> Result<(), RestoreError> {
        match Spread::begin(self, index, ShardId(file.shard)).await? {
            Some(spread) => spread.take(open()).await,
            None => Ok(()),
        }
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
            let answer = self.step(gid, Step::Sum(page)).await?;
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
        self.tell(self.wish(RestoreStep::Publish)).await?;
        self.await_served().await
    }

    // Of this very try: somebody may have given it up, and begun the same dump anew.
    fn wish(&self, step: RestoreStep) -> Wish {
        Wish { restore: self.id, config: self.config.num, step: step.into(), ..Wish::default() }
    }

    /// Waits until every group serves what is published.
    pub async fn await_served(&self) -> Result<(), RestoreError> {
        let served = async {
            for gid in self.groups() {
                loop {
                    match self.place(gid, 0, ShardId(0)).await {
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
        self.tell(Wish { why: why.to_owned(), ..self.wish(RestoreStep::Abandon) }).await?;
        for gid in self.groups() {
            // One that does not answer hears of it when it comes back.
            let gone = async {
                while self.place(gid, 0, ShardId(0)).await.is_ok() {
                    sleep(LOOK_INTERVAL).await;
                }
            };
            let _ = timeout(CONFIG_TIMEOUT, gone).await;
        }
        Ok(())
    }

    pub(super) async fn place(
        &self,
        gid: GroupId,
        file: u32,
        shard: ShardId,
    ) -> Result<StepResponse, RestoreError> {
        self.step(gid, Step::Place(Place { file, shard: shard.get() })).await
    }

    async fn tell(&self, wish: Wish) -> Result<ChangeResponse, RestoreError> {
        tell(&self.reporter, wish).await
    }

    // Tries again what may pass: every step may be repeated.
    pub(super) async fn step(&self, gid: GroupId, step: Step) -> Result<StepResponse, RestoreError> {
        let crc32c = if let Step::Rows(rows) = &step { crc32c::crc32c(rows) } else { 0 };
        let request = StepRequest { gid: gid.get(), restore: self.id, step: Some(step), crc32c };
        let (config, peers) = (ConfigNum(self.config.num), &self.replicas.node().peers);
        let mut last = Failure(format!("group {gid} was not asked"));
        for attempt in 0..TRIES {
            match peers.ask(gid, config, |peer| peer.restore(request.clone())).await {
                Ok(answer) if answer.code() == Code::Ok => return Ok(answer),
                Ok(answer) => {
                    let said = format!("group {gid} answered {:?}: {}", answer.code(), answer.message);
                    if matches!(answer.code(), Code::Invalid | Code::OutDated | Code::TooLarge) {
                        return Err(RestoreError::Refused(said));
                    }
                    last = Failure(said);
                }
                Err(failure) => last = failure,
            }
            sleep(Duration::from_millis(50 << attempt.min(5))).await;
        }
        Err(last.into())
    }
}

/// Gives up whichever restore is open.
pub async fn give_up(replicas: &Replicas, why: &str) -> Result<(), RestoreError> {
    let wish = Wish { step: RestoreStep::Abandon.into(), why: why.to_owned(), ..Wish::default() };
    tell(&Reporter::new(replicas.clone()), wish).await.map(drop)
}

async fn tell(reporter: &Reporter, wish: Wish) -> Result<ChangeResponse, RestoreError> {
    let command = Command { id: 0, epoch: 0, kind: Some(Kind::Restore(wish)) };
    let mut last = RestoreError::Refused("the controller was not asked".to_owned());
    for attempt in 0..TRIES {
        match reporter.propose(command.clone()).await {
            Ok(answer) => return Ok(answer),
            // What is not refused for good may pass: groups that joined a moment ago have not settled yet.
            Err(error) if may_pass(&error) => last = error.into(),
            Err(error) => return Err(error.into()),
        }
        sleep(Duration::from_millis(50 << attempt.min(5))).await;
    }
    Err(last)
}

fn may_pass(error: &Unreported) -> bool {
    matches!(error, Unreported::Unreachable(_) | Unreported::Refused { verdict: Verdict::Refused, .. })
}

async fn config_since(replicas: &Replicas, num: u64) -> Result<ShardConfig, RestoreError> {
    let mut known = replicas.node().topology.watch();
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

impl Asked for StepResponse {
    fn parts(&self) -> (Code, Option<&Hint>, &str) {
        (self.code(), self.hint.as_ref(), &self.message)
    }

    // A leader that is not ready has the last word: the others only know who leads.
    fn wrong_place(&self) -> bool {
        self.code() == Code::WrongLeader
    }
}
