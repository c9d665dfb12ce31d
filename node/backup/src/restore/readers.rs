//! Delegates each large file to the node that leads the group which imports it.
//!
//! The file then crosses the network only compressed, and all nodes read in parallel. Delegation is only an
//! optimisation: afterwards the driver queries the shards' progress and imports any missing batches itself,
//! so only the driver's errors fail a restore.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_backup_rows::FileBatcher;
use flotilla_dump::ManifestFile;
use flotilla_env::progress;
use flotilla_node_base::limits::restore_files;
use flotilla_node_data::replica::reconciler::ActionError;
use flotilla_proto::restore_v1::{KeepAlive, ReadFileRequest, RunRequest};
use flotilla_types::limits::{KEY_BYTES_MAX, SHARDS_MAX};
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::RestoreError;
use super::dump::Dump;
use super::importer::{FileImport, Importer};
use super::location;
use crate::BackupContext;
use crate::file_permits::{FILE_PERMITS, permits_for};
use crate::target;

/// The number of ordinary files that a node reads concurrently for one restore. Each buffers some megabytes,
/// so this bounds the memory use regardless of the dump's size.
pub const CONCURRENT_FILES_MAX: usize = 6;
/// A large file counts as two ordinary ones.
const LARGE_FILE_PERMITS: u32 = 2 * FILE_PERMITS as u32;
/// A file is large if its uncompressed size is at least this multiple of `bulk_bytes_min`, which makes 8 MiB
/// by default. A smaller file is not worth another connection to the object store.
const LARGE_FILE_SSTS_MIN: u64 = 16;
/// The maximum size of a file's manifest entry: two hex-encoded keys and the remaining fields.
const MANIFEST_ENTRY_BYTES_MAX: usize = 4 * KEY_BYTES_MAX + 4096;
/// How often a node that reads a delegated file sends a heartbeat to the driver.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the driver waits for a heartbeat before it reads the file itself.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the driver delegates no files to a node after a failure.
const FAILURE_COOLDOWN: Duration = Duration::from_secs(30);

/// The nodes that read files for one driver, including the driver's own node.
pub(super) struct ReaderPool<'r> {
    importer: &'r Importer,
    dump: &'r Dump,
    /// The state of each reader, by address.
    nodes: Mutex<BTreeMap<String, ReaderNode>>,
    delegated_files: AtomicU64,
}

struct ReaderNode {
    permits: Arc<Semaphore>,
    cooldown_until: Option<Instant>,
}

impl<'r> ReaderPool<'r> {
    pub fn new(importer: &'r Importer, dump: &'r Dump) -> Self {
        Self { importer, dump, nodes: Mutex::default(), delegated_files: AtomicU64::new(0) }
    }

    /// Returns the number of files that were delegated successfully.
    pub fn delegated_files(&self) -> u64 {
        self.delegated_files.load(Ordering::Relaxed)
    }

    /// Imports one file, unless all of its target shards have already imported it.
    ///
    /// # Errors
    /// Fails if this node cannot read the file, or a group is unreachable or refuses a batch. A failed
    /// delegation is only logged.
    pub async fn import_file(&self, index: u32, file: &ManifestFile) -> Result<(), RestoreError> {
        let context = &self.importer.context;
        let is_large = file.raw_bytes / LARGE_FILE_SSTS_MIN >= context.options.settings.bulk_bytes_min as u64;
        let begin = || FileImport::begin(self.importer, self.dump.manifest.shards, index, file);
        if is_large {
            let Some(import) = begin().await? else { return Ok(()) };
            // `begin` has just queried the group, so its preferred address is the current leader.
            if let Some(leader) = context.peers.preferred_address(import.main_group()) {
                self.delegate(&leader, index, file).await;
            }
        }
        let Some(import) = begin().await? else { return Ok(()) };
        let permits = if is_large { LARGE_FILE_PERMITS } else { permits_for(file.raw_bytes) };
        let _permit = self.acquire_permits(&context.identity.peer_address, permits).await;
        import.run(&self.dump.target).await
    }

