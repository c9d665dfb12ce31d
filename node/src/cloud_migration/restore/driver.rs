//! Drives one restore from start to end, and streams its progress to the client.

use std::collections::BTreeMap;

use flotilla_dump::Manifest;
use flotilla_objstore::{Location, RequestOptions};
use flotilla_proto::restore_v1::{Progress, RunRequest};
use flotilla_types::GroupId;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::protocol::{Restore, give_up};
use super::readers::{FILES_AT_A_TIME, Readers};
use super::{RestoreError, Restorer};
use crate::cloud_migration::target;

/// Groups that get files at a time.
const GROUPS_AT_A_TIME: usize = 128;

type Taking<'a> = BoxFuture<'a, Result<(), RestoreError>>;

/// Starts a restore, which goes on whether or not anybody listens to its progress, and keeps its turn until it has ended.
pub fn start(
    restorer: Restorer,
    request: RunRequest,
    turn: Option<OwnedSemaphorePermit>,
) -> mpsc::Receiver<Progress> {
    let (progress, receiver) = mpsc::channel(16);
    let spawner = restorer.env.spawner.clone();
    spawner.spawn(async move {
        let _turn = turn;
        let reporter = ProgressReporter { now: Mutex::default(), to: progress.clone() };
        let ended =
            if request.abandon { abandon(&restorer).await } else { run(&restorer, request, &reporter).await };
        let last = ended.unwrap_or_else(|error| {
            tracing::warn!(code = error.code(), %error, "restore failed");
            let (failure_code, failure) = (error.code().to_owned(), error.to_string());
            Progress { failure_code, failure, retryable: error.is_retryable(), ..reporter.now() }
        });
        let _ = progress.send(last).await;
    });
    receiver
}

async fn abandon(restorer: &Restorer) -> Result<Progress, RestoreError> {
    give_up(restorer, "somebody gave it up").await?;
    tracing::info!("restore given up");
    Ok(Progress { phase: "abandoned".to_owned(), done: true, ..Progress::default() })
}

/// Where a client says that the dump is.
pub(super) fn location(request: &RunRequest) -> Location {
    let some = |text: &String| (!text.is_empty()).then(|| text.clone());
    let credentials_file = some(&request.credentials_file).map(Into::into);
    Location { url: request.url.clone(), credentials_file, external_id: some(&request.external_id) }
}

async fn run(
    restorer: &Restorer,
    request: RunRequest,
    reporter: &ProgressReporter,
) -> Result<Progress, RestoreError> {
    reporter.phase("check").await;
    let target = target::at(&restorer.env, &location(&request), RequestOptions::default())?;
    let manifest = target.manifest().await?;
    reporter.begin(&manifest);
    target.look(&manifest).await?;
    reporter.phase("open").await;
    let restore = Restore::open(restorer, manifest, &request.url).await?;
    if restore.was_published() {
        restore.await_served().await?;
        return Ok(Progress { phase: "done before".to_owned(), done: true, ..reporter.now() });
    }
    let readers = Readers::new(restore.importer(), request, &target);
    match carry(&restore, &readers, reporter).await {
        Err(error) if error.is_hopeless() => undo(&restore, reporter, error).await,
        // Whether that was published is not known.
        Err(error) if reporter.now().phase == "publish" => Err(error),
        ended => ended.map_err(|error| RestoreError::LeftOpen(error.into())),
    }
}

/// The cluster begins anew; unless somebody who was faster has published the very same.
async fn undo(
    restore: &Restore,
    reporter: &ProgressReporter,
    error: RestoreError,
) -> Result<Progress, RestoreError> {
    let abandoned = restore.abandon(&error.to_string()).await;
    if abandoned.is_err() && restore.heard_published().await {
        restore.await_served().await?;
        return Ok(Progress { phase: "done".to_owned(), done: true, ..reporter.now() });
    }
    tracing::warn!(%error, "restore given up");
    abandoned.and(Err(error))
}

async fn carry(
    restore: &Restore,
    readers: &Readers<'_>,
    reporter: &ProgressReporter,
) -> Result<Progress, RestoreError> {
    reporter.phase("restore").await;
    tracing::info!(
        cluster = restore.manifest().cluster,
        files = restore.manifest().files.len(),
        "restore begun"
    );
    take_all(restore, readers, reporter).await?;
    reporter.phase("count").await;
    let keys = restore.verify().await?;
    reporter.phase("publish").await;
    restore.publish().await?;
    let (cluster, files_read_by_leaders) = (&restore.manifest().cluster, readers.by_leaders());
    tracing::info!(keys, cluster, files_read_by_leaders, "restore published");
    Ok(Progress { phase: "done".to_owned(), keys, done: true, ..reporter.now() })
}

/// All groups at once: each commits and applies one thing after another, and in the manifest's order the others would wait for it.
async fn take_all(
    restore: &Restore,
    readers: &Readers<'_>,
    reporter: &ProgressReporter,
) -> Result<(), RestoreError> {
    let importer = restore.importer();
    // Boxed: a future that borrows what is iterated here could not change threads otherwise.
    let mut groups: BTreeMap<Option<GroupId>, Vec<Taking<'_>>> = BTreeMap::new();
    for (file, index) in restore.manifest().files.iter().zip(0..) {
        let gid = importer.heirs(file).next().map(|shard| importer.config.owner(shard));
        groups.entry(gid).or_default().push(Box::pin(async move {
            // Boxed: large, and there are thousands that have not begun.
            Box::pin(readers.take(index, file)).await?;
            reporter.file(file.length).await;
            Ok(())
        }));
    }
    let groups = groups.into_values().map(|files| at_a_time(files, FILES_AT_A_TIME)).collect();
    at_a_time(groups, GROUPS_AT_A_TIME).await
}

fn at_a_time(all: Vec<Taking<'_>>, most: usize) -> Taking<'_> {
    Box::pin(stream::iter(all).buffer_unordered(most).try_collect())
}

/// Tells how far it is.
struct ProgressReporter {
    now: Mutex<Progress>,
    to: mpsc::Sender<Progress>,
}

impl ProgressReporter {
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
