//! The directory of a local cluster, which `flotilla up` creates.
//!
//! ```text
//! DIR/cluster.toml     the cluster's parameters, fixed at creation, and the creation stage
//! DIR/lock             locked while `up` or `down` is running
//! DIR/certs/           with --secure: the CA, and the certificates of the nodes and of root
//! DIR/client.env       with --secure: the shell exports with which the CLI acts as root
//! DIR/node-<i>/pid     the node's process id; removed when the node is stopped deliberately
//! DIR/node-<i>/log     the node's stdout and stderr
//! DIR/node-<i>/data/   the node's data directory
//! ```
//!
//! Only the owner may enter it.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_types::ClusterId;
use serde::{Deserialize, Serialize};

use crate::exit;

/// The format of `cluster.toml` that this version writes and reads.
const FORMAT_VERSION: u32 = 1;
/// How long [`ClusterDir::lock`] waits before its second and last attempt.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The controller runs on the first three nodes, or on the first five if there are at least five.
const CONTROLLER_REPLICAS: u32 = 3;
const CONTROLLER_REPLICAS_LARGE: u32 = 5;

/// The progress of the cluster's creation. If `up` is interrupted, the next `up` resumes from this stage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CreationStage {
    /// `up` may initialise the cluster.
    New,
    /// The controller has elected a leader. From now on an empty data directory means a lost disk, so `up`
    /// must not initialise the cluster again.
    Bootstrapped,
    /// The initial groups have joined and served all shards. `up` no longer creates missing groups.
    Complete,
}

/// The contents of `cluster.toml`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterRecord {
    /// The format version of the file.
    pub format: u32,
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of initial groups.
    pub groups: u32,
    /// The initial value of the cluster setting `groups-per-node`, or 0 to leave it unset.
    #[serde(default)]
    pub groups_per_node: u32,
    /// Whether the cluster starts with the setting `auto-groups`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub auto_groups: bool,
    /// The number of shards.
    pub shards: u32,
    /// Node `i` serves gRPC on `base_port + i`.
    pub base_port: u16,
    /// Whether the nodes use TLS and enforce access control.
    #[serde(default)]
    pub secure: bool,
    /// The progress of the cluster's creation.
    pub stage: CreationStage,
}

impl ClusterRecord {
    /// Returns the record of a cluster that is yet to be created.
    pub fn new(cluster: ClusterId, nodes: u32, groups: u32, shards: u32, base_port: u16) -> Self {
        Self {
            format: FORMAT_VERSION,
            cluster,
            nodes,
            groups,
            groups_per_node: 0,
            auto_groups: false,
            shards,
            base_port,
            secure: false,
            stage: CreationStage::New,
        }
    }

    /// Returns whether the controller creates groups after the initial ones.
    pub fn creates_groups(&self) -> bool {
        self.auto_groups || self.groups_per_node > 0
    }

    /// Returns the number of controller replicas. They run on the nodes with the lowest ids.
    pub fn controllers(&self) -> u32 {
        if self.nodes >= CONTROLLER_REPLICAS_LARGE {
            CONTROLLER_REPLICAS_LARGE
        } else {
            self.nodes.min(CONTROLLER_REPLICAS)
        }
    }
}

/// An opened cluster directory.
#[derive(Debug)]
pub struct ClusterDir {
    path: PathBuf,
    /// The contents of `cluster.toml`.
    pub record: ClusterRecord,
}