    async fn acquire_permits(&self, address: &str, count: u32) -> OwnedSemaphorePermit {
        let files_max = CONCURRENT_FILES_MAX.min(restore_files(&self.importer.context.options.settings));
        let new = || ReaderNode {
            permits: Arc::new(Semaphore::new(files_max * FILE_PERMITS)),
            cooldown_until: None,
        };
        let permits = self.nodes.lock().entry(address.to_owned()).or_insert_with(new).permits.clone();
        permits.acquire_many_owned(count).await.expect("the semaphore is never closed")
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
        let hint = "the restore continues more slowly; check that the node is running, has the credentials \
            and can reach the object store";
        tracing::warn!(
            address,
            file = file.key,
            %error,
            cooldown_s = FAILURE_COOLDOWN.as_secs(),
            hint,
            "delegated read failed; the driver reads that node's files during the cooldown"
        );
        if let Some(reader) = self.nodes.lock().get_mut(address) {
            reader.cooldown_until = Some(Instant::now() + FAILURE_COOLDOWN);
        }
    }

    async fn request_read(&self, address: &str, index: u32, file: &ManifestFile) -> Result<(), ActionError> {
        let target::RequestedLocation { url, credentials, external_id } = self.dump.location.clone();
        let request = ReadFileRequest {
            dump: Some(RunRequest { url, credentials, external_id, ..RunRequest::default() }),
            restore: self.importer.id,
            config: self.importer.config.num,
            batching_version: FileBatcher::VERSION.into(),
            shards: self.dump.manifest.shards,
            index,
            file: file.to_json().into(),
        };
        let last_progress = || self.importer.context.peers.last_progress(address);
        let timed_out = || ActionError(format!("no heartbeat for {} s", HEARTBEAT_TIMEOUT.as_secs()));
        let failed = |status: Status| ActionError(status.message().to_owned());
        let call = self.importer.context.peers.connect(address)?.open(request);
        let mut heartbeats = progress::timeout(HEARTBEAT_TIMEOUT, last_progress, call)
            .await
            .ok_or_else(timed_out)?
            .map_err(failed)?;
        while progress::timeout(HEARTBEAT_TIMEOUT, last_progress, heartbeats.message())
            .await
            .ok_or_else(timed_out)?
            .map_err(failed)?
            .is_some()
        {}
        Ok(())
    }
}

/// Imports a file on behalf of the driver, and returns a stream of heartbeats. The stream ends when the file
/// is imported, or with an error. Dropping the stream cancels the import.
pub fn serve_read_file(
    context: BackupContext,
    request: ReadFileRequest,
    permit: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<KeepAlive, Status>> + Send {
    let import = Box::pin(async move {
        let _permit = permit;
        match context
            .replicas
            .shutdown_token()
            .run_until_cancelled(Box::pin(import_delegated_file(&context, request)))
            .await
        {
            Some(result) => result.map_err(|error| Status::aborted(error.to_string())),
            None => Err(Status::unavailable("the node is shutting down")),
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

async fn import_delegated_file(
    context: &BackupContext,
    request: ReadFileRequest,
) -> Result<(), RestoreError> {
    let ReadFileRequest { dump, restore, config: num, batching_version, shards, index, file } = request;
    if batching_version != u32::from(FileBatcher::VERSION) || shards > SHARDS_MAX {
        let message = format!(
            "unsupported batching version {batching_version} or shard count {shards}: this node supports \
             version {} and at most {SHARDS_MAX} shards",
            FileBatcher::VERSION
        );
        return Err(RestoreError::Refused(message));
    }
    // Bound the entry's size before parsing it, because error messages quote it.
    if file.len() > MANIFEST_ENTRY_BYTES_MAX {
        let message = format!(
            "the file's manifest entry has {} bytes; the limit is {MANIFEST_ENTRY_BYTES_MAX}",
            file.len()
        );
        return Err(RestoreError::Refused(message));
    }
    let file = ManifestFile::from_json(&file, shards);
    let file = file.map_err(|error| RestoreError::Refused(error.to_string()))?;
    let config = (*context.topology.current().config).clone();
    if config.num != num {
        return Err(RestoreError::Refused(format!(
            "this node is at config {}, but the restore is at config {num}",
            config.num
        )));
    }
    let importer = Importer { context: context.clone(), id: restore, config };
    // This fails unless the restore is open, so no other request can make the node contact an object store.
    let Some(import) = FileImport::begin(&importer, shards, index, &file).await? else { return Ok(()) };
    // Fail fast: the driver falls back to reading the file itself, with the full retry policy.
    let target =
        target::open_location(&context.env, &location(&dump.unwrap_or_default()), target::FAIL_FAST)?;
    import.run(&target).await
}
