//! The node's cache of the latest config and the registry of nodes and groups.
//!
//! The cache only accepts higher config numbers and revisions of the node's own bootstrap, so the source of
//! an update does not matter. It is saved to a file, so that a restarted node finds its peers before any
//! controller replies. The file is not fsynced, but it has a checksum, because its contents decide which
//! replicas are opened and which are removed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_proto::bootstrap_v1::Plan;
use flotilla_proto::ctrl_v1::{Registry, ShardConfig, WatchConfigResponse};
use flotilla_raft_store::{Disk, OpenMode, blocking};
use flotilla_types::{DiskId, NodeId};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tracing::warn;

use crate::controller::bootstrap_id::PinnedBootstrap;
use crate::error::NodeError;

/// The latest config and registry that this node knows.
#[derive(Clone, Debug, Default)]
pub struct TopologySnapshot {
    /// The latest config. It has number 0 and no shards if none is known yet.
    pub config: Arc<ShardConfig>,
    /// The registry of nodes and groups. It has revision 0 if none is known yet.
    pub registry: Arc<Registry>,
}

impl TopologySnapshot {
    /// Returns whether `node` is registered with `disk`.
    pub fn is_registered(&self, node: NodeId, disk: DiskId) -> bool {
        self.registry.node(node.get()).is_some_and(|record| record.disk == disk.get())
    }

    /// Returns the advertised address of `node`, or `None` if it is not registered.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.registry.node(node.get()).map(|record| record.address.as_str())
    }
}

/// A handle to the topology cache. Cheap to clone.
#[derive(Clone)]
pub struct Topology {
    sender: Arc<watch::Sender<TopologySnapshot>>,
    has_local_source: Arc<AtomicBool>,
    bootstrap: PinnedBootstrap,
    /// Why the node is not registered, while it is not.
    waiting_reason: Arc<Mutex<Option<String>>>,
    disk: Arc<dyn Disk>,
    save_lock: Arc<Mutex<()>>,
    file: PathBuf,
}

impl std::fmt::Debug for Topology {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Topology").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Topology {
    /// Loads the cache from the data directory `dir`. If the file is missing or corrupt, the cache starts
    /// empty and is refilled from the controller.
    ///
    /// # Errors
    /// Returns [`NodeError::File`] if the file exists but cannot be read, and the errors of
    /// [`PinnedBootstrap::open`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, NodeError> {
        let file = dir.join("topology");
        let bootstrap = PinnedBootstrap::open(disk.clone(), dir)?;
        let is_own = |cached: &TopologySnapshot| cached.registry.bootstrap == bootstrap.id();
        let cached = match disk.files().read(&file) {
            Ok(bytes) => decode(bytes.into()).filter(is_own).unwrap_or_default(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => TopologySnapshot::default(),
            Err(source) => return Err(NodeError::File { operation: "read", path: file, source }),
        };
        Ok(Self {
            sender: Arc::new(watch::Sender::new(cached)),
            has_local_source: Arc::default(),
            bootstrap,
            waiting_reason: Arc::default(),
            save_lock: Arc::default(),
            disk,
            file,
        })
    }

    /// Returns the cached topology.
    pub fn current(&self) -> TopologySnapshot {
        self.sender.borrow().clone()
    }

    /// Returns the bootstrap that this node, and so this topology, belongs to.
    pub fn bootstrap(&self) -> &PinnedBootstrap {
        &self.bootstrap
    }

    /// Returns why the node is not part of a cluster yet, or `None` if it is.
    pub fn waiting_reason(&self) -> Option<String> {
        if self.bootstrap.id() == 0 {
            let reason = "the node is not initialised: run flotilla init if the cluster is new; otherwise it \
                          joins as soon as a node in --controllers answers";
            return Some(reason.to_owned());
        }
        self.waiting_reason.lock().clone()
    }

    /// Records why the node is not registered, or that it is.
    pub fn set_waiting_reason(&self, reason: Option<String>) {
        *self.waiting_reason.lock() = reason;
    }

    /// Returns the number of shards in the cluster, or 0 if it is not known yet.
    pub fn shard_count(&self) -> u32 {
        self.sender.borrow().registry.shards
    }

    /// Subscribes to changes of the cached topology.
    pub fn watch(&self) -> watch::Receiver<TopologySnapshot> {
        self.sender.subscribe()
    }

    /// Returns whether the cache is being updated directly from a local controller replica that has a leader.
    pub fn has_local_source(&self) -> bool {
        self.has_local_source.load(Ordering::Relaxed)
    }

