//! The node's cache of the latest config and the registry of nodes and groups.
//!
//! The cache only accepts higher config numbers and revisions of the node's own bootstrap, so the source of
//! an update does not matter. It is saved to a file, so that a restarted node finds its peers before any
//! controller replies. The file is fsynced only for a new cluster version, which decides the releases that
//! may start on it. It has a checksum, because its contents decide which replicas are opened and removed.
//!
//! The access rules have their own revision and their own file, which is fsynced. A node that knows no rules
//! cannot tell old ones from new ones, so it takes its first rules only from the controller's leader.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotilla_proto::bootstrap_v1::Plan;
use flotilla_proto::ctrl_v1::{AccessRules, Registry, ShardConfig, WatchConfigResponse};
use flotilla_raft_store::{Disk, OpenMode, Store, blocking, write_durably};
use flotilla_server::auth::Access;
use flotilla_types::cluster_version::{SupportedVersions, is_finalization};
use flotilla_types::{DiskId, NodeId};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tracing::warn;

use crate::controller::access_file::{AccessFile, FileState};
use crate::controller::bootstrap_id::PinnedBootstrap;
use crate::controller::change_ages::ChangeAges;
use crate::error::NodeError;

const FILE_NAME: &str = "topology";

/// The latest config and registry that this node knows.
#[derive(Clone, Debug, Default)]
pub struct TopologySnapshot {
    /// The latest config. It has number 0 and no shards if none is known yet.
    pub config: Arc<ShardConfig>,
    /// The registry of nodes and groups. It has revision 0 if none is known yet.
    pub registry: Arc<Registry>,
    /// The users, roles and revoked certificates, or `None` if this node knows none yet.
    pub access: Option<Arc<AccessRules>>,
}

impl TopologySnapshot {
    /// Returns the revision of the access rules, or `None` if this node knows none.
    pub fn access_revision(&self) -> Option<u64> {
        self.access.as_ref().map(|rules| rules.revision)
    }

    /// Returns whether `node` is registered with `disk`.
    pub fn is_registered(&self, node: NodeId, disk: DiskId) -> bool {
        self.registry.node(node.get()).is_some_and(|record| record.disk == disk.get())
    }

    /// Returns the address at which this node calls `node`, or `None` if it is not registered.
    pub fn peer_address(&self, node: NodeId) -> Option<&str> {
        self.registry.node(node.get()).map(|record| record.peer_address.as_str())
    }

    /// Returns the address at which clients call `node`, or `None` if it is not registered.
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.registry.node(node.get()).map(|record| record.address.as_str())
    }
}

/// A handle to the topology cache. Cheap to clone.
#[derive(Clone)]
pub struct Topology {
    sender: Arc<watch::Sender<TopologySnapshot>>,
    bootstrap: PinnedBootstrap,
    /// Why the node is not registered, while it is not.
    waiting_reason: Arc<Mutex<Option<String>>>,
    change_ages: Arc<Mutex<ChangeAges>>,
    disk: Arc<dyn Disk>,
    save_lock: Arc<Mutex<()>>,
    file: PathBuf,
    access: Arc<Mutex<AccessStore>>,
    /// It has its own lock, because that of `access` is held during an fsync.
    access_file_state: Arc<Mutex<FileState>>,
    /// Gets each change before the cache shows it, so that the cached rules are always in force.
    enforcer: Arc<OnceLock<Access>>,
}

/// What an update of the access rules needs. Its lock serializes the updates.
struct AccessStore {
    file: AccessFile,
    /// The newest rules that arrived while the node knew none.
    held_back: Option<Arc<AccessRules>>,
}

impl Topology {
    /// Loads the cache from the data directory `dir`. If the file is missing or corrupt, the cache starts
    /// empty and is refilled from the controller.
    ///
    /// # Errors
    /// Returns [`NodeError::File`] if the file exists but cannot be read, and the errors of
    /// [`PinnedBootstrap::open`].
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, NodeError> {
        let file = dir.join(FILE_NAME);
        let bootstrap = PinnedBootstrap::open(disk.clone(), dir)?;
        let is_own = |cached: &TopologySnapshot| cached.registry.bootstrap == bootstrap.id();
        let mut cached = match disk.files().read(&file) {
            Ok(bytes) => decode(bytes.into()).filter(is_own).unwrap_or_default(),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => TopologySnapshot::default(),
            Err(source) => return Err(NodeError::File { operation: "read", path: file, source }),
        };
        let access_file = AccessFile::new(disk.clone(), dir);
        cached.access = access_file.load(bootstrap.id())?.map(Arc::new);
        let mut change_ages = ChangeAges::default();
        change_ages.observe(&cached.registry);
        Ok(Self {
            change_ages: Arc::new(Mutex::new(change_ages)),
            access: Arc::new(Mutex::new(AccessStore { file: access_file, held_back: None })),
            sender: Arc::new(watch::Sender::new(cached)),
            access_file_state: Arc::default(),
            enforcer: Arc::default(),
            bootstrap,
            waiting_reason: Arc::default(),
            save_lock: Arc::default(),
            disk,
            file,
        })
    }

