//! Drives one restore for a client, and says how far it is.

use std::collections::BTreeMap;

use flotilla_backup::{Location, Patience, Target};
use flotilla_cloud_migration::dump::{Manifest, ManifestFile};
use flotilla_proto::restore_v1::{Progress, RunRequest};
use flotilla_shardkv::export::heirs;
use flotilla_types::{GroupId, ShardId};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::groups::{Restore, give_up};
use super::{Pieces, RestoreError};
use crate::migration::target;
use crate::replicas::Replicas;

/// Files at a time: the memory of a restore is so many times some megabytes, whatever the dump's size.
const FILES_AT_A_TIME: usize = 6;

/// Starts a restore, which goes on whether or not anybody listens to its progress, and keeps its turn until it has ended.
pub fn start(
    replicas: Replicas,
    request: RunRequest,
    turn: Option<OwnedSemaphorePermit>,
) -> mpsc::Receiver<Progress> {
    let (progress, receiver) = mpsc::channel(16);
    let spawner = replicas.node().env.spawner.clone();
    spawner.spawn(async move {
        let _turn = turn;
        let teller = Teller { now: Mutex::default(), to: progress.clone() };
        let ended =
            if request.abandon { abandon(&replicas).await } else { run(&replicas, request, &teller).await };
        let last = ended.unwrap_or_else(|error| {
            tracing::warn!(code = error.code(), %error, "restore failed");
            let (failure_code, failure) = (error.code().to_owned(), error.to_string());
            Progress { failure_code, failure, retryable: error.is_retryable(), ..teller.now() }
        });
        let _ = progress.send(last).await;
    });
    receiver
}

async fn abandon(replicas: &Replicas) -> Result<Progress, RestoreError> {
    give_up(replicas, "somebody gave it up").await?;
    tracing::info!("restore given up");
    Ok(Progress { phase: "abandoned".to_owned(), done: true, ..Progress::default() })
}

async fn run(replicas: &Replicas, request: RunRequest, teller: &Teller) -> Result<Progress, RestoreError> {
    let RunRequest { url, credentials_file, external_id, .. } = request;
    let some = |text: String| (!text.is_empty()).then_some(text);
    let credentials_file = some(credentials_file).map(Into::into);
    let location = Location { url: url.clone(), credentials_file, external_id: some(external_id) };
    teller.phase("check").await;
    let target = target::at(replicas, &location, Patience::default())?;
    let manifest = target.manifest().await?;
    teller.begin(&manifest);
    target.look(&manifest).await?;
    teller.phase("open").await;
    let restore = Restore::open(replicas, manifest, &url).await?;
    if restore.was_published() {
        restore.await_served().await?;
        return Ok(Progress { phase: "done before".to_owned(), done: true, ..teller.now() });
    }
    match carry(&restore, &target, teller).await {
        Err(error) if error.is_hopeless() => undo(&restore, teller, error).await,
        // Whether that was published is not known.
        Err(error) if teller.now().phase == "publish" => Err(error),
        ended => ended.map_err(|error| RestoreError::LeftOpen(error.into())),
    }
}

/// The cluster begins anew; unless somebody who was faster has published the very same.
async fn undo(restore: &Restore, teller: &Teller, error: RestoreError) -> Result<Progress, RestoreError> {
    let abandoned = restore.abandon(&error.to_string()).await;
    if abandoned.is_err() && restore.heard_published().await {
        restore.await_served().await?;
        return Ok(Progress { phase: "done".to_owned(), done: true, ..teller.now() });
    }
    tracing::warn!(%error, "restore given up");
    abandoned.and(Err(error))
}

async fn carry(restore: &Restore, target: &Target, teller: &Teller) -> Result<Progress, RestoreError> {
    teller.phase("restore").await;
    tracing::info!(
        cluster = restore.manifest().cluster,
        files = restore.manifest().files.len(),
        "restore begun"
    );
    take_all(restore, teller, |file| target.read_file(file)).await?;
    teller.phase("count").await;
    let keys = restore.verify().await?;
    teller.phase("publish").await;
    restore.publish().await?;
    tracing::info!(keys, cluster = restore.manifest().cluster, "restore published");
    Ok(Progress { phase: "done".to_owned(), keys, done: true, ..teller.now() })
}

async fn take_all<P: Pieces>(
    restore: &Restore,
    teller: &Teller,
    read: impl Fn(&ManifestFile) -> P + Sync,
) -> Result<(), RestoreError> {
    let (read, files) = (&read, &restore.manifest().files);
    let order = in_turns(files.iter().map(|file| group_of(restore, file)));
    // Boxed: a future that borrows what is iterated here could not change threads otherwise.
    let taken: Vec<BoxFuture<'_, Result<(), RestoreError>>> = order
        .into_iter()
        .map(|index| -> BoxFuture<'_, Result<(), RestoreError>> {
            let file = &files[index as usize];
            Box::pin(async move {
                restore.take(index, file, || read(file)).await?;
                teller.file(file.length).await;
                Ok(())
            })
        })
        .collect();
    stream::iter(taken).buffer_unordered(FILES_AT_A_TIME).try_collect().await
}

/// The group that takes a file's rows, or the first of several.
fn group_of(restore: &Restore, file: &ManifestFile) -> GroupId {
    let config = restore.config();
    let shards = u32::try_from(config.shards.len()).expect("at most 16384");
    let heir = heirs(ShardId(file.shard), restore.manifest().shards, shards).next();
    heir.map_or(GroupId::NOBODY, |shard| config.owner(shard))
}

/// In which order to take files that go to these groups: the groups take turns. Neighbouring shards mostly belong to one group,
/// which commits and applies one thing after another, and in the manifest's order the others would wait for it.
fn in_turns(groups: impl Iterator<Item = GroupId>) -> Vec<u32> {
    let mut before: BTreeMap<GroupId, u32> = BTreeMap::new();
    let in_group = groups.zip(0u32..).map(|(gid, index)| {
        let turn = before.entry(gid).or_default();
        *turn += 1;
        (*turn, index)
    });
    let mut turns: Vec<(u32, u32)> = in_group.collect();
    turns.sort_unstable();
    turns.into_iter().map(|(_, index)| index).collect()
}

/// Tells how far it is.
struct Teller {
    now: Mutex<Progress>,
    to: mpsc::Sender<Progress>,
}

impl Teller {
    /// What there is to do is known.
    fn begin(&self, manifest: &Manifest) {
        let mut now = self.now.lock();
        now.files_total = manifest.files.len() as u64;
        (now.bytes_total, now.keys) = (manifest.bytes, manifest.sums.data.rows);
    }

    fn now(&self) -> Progress {
        self.now.lock().clone()
    }

    async fn phase(&self, phase: &str) {
        phase.clone_into(&mut self.now.lock().phase);
        self.tell().await;
    }

    async fn file(&self, bytes: u64) {
        {
            let mut now = self.now.lock();
            now.files += 1;
            now.bytes += bytes;
        }
        self.tell().await;
    }

    // Whether anybody listens makes no difference.
    async fn tell(&self) {
        let now = self.now();
        let _ = self.to.send(now).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_take_turns_and_every_file_has_one() {
        let groups = [1, 1, 1, 2, 2, 3].map(GroupId);
        assert_eq!(in_turns(groups.into_iter()), [0, 3, 5, 1, 4, 2]);
    }
}