    /// Sets the value that [`Self::has_local_source`] returns.
    pub fn set_local_source(&self, has_local_source: bool) {
        self.has_local_source.store(has_local_source, Ordering::Relaxed);
    }

    /// Stores `config` and `registry`, each only if it is newer than the cached one, and saves any change to
    /// the file. The first registry pins its bootstrap id on the disk.
    ///
    /// Returns `false`, and stores nothing, if the registry is of another bootstrap or cannot be pinned.
    pub fn update(&self, config: Option<ShardConfig>, registry: Option<Registry>) -> bool {
        if let Some(id) = registry.as_ref().map(|registry| registry.bootstrap)
            && let Err(error) = self.bootstrap.pin(&Plan { id, ..Plan::default() })
        {
            warn!(%error, "ignoring a topology update");
            return false;
        }
        let changed = self.sender.send_if_modified(|cached| {
            let config = config.filter(|new| is_newer_config(&cached.config, new));
            let registry = registry.filter(|new| new.revision > cached.registry.revision);
            let is_newer = config.is_some() || registry.is_some();
            if let Some(config) = config {
                cached.config = Arc::new(config);
            }
            if let Some(registry) = registry {
                cached.registry = Arc::new(registry);
            }
            is_newer
        });
        if changed && let Err(error) = blocking(|| self.save()) {
            warn!(
                file = %self.file.display(),
                %error,
                "failed to save the topology cache; continuing with the copy in memory"
            );
        }
        true
    }

    fn save(&self) -> std::io::Result<()> {
        // Serialize saves: they share one temporary file, and the last one must write the newest topology.
        let _guard = self.save_lock.lock();
        let cached = self.current();
        let message = WatchConfigResponse {
            config: Some((*cached.config).clone()),
            registry: Some((*cached.registry).clone()),
        };
        let temporary = self.file.with_extension("new");
        let files = self.disk.files();
        files.open(&temporary, OpenMode::Create)?.write_all_at(&encode(&message), 0)?;
        files.rename(&temporary, &self.file)
    }
}

// Config 0 also replaces an empty cache, because it carries the number of shards.
fn is_newer_config(cached: &ShardConfig, new: &ShardConfig) -> bool {
    new.num > cached.num || (cached.shards.is_empty() && !new.shards.is_empty())
}

const CRC_BYTES: usize = 4;

/// Encodes the topology file: a little-endian CRC32C, followed by the protobuf message that it covers.
pub fn encode(message: &WatchConfigResponse) -> Vec<u8> {
    let body = message.encode_to_vec();
    [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat()
}

/// Decodes the topology file. Returns `None` if it is truncated or corrupt.
pub fn decode(bytes: Bytes) -> Option<TopologySnapshot> {
    let (crc, body) = bytes.split_first_chunk::<CRC_BYTES>()?;
    let is_intact = u32::from_le_bytes(*crc) == crc32c::crc32c(body);
    let message = is_intact.then(|| WatchConfigResponse::decode(bytes.slice(CRC_BYTES..)).ok())??;
    Some(TopologySnapshot {
        config: Arc::new(message.config.unwrap_or_default()),
        registry: Arc::new(message.registry.unwrap_or_default()),
    })
}

#[cfg(test)]
mod tests {
    use flotilla_raft_store::{RocksDisk, RocksOptions};

    use super::*;

    #[test]
    fn cache_is_monotonic_persistent_and_checksummed() {
        let dir = std::env::temp_dir().join(format!("flotilla-topology-{}", std::process::id()));
        std::fs::create_dir_all(&dir).expect("temporary directory");
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let topology = Topology::open(disk.clone(), &dir).expect("open the topology cache");
        topology.update(Some(ShardConfig { num: 3, shards: vec![1, 2] }), None);
        topology.update(Some(ShardConfig { num: 2, shards: vec![9, 9] }), None);
        topology.update(None, Some(Registry { revision: 4, ..Registry::default() }));
        let reopened = || Topology::open(disk.clone(), &dir).expect("open the topology cache").current();
        assert_eq!((reopened().config.num, reopened().registry.revision), (3, 4));
        let intact = std::fs::read(dir.join("topology")).expect("read the topology file");
        for byte in 0..intact.len() {
            let mut bad = intact.clone();
            bad[byte] ^= 4;
            std::fs::write(dir.join("topology"), bad).expect("corrupt the topology file");
            assert_eq!((reopened().config.num, reopened().registry.revision), (0, 0), "byte {byte}");
        }
        std::fs::remove_dir_all(&dir).expect("remove the temporary directory");
    }
}