    /// Makes `access` enforce the cached rules and registry, and all later ones. Call it once, before the
    /// first update.
    pub fn enforce_with(&self, access: Access) {
        let access = self.enforcer.get_or_init(|| access);
        let cached = self.current();
        access.set_registry(&cached.registry);
        match &cached.access {
            Some(rules) => access.set_rules(rules),
            None if self.access.lock().file.has_existed() => access.set_rules_lost(),
            None => {}
        }
    }

    /// Returns the cached topology.
    pub fn current(&self) -> TopologySnapshot {
        self.sender.borrow().clone()
    }

    /// Returns the client address of `node` for a leader hint, or an empty string if it is not known.
    pub fn hint_address(&self, node: u64) -> String {
        self.sender.borrow().address(NodeId(node)).unwrap_or_default().to_owned()
    }

    /// Returns the bootstrap that this node, and so this topology, belongs to.
    pub fn bootstrap(&self) -> &PinnedBootstrap {
        &self.bootstrap
    }

    /// Returns why the node cannot take part in a cluster, or `None` if it does.
    pub fn waiting_reason(&self) -> Option<String> {
        if self.bootstrap.id() == 0 {
            let reason = "the node is not initialised: run flotilla init if the cluster is new; otherwise it \
                          joins as soon as a node in --controllers answers";
            return Some(reason.to_owned());
        }
        let certificate = self.enforcer.get().and_then(Access::certificate_problem);
        certificate.or_else(|| self.waiting_reason.lock().clone())
    }

    /// Records why the node is not registered, or that it is.
    pub fn set_waiting_reason(&self, reason: Option<String>) {
        *self.waiting_reason.lock() = reason;
    }

    /// Returns for how many milliseconds this node has known of the replica change of group `gid`, if any.
    pub fn change_ms(&self, gid: u64) -> Option<u64> {
        self.change_ages.lock().age(gid).map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the number of shards in the cluster, or 0 if it is not known yet.
    pub fn shard_count(&self) -> u32 {
        self.sender.borrow().registry.shards
    }

    /// Subscribes to changes of the cached topology.
    pub fn watch(&self) -> watch::Receiver<TopologySnapshot> {
        self.sender.subscribe()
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
        let mut is_finalized = false;
        let changed = self.sender.send_if_modified(|cached| {
            let config = config.filter(|new| is_newer_config(&cached.config, new));
            let registry = registry.filter(|new| new.revision > cached.registry.revision);
            let is_newer = config.is_some() || registry.is_some();
            if let Some(config) = config {
                is_finalized = is_finalization(cached.config.cluster_version, config.cluster_version);
                cached.config = Arc::new(config);
            }
            if let Some(registry) = registry {
                self.enforcer.get().inspect(|access| access.set_registry(&registry));
                self.change_ages.lock().observe(&registry);
                cached.registry = Arc::new(registry);
            }
            is_newer
        });
        if changed && let Err(error) = blocking(|| self.save(is_finalized)) {
            warn!(
                file = %self.file.display(),
                %error,
                "failed to save the topology cache; continuing with the copy in memory"
            );
        }
        true
    }

    /// Stores `rules` if they are newer than the cached ones. If the node knows no rules, they take effect
    /// only with [`Self::set_first_access`].
    pub fn update_access(&self, rules: Arc<AccessRules>) {
        let mut store = self.access.lock();
        match self.current().access_revision() {
            Some(revision) if rules.revision > revision => self.publish_access(&store, rules),
            Some(_) => {}
            None => store.held_back = Some(newest(rules, store.held_back.take())),
        }
    }

    /// Stores the node's first rules, or newer ones that have arrived meanwhile. `rules` must come from a
    /// linearizable read, so that they are at least as new as any that this node has forgotten.
    pub fn set_first_access(&self, rules: AccessRules) {
        let mut store = self.access.lock();
        if self.current().access.is_none() {
            let rules = newest(Arc::new(rules), store.held_back.take());
            self.publish_access(&store, rules);
        }
    }

    // The rules take effect even if they cannot be saved: a full disk must not block a revocation.
    fn publish_access(&self, store: &AccessStore, rules: Arc<AccessRules>) {
        self.save_access(store, &rules);
        self.enforcer.get().inspect(|access| access.set_rules(&rules));
        self.sender.send_modify(|cached| cached.access = Some(rules));
    }

    fn save_access(&self, store: &AccessStore, rules: &AccessRules) {
        let previous = *self.access_file_state.lock();
        let state = blocking(|| store.file.save(self.bootstrap.id(), rules, previous));
        *self.access_file_state.lock() = state;
    }

    /// Returns whether the latest attempt to save the access rules has failed.
    pub fn has_unsaved_access(&self) -> bool {
        *self.access_file_state.lock() != FileState::Current
    }

    /// Saves the access rules again.
    pub fn retry_saving_access(&self) {
        let store = self.access.lock();
        self.current().access.iter().for_each(|rules| self.save_access(&store, rules));
    }

    /// Returns the revision of the access rules, unless this node knows none or could go back to older ones
    /// by restarting.
    pub fn confirmed_access_revision(&self) -> Option<u64> {
        self.current().access_revision().filter(|_| *self.access_file_state.lock() != FileState::Outdated)
    }

    fn save(&self, is_durable: bool) -> std::io::Result<()> {
        // Serialize saves: they share one temporary file, and the last one must write the newest topology.
        let _guard = self.save_lock.lock();
        let cached = self.current();
        let message = WatchConfigResponse {
            config: Some((*cached.config).clone()),
            registry: Some((*cached.registry).clone()),
            registry_delta: None,
        };
        let files = self.disk.files();
        if is_durable {
            return write_durably(files, &self.file, &encode(&message));
        }
        let temporary = self.file.with_extension("new");
        files.open(&temporary, OpenMode::Create)?.write_all_at(&encode(&message), 0)?;
        files.rename(&temporary, &self.file)
    }
}

/// Checks the cluster version that is cached in the data directory `dir`, without changing anything there.
/// Call it before opening the store: another release's RocksDB may write files that the right one rejects.
///
/// Without a usable cache, the controller and the state machines still refuse the wrong release later.
///
/// # Errors
/// Returns [`NodeError::ClusterVersion`] if that version is not in `supported`.
pub fn check_cluster_version(
    disk: &dyn Disk,
    dir: &Path,
    supported: SupportedVersions,
) -> Result<(), NodeError> {
    let cached = disk.files().read(&dir.join(FILE_NAME)).ok().and_then(|bytes| decode(bytes.into()));
    let version = cached.map_or(0, |cached| cached.config.cluster_version);
    // A new node that was refused must be able to join once the cluster has caught up with its release.
    if version == 0 || (version < supported.min && Store::count_replica_dirs(disk, dir) == 0) {
        return Ok(());
    }
    Ok(supported.check(version)?)
}

fn newest(rules: Arc<AccessRules>, other: Option<Arc<AccessRules>>) -> Arc<AccessRules> {
    other.filter(|other| other.revision > rules.revision).unwrap_or(rules)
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
        access: None,
    })
}