/// An exclusive lock on a cluster directory, released on drop.
#[derive(Debug)]
pub struct DirLock(#[allow(dead_code, reason = "closing the file unlocks it")] File);

impl ClusterDir {
    /// Opens the cluster directory at `path`. Returns `None` if it has no `cluster.toml`.
    ///
    /// # Errors
    /// Fails if `cluster.toml` is unreadable, malformed or in a newer format.
    pub fn open(path: &Path) -> Result<Option<Self>> {
        let file = path.join("cluster.toml");
        let text = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.with_context(|| format!("cannot read {}", file.display()))?,
        };
        let record = parse(&text).with_context(|| format!("{}", file.display()))?;
        let path = path.canonicalize().with_context(|| format!("cannot resolve {}", path.display()))?;
        Ok(Some(Self { path, record }))
    }

    /// Creates the directory of a new cluster and writes `cluster.toml`.
    ///
    /// # Errors
    /// Fails if the directory contains other files, or on an I/O error.
    pub fn create(path: &Path, record: ClusterRecord) -> Result<Self> {
        create_private_dir(path)?;
        let path = path.canonicalize().with_context(|| format!("cannot resolve {}", path.display()))?;
        ensure_empty(&path)?;
        let dir = Self { path, record };
        dir.save()?;
        Ok(dir)
    }

    /// Locks the directory at `path`, creating it if necessary.
    ///
    /// # Errors
    /// Fails if another process holds the lock, or on an I/O error.
    pub fn lock(path: &Path) -> Result<DirLock> {
        create_private_dir(path)?;
        let mut lock = Self::try_lock(path)?;
        if lock.is_none() {
            // A foreground `up` holds the lock for a moment when a node has exited.
            std::thread::sleep(LOCK_RETRY_DELAY);
            lock = Self::try_lock(path)?;
        }
        lock.ok_or_else(|| {
            exit::failure(format!(
                "another `flotilla up` or `flotilla down` is running in {}; wait for it to finish",
                path.display()
            ))
        })
    }

    /// Locks the existing directory at `path`, or returns `None` if another process holds the lock.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn try_lock(path: &Path) -> Result<Option<DirLock>> {
        let file = path.join("lock");
        let lock = File::options().create(true).append(true).open(&file);
        let lock = lock.with_context(|| format!("cannot create {}", file.display()))?;
        match lock.try_lock() {
            Ok(()) => Ok(Some(DirLock(lock))),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock {}", file.display()))
            }
        }
    }

    /// Takes all permissions on the directory and on those of its nodes from the group and from others. A
    /// directory that is meant to be shared, such as `/tmp` or a volume that belongs to root, keeps its own.
    ///
    /// # Errors
    /// Fails if the permissions of a node's directory cannot be changed.
    pub fn make_private(&self) -> Result<()> {
        const STICKY: u32 = 0o1000;
        const GROUP_AND_OTHERS: u32 = 0o077;
        let restrict = |path: &Path| match fs::metadata(path)?.mode() {
            mode if mode & GROUP_AND_OTHERS == 0 || (path == self.path && mode & STICKY != 0) => Ok(()),
            mode => fs::set_permissions(path, Permissions::from_mode(mode & !GROUP_AND_OTHERS)),
        };
        // This fails if another account owns it. All data and logs are in the nodes' directories.
        drop(restrict(&self.path));
        for path in self.nodes().map(|node| self.node_dir(node)).filter(|path| path.exists()) {
            restrict(&path).with_context(|| format!("cannot close {} to other accounts", path.display()))?;
        }
        Ok(())
    }

    /// Durably records that creation has reached `stage`, unless it is already further.
    ///
    /// # Errors
    /// Fails if `cluster.toml` cannot be written.
    pub fn advance_stage(&mut self, stage: CreationStage) -> Result<()> {
        if self.record.stage < stage {
            self.record.stage = stage;
            self.save()?;
        }
        Ok(())
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the directory of `node`.
    pub fn node_dir(&self, node: u32) -> PathBuf {
        self.path.join(format!("node-{node}"))
    }

    /// Returns the directory of a secure cluster's certificates.
    pub fn certs_dir(&self) -> PathBuf {
        self.path.join("certs")
    }

    /// Returns the file with the shell exports for a secure cluster.
    pub fn client_env(&self) -> PathBuf {
        self.path.join("client.env")
    }

    /// Returns the node ids, which start at 1.
    pub fn nodes(&self) -> impl Iterator<Item = u32> + use<> {
        1..=self.record.nodes
    }

    fn save(&self) -> Result<()> {
        let file = self.path.join("cluster.toml");
        let text = toml::to_string(&self.record).context("cannot serialize cluster.toml")?;
        let text = format!("# Generated by flotilla up. Do not edit.\n{text}");
        write_atomically(&file, text.as_bytes()).with_context(|| format!("cannot write {}", file.display()))
    }
}

