//! Delegates each large file to the node that leads the group which imports it.
//!
//! The file then crosses the network only compressed, and all nodes read in parallel. Delegation is only an
//! optimisation: afterwards the driver asks the shards what they have and imports the rest itself, so only
//! the driver's errors fail a restore.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_dump::ManifestFile;
use flotilla_objstore::Target;
use flotilla_proto::restore_v1::{Beat, ReadFileRequest, RunRequest};
use flotilla_types::limits::{KEY_BYTES_MAX, SHARDS_MAX};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::driver::location;
use super::importer::Importer;
use super::repartition::{CUTS, Repartitioner};
use super::{RestoreError, Restorer};
use crate::cloud_migration::target;
use crate::replica::reconciler::Failure;

/// Files that a node reads at a time: the memory of a restore is so many times some megabytes, whatever the dump's size.
pub const FILES_AT_A_TIME: usize = 6;
/// A large file counts as so many.
const LARGE_TURNS: u32 = 2;
/// A file is large from so many times the rows that make a table (8 MiB). A smaller one is not worth another connection to the store.
const LARGE_TABLES: u64 = 16;
/// The most that a manifest says of one file, in bytes: two keys in hexadecimal digits, and a little.
const ENTRY_BYTES_MAX: usize = 4 * KEY_BYTES_MAX + 4096;
/// How often a node that reads for another says so.
const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long it may be silent.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long it is not asked again after it failed.
const REST: Duration = Duration::from_secs(30);

/// The nodes that read for one driver, itself among them.
pub(super) struct Readers<'r> {
    importer: &'r Importer,
    dump: RunRequest,
    target: &'r Target,
    /// By address.
    nodes: Mutex<BTreeMap<String, Reader>>,
    by_leaders: AtomicU64,
}

struct Reader {
    turns: Arc<Semaphore>,
    rests_until: Option<Instant>,
}

impl<'r> Readers<'r> {
    /// For the dump that a client named, which is `target`.
    pub fn new(importer: &'r Importer, dump: RunRequest, target: &'r Target) -> Self {
        Self { importer, dump, target, nodes: Mutex::default(), by_leaders: AtomicU64::new(0) }
    }

    /// How many files the driver did not have to read.
    pub fn by_leaders(&self) -> u64 {
        self.by_leaders.load(Ordering::Relaxed)
    }

    /// Restores one file, unless every shard has all of it.
    pub async fn take(&self, index: u32, file: &ManifestFile) -> Result<(), RestoreError> {
        let restorer = &self.importer.restorer;
        let is_large = file.raw_bytes / LARGE_TABLES >= restorer.bulk_bytes_min as u64;
        if is_large {
            let Some(repartitioner) = Repartitioner::begin(self.importer, index, file).await? else {
                return Ok(());
            };
            // It has just answered.
            if let Some(leader) = repartitioner.group().and_then(|gid| restorer.peers.favourite(gid)) {
                self.leave_to(&leader, index, file).await;
            }
        }
        let Some(repartitioner) = Repartitioner::begin(self.importer, index, file).await? else {
            return Ok(());
        };
        let _turn = self.turns(&restorer.address, if is_large { LARGE_TURNS } else { 1 }).await;
        repartitioner.take(self.target.read_file(file)).await
    }

    async fn turns(&self, address: &str, count: u32) -> OwnedSemaphorePermit {
        let new = || Reader { turns: Arc::new(Semaphore::new(FILES_AT_A_TIME)), rests_until: None };
        let turns = self.nodes.lock().entry(address.to_owned()).or_insert_with(new).turns.clone();
        turns.acquire_many_owned(count).await.expect("never closed")
    }

    async fn leave_to(&self, address: &str, index: u32, file: &ManifestFile) {
        let _turn = self.turns(address, LARGE_TURNS).await;
        if self.nodes.lock()[address].rests_until.is_some_and(|until| until > Instant::now()) {
            return;
        }
        let Err(error) = self.ask(address, index, file).await else {
            self.by_leaders.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let next = "it is only slower: see that the node runs, has the credentials and reaches the store";
        tracing::warn!(address, file = file.key, %error, for_s = REST.as_secs(), next, "a node does not read its files of the restore: this one does for a while");
        if let Some(reader) = self.nodes.lock().get_mut(address) {
            reader.rests_until = Some(Instant::now() + REST);
        }
    }

    async fn ask(&self, address: &str, index: u32, file: &ManifestFile) -> Result<(), Failure> {
        let request = ReadFileRequest {
            dump: Some(self.dump.clone()),
            restore: self.importer.id,
            config: self.importer.config.num,
            cuts: CUTS.into(),
            shards: self.importer.dumped_shards,
            index,
            file: file.to_json().into(),
        };
        let silent = |_| Failure(format!("silent for {} s", SILENCE_MAX.as_secs()));
        let failed = |status: Status| Failure(status.message().to_owned());
        let asked = self.importer.restorer.peers.peer(address)?.read_file(request);
        let mut beats = timeout(SILENCE_MAX, asked).await.map_err(silent)?.map_err(failed)?;
        while timeout(SILENCE_MAX, beats.message()).await.map_err(silent)?.map_err(failed)?.is_some() {}
        Ok(())
    }
}

/// Reads a file for the node that drives, for as long as the beats are listened to. They end when the shards have it.
pub fn read_file(
    restorer: Restorer,
    request: ReadFileRequest,
    turn: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<Beat, Status>> + Send {
    let reading = Box::pin(async move {
        let _turn = turn;
        match restorer.replicas.stopping().run_until_cancelled(read(&restorer, request)).await {
            Some(read) => read.map_err(|error| Status::aborted(error.to_string())),
            None => Err(Status::unavailable("the node stops")),
        }
    });
    let beats = stream::unfold(Some(reading), |reading| async move {
        let mut reading = reading?;
        match timeout(BEAT_INTERVAL, &mut reading).await {
            Err(_) => Some((Ok(Beat {}), Some(reading))),
            Ok(read) => Some((Err(read.err()?), None)),
        }
    });
    beats.fuse()
}

async fn read(restorer: &Restorer, request: ReadFileRequest) -> Result<(), RestoreError> {
    let ReadFileRequest { dump, restore, config: num, cuts, shards, index, file } = request;
    if cuts != u32::from(CUTS) || shards > SHARDS_MAX {
        let message =
            format!("cuts {cuts} of {shards} shards: this node knows cuts {CUTS}, of {SHARDS_MAX} at most");
        return Err(RestoreError::Refused(message));
    }
    // Errors quote it.
    if file.len() > ENTRY_BYTES_MAX {
        let message = format!("{} bytes describe the file, {ENTRY_BYTES_MAX} may", file.len());
        return Err(RestoreError::Refused(message));
    }
    let file = ManifestFile::from_json(&file, shards);
    let file = file.map_err(|error| RestoreError::Refused(error.to_string()))?;
    let config = (*restorer.topology.now().config).clone();
    if config.num != num {
        return Err(RestoreError::Refused(format!(
            "this node is at configuration {}, not {num}",
            config.num
        )));
    }
    let importer = Importer { restorer: restorer.clone(), id: restore, config, dumped_shards: shards };
    // The store is not touched unless this restore is open.
    let Some(repartitioner) = Repartitioner::begin(&importer, index, &file).await? else { return Ok(()) };
    // Patience is the driver's matter.
    let target = target::at(&restorer.env, &location(&dump.unwrap_or_default()), target::HASTE)?;
    repartitioner.take(target.read_file(&file)).await
}