/// Returns the minimum time between two updates that every node receives: a millisecond per node, so that the
/// controller sends about a thousand per second at most, whatever the size of the cluster.
pub fn update_interval(registry: &Registry) -> std::time::Duration {
    std::time::Duration::from_millis(registry.nodes.len() as u64)
}

#[cfg(test)]
mod tests {
    use flotilla_env::tls::{Certificate, Subject};
    use flotilla_raft_store::{RocksDisk, RocksOptions};
    use flotilla_server::auth::{Enforcement, Login};

    use super::*;

    #[test]
    fn cache_is_monotonic_persistent_and_checksummed() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let topology = Topology::open(disk.clone(), dir).expect("open the topology cache");
        topology.update(Some(ShardConfig { num: 3, shards: vec![1, 2], cluster_version: 1 }), None);
        topology.update(Some(ShardConfig { num: 2, shards: vec![9, 9], cluster_version: 1 }), None);
        topology.update(None, Some(Registry { revision: 4, ..Registry::default() }));
        let reopened = || Topology::open(disk.clone(), dir).expect("open the topology cache").current();
        assert_eq!((reopened().config.num, reopened().registry.revision), (3, 4));
        let intact = std::fs::read(dir.join("topology")).expect("read the topology file");
        for byte in 0..intact.len() {
            let mut bad = intact.clone();
            bad[byte] ^= 4;
            std::fs::write(dir.join("topology"), bad).expect("corrupt the topology file");
            assert_eq!((reopened().config.num, reopened().registry.revision), (0, 0), "byte {byte}");
        }
    }

    #[test]
    fn revoked_root_certificate_stays_refused_after_the_rules_are_lost() {
        let dir = tempfile::tempdir().unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let restart = || {
            let topology = Topology::open(disk.clone(), dir.path()).unwrap();
            let access = Access::new(Enforcement::On);
            topology.enforce_with(access.clone());
            (topology, access)
        };
        let admits_root = |access: &Access, serial: &str| {
            let subject = Subject::User("root".to_owned());
            let certificate =
                Certificate { subject, serial: serial.to_owned(), issued_ms: 0, not_after_ms: u64::MAX };
            access.authenticate(Login::Certificate(&certificate), None).is_ok()
        };
        let rules =
            |revision| AccessRules { revision, revoked_serials: vec!["bad".into()], ..Default::default() };

        let (topology, access) = restart();
        assert!(admits_root(&access, "1"), "root must be able to initialise a new node");
        topology.set_first_access(rules(1));
        std::fs::write(dir.path().join("access"), "corrupt").unwrap();
        let (topology, access) = restart();
        assert!(!admits_root(&access, "bad"), "after corruption");
        topology.set_first_access(rules(1));
        assert!(admits_root(&access, "1") && !admits_root(&access, "bad"));

        // A directory in place of the temporary file makes the next write fail.
        std::fs::create_dir(dir.path().join("access.new")).unwrap();
        topology.update_access(Arc::new(rules(2)));
        let (topology, access) = restart();
        assert!(topology.current().access.is_none() && !admits_root(&access, "bad"), "after a failed write");
    }
}
