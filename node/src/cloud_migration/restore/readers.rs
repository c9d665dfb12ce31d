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
use flotilla_proto::restore_v1::{KeepAlive, ReadFileRequest, RunRequest};
use flotilla_types::limits::{KEY_BYTES_MAX, SHARDS_MAX};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::driver::location;
use super::importer::Importer;
use super::repartition::{BATCHING_VERSION, Repartitioner};
use super::{RestoreError, Restorer};
use crate::cloud_migration::target;
use crate::replica::reconciler::ActionError;

/// Files that a node reads at a time: the memory of a restore is so many times some megabytes, whatever the dump's size.
pub const CONCURRENT_FILES_MAX: usize = 6;
/// A large file counts as so many.
const LARGE_FILE_PERMITS: u32 = 2;
/// A file is large from so many times the rows that make a table (8 MiB). A smaller one is not worth another connection to the store.
const LARGE_FILE_SSTS_MIN: u64 = 16;
/// The most that a manifest says of one file, in bytes: two keys in hexadecimal digits, and a little.
const MANIFEST_ENTRY_BYTES_MAX: usize = 4 * KEY_BYTES_MAX + 4096;
/// How often a node that reads for another says so.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long it may be silent.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it is not asked again after it failed.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(30);

/// The nodes that read for one driver, itself among them.
pub(super) struct ReaderPool<'r> {
    importer: &'r Importer,
    dump: RunRequest,
    target: &'r Target,
    /// By address.
    nodes: Mutex<BTreeMap<String, ReaderNode>>,
    delegated_files: AtomicU64,
}

struct ReaderNode {
    permits: Arc<Semaphore>,
    cooldown_until: Option<Instant>,
}

impl<'r> ReaderPool<'r> {
    /// For the dump that a client named, which is `target`.
    pub fn new(importer: &'r Importer, dump: RunRequest, target: &'r Target) -> Self {
        Self { importer, dump, target, nodes: Mutex::default(), delegated_files: AtomicU64::new(0) }
    }

    /// How many files the driver did not have to read.
    pub fn delegated_files(&self) -> u64 {
        self.delegated_files.load(Ordering::Relaxed)
    }

    /// Restores one file, unless every shard has all of it.
    pub async fn import_file(&self, index: u32, file: &ManifestFile) -> Result<(), RestoreError> {
        let restorer = &self.importer.restorer;
        let is_large = file.raw_bytes / LARGE_FILE_SSTS_MIN >= restorer.bulk_bytes_min as u64;
        if is_large {
            let Some(repartitioner) = Repartitioner::begin(self.importer, index, file).await? else {
                return Ok(());
            };
            // It has just answered.
            if let Some(leader) =
                repartitioner.main_group().and_then(|gid| restorer.peers.preferred_address(gid))
            {
                self.delegate(&leader, index, file).await;
            }
        }
        let Some(repartitioner) = Repartitioner::begin(self.importer, index, file).await? else {
            return Ok(());
        };
        let _permit =
            self.acquire_permits(&restorer.address, if is_large { LARGE_FILE_PERMITS } else { 1 }).await;
        repartitioner.import(self.target.read_file(file)).await
    }

    async fn acquire_permits(&self, address: &str, count: u32) -> OwnedSemaphorePermit {
        let new =
            || ReaderNode { permits: Arc::new(Semaphore::new(CONCURRENT_FILES_MAX)), cooldown_until: None };
        let permits = self.nodes.lock().entry(address.to_owned()).or_insert_with(new).permits.clone();
        permits.acquire_many_owned(count).await.expect("never closed")
    }

    async fn delegate(&self, address: &str, index: u32, file: &ManifestFile) {
        let _permit = self.acquire_permits(address, LARGE_FILE_PERMITS).await;
        if self.nodes.lock()[address].cooldown_until.is_some_and(|until| until > Instant::now()) {
            return;
        }
        let Err(error) = self.request_read(address, index, file).await else {
            self.delegated_files.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let next = "it is only slower: see that the node runs, has the credentials and reaches the store";
        tracing::warn!(address, file = file.key, %error, for_s = FAILURE_COOLDOWN.as_secs(), next, "a node does not read its files of the restore: this one does for a while");
        if let Some(reader) = self.nodes.lock().get_mut(address) {
            reader.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
        }
    }

    async fn request_read(&self, address: &str, index: u32, file: &ManifestFile) -> Result<(), ActionError> {
        let request = ReadFileRequest {
            dump: Some(self.dump.clone()),
            restore: self.importer.id,
            config: self.importer.config.num,
            batching_version: BATCHING_VERSION.into(),
            shards: self.importer.dumped_shards,
            index,
            file: file.to_json().into(),
        };
        let timed_out = |_| ActionError(format!("silent for {} s", HEARTBEAT_TIMEOUT.as_secs()));
        let failed = |status: Status| ActionError(status.message().to_owned());
        let call = self.importer.restorer.peers.connect(address)?.read_file(request);
        let mut heartbeats = timeout(HEARTBEAT_TIMEOUT, call).await.map_err(timed_out)?.map_err(failed)?;
        while timeout(HEARTBEAT_TIMEOUT, heartbeats.message())
            .await
            .map_err(timed_out)?
            .map_err(failed)?
            .is_some()
        {}
        Ok(())
    }
}

/// Reads a file for the node that drives, for as long as the beats are listened to. They end when the shards have it.
pub fn serve_read_file(
    restorer: Restorer,
    request: ReadFileRequest,
    permit: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<KeepAlive, Status>> + Send {
    let import = Box::pin(async move {
        let _permit = permit;
        match restorer
            .replicas
            .shutdown_token()
            .run_until_cancelled(import_delegated_file(&restorer, request))
            .await
        {
            Some(result) => result.map_err(|error| Status::aborted(error.to_string())),
            None => Err(Status::unavailable("the node stops")),
        }
    });
    let heartbeats = stream::unfold(Some(import), |import| async move {
        let mut import = import?;
        match timeout(HEARTBEAT_INTERVAL, &mut import).await {
            Err(_) => Some((Ok(KeepAlive {}), Some(import))),
            Ok(result) => Some((Err(result.err()?), None)),
        }
    });
    heartbeats.fuse()
}

async fn import_delegated_file(restorer: &Restorer, request: ReadFileRequest) -> Result<(), RestoreError> {
    let ReadFileRequest { dump, restore, config: num, batching_version, shards, index, file } = request;
    if batching_version != u32::from(BATCHING_VERSION) || shards > SHARDS_MAX {
        let message = format!(
            "cuts {batching_version} of {shards} shards: this node knows cuts {BATCHING_VERSION}, of {SHARDS_MAX} at most"
        );
        return Err(RestoreError::Refused(message));
    }
    // Errors quote it.
    if file.len() > MANIFEST_ENTRY_BYTES_MAX {
        let message = format!("{} bytes describe the file, {MANIFEST_ENTRY_BYTES_MAX} may", file.len());
        return Err(RestoreError::Refused(message));
    }
    let file = ManifestFile::from_json(&file, shards);
    let file = file.map_err(|error| RestoreError::Refused(error.to_string()))?;
    let config = (*restorer.topology.current().config).clone();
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
    let target =
        target::open_location(&restorer.env, &location(&dump.unwrap_or_default()), target::FAIL_FAST)?;
    repartitioner.import(target.read_file(&file)).await
}