/// Creates the directory at `path` and its missing parents, with access only for their owner.
pub fn create_private_dir(path: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.with_context(|| format!("cannot create {}", path.display()))
}

/// Fails if `path` contains files that do not belong to a new cluster. The directory need not exist.
pub fn ensure_empty(path: &Path) -> Result<()> {
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.with_context(|| format!("cannot read {}", path.display()))?,
    };
    for entry in entries {
        let entry = entry.with_context(|| format!("cannot read {}", path.display()))?;
        let name = entry.file_name();
        // An interrupted `up` leaves an empty lock file, and perhaps a hidden temporary file. A file system
        // may have `lost+found` and hidden entries of its own.
        let is_lock = name == "lock" && entry.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
        if !is_lock && name != "lost+found" && !name.as_encoded_bytes().starts_with(b".") {
            return Err(exit::failure(format!(
                "{} is not empty (it contains {}) and has no cluster.toml; choose another --dir, or empty \
                 this directory",
                path.display(),
                name.display()
            )));
        }
    }
    Ok(())
}

fn parse(text: &str) -> Result<ClusterRecord> {
    let table: toml::Table = text.parse().map_err(|error: toml::de::Error| corrupt_file_error(&error))?;
    let format = table.get("format").and_then(toml::Value::as_integer);
    if let Some(format) = format.filter(|format| *format > i64::from(FORMAT_VERSION)) {
        return Err(exit::failure(format!(
            "a newer flotilla wrote this directory (format {format}; this version supports format \
             {FORMAT_VERSION}); use the newer version"
        )));
    }
    table.try_into().map_err(|error| corrupt_file_error(&error))
}

fn corrupt_file_error(error: &toml::de::Error) -> anyhow::Error {
    exit::failure(format!("invalid cluster file: {}", error.to_string().trim()))
}

/// Replaces the file at `path` atomically and durably: writes and fsyncs a temporary file, renames it, and
/// fsyncs the directory.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().display();
    let temp_path = path.with_file_name(format!(".{name}.flotilla-tmp"));
    // Unlink a leftover instead of truncating it, which would follow a symbolic link.
    let _ = fs::remove_file(&temp_path);
    let mut file = File::create_new(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    let parent = path.parent().unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_round_trips_and_invalid_files_are_rejected() {
        let record = ClusterRecord::new(ClusterId(7), 3, 2, 64, 7100);
        let text = toml::to_string(&record).unwrap();
        assert_eq!(parse(&text).unwrap(), record);
        let newer = parse(&text.replace("format = 1", "format = 2\nmore = true")).unwrap_err().to_string();
        assert!(newer.contains("newer flotilla"), "{newer}");
        assert!(parse("nonsense").unwrap_err().to_string().contains("invalid cluster file"));
        assert!(parse("format = 1").is_err());
    }

    #[test]
    fn fresh_mount_counts_as_empty() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        drop(ClusterDir::lock(dir.path()).unwrap());
        ensure_empty(dir.path()).unwrap();
    }

    fn create_with_mode(path: &Path, mode: u32) -> ClusterDir {
        let dir = ClusterDir::create(path, ClusterRecord::new(ClusterId(7), 2, 1, 1, 7100)).unwrap();
        fs::create_dir(dir.node_dir(1)).unwrap();
        fs::set_permissions(dir.node_dir(1), Permissions::from_mode(0o755)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        dir
    }

    #[test]
    fn existing_directory_becomes_private_unless_it_is_a_shared_one() {
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o1777;
        for (before, after) in [(0o755, 0o700), (0o1777, 0o1777)] {
            let temporary = tempfile::tempdir().unwrap();
            let dir = create_with_mode(temporary.path(), before);
            dir.make_private().unwrap();
            assert_eq!((mode(dir.path()), mode(&dir.node_dir(1))), (after, 0o700));
        }
    }

    #[test]
    fn controller_replica_count_is_odd_where_possible() {
        let controllers = |nodes| ClusterRecord::new(ClusterId(1), nodes, 1, 1, 1).controllers();
        assert_eq!([1, 2, 3, 4, 5, 9].map(controllers), [1, 2, 3, 3, 5, 5]);
    }
}
