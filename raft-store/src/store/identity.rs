//! The `identity` file, which ties a data directory to one node of one cluster and to a format version.

use std::io;
use std::path::Path;

use bytes::Bytes;
use flotilla_types::{ClusterId, DiskId, NodeId};

use super::log::write_format_version;
use super::{FORMAT_VERSION, Store, StoreOptions};
use crate::error::StoreError;
use crate::files::{FileSystem, OsFileSystem, write_durably};
use crate::log::record::{decode_record, encode_record};
use crate::log::sync_marker::SyncMarker;
use crate::new_dir;

const IDENTITY_FILE: &str = "identity";

/// The contents of a data directory's `identity` file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskIdentity {
    /// The cluster that the directory belongs to.
    pub cluster: ClusterId,
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// A random id chosen when the directory is created. A wiped directory gets a new one.
    pub disk: DiskId,
}

/// The on-disk encoding of [`DiskIdentity`].
#[derive(Clone, PartialEq, prost::Message)]
struct StoredIdentity {
    #[prost(uint32, tag = "1")]
    format: u32,
    #[prost(fixed64, tag = "2")]
    cluster_high: u64,
    #[prost(fixed64, tag = "3")]
    cluster_low: u64,
    #[prost(uint64, tag = "4")]
    node: u64,
    #[prost(fixed64, tag = "5")]
    disk: u64,
}

impl Store {
    /// Returns the data directory's identity.
    pub fn identity(&self) -> &DiskIdentity {
        &self.identity
    }

    /// Reads the identity in `dir` without locking or opening the directory. Returns `None` if it has not
    /// been initialized.
    ///
    /// # Errors
    /// [`StoreError::Io`], [`StoreError::Corrupt`] or [`StoreError::UnsupportedFormat`] if the identity file
    /// is unreadable, is damaged or has another format version.
    pub fn peek_identity(dir: &Path) -> Result<Option<DiskIdentity>, StoreError> {
        read_identity(&OsFileSystem, dir)
    }
}

pub(super) fn read_identity(files: &dyn FileSystem, dir: &Path) -> Result<Option<DiskIdentity>, StoreError> {
    let path = dir.join(IDENTITY_FILE);
    let corrupt = |error| StoreError::from_io(path.display(), error).node_wide();
    let stored = match files.read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StoreError::io(format!("read {}", path.display()), source)),
    };
    let stored: StoredIdentity = decode_record(IDENTITY_FILE.as_bytes(), &stored).map_err(corrupt)?;
    if stored.format != FORMAT_VERSION {
        return Err(StoreError::UnsupportedFormat {
            dir: dir.to_owned(),
            found: stored.format,
            supported: FORMAT_VERSION,
        });
    }
    Ok(Some(DiskIdentity {
        cluster: ClusterId(u128::from(stored.cluster_high) << 64 | u128::from(stored.cluster_low)),
        node: NodeId(stored.node),
        disk: DiskId(stored.disk),
    }))
}

pub(super) fn check_identity(
    dir: &Path,
    found: DiskIdentity,
    options: &StoreOptions,
) -> Result<DiskIdentity, StoreError> {
    if (found.cluster, found.node) == (options.cluster, options.node) {
        return Ok(found);
    }
    let name = |cluster, node| format!("node {node} of cluster {cluster}");
    Err(StoreError::IdentityMismatch {
        dir: dir.to_owned(),
        found: name(found.cluster, found.node),
        expected: name(options.cluster, options.node),
    })
}

pub(super) fn create_identity(
    dir: &Path,
    options: &StoreOptions,
    disk: DiskId,
) -> Result<DiskIdentity, StoreError> {
    let files = options.disk.files();
    new_dir::begin(files, dir)
        .map_err(|source| StoreError::io(format!("write to {}", dir.display()), source))?;
    if files.is_dir(&dir.join("log")) {
        files
            .remove_dir_all(&dir.join("log"))
            .map_err(|source| StoreError::io("remove a partially created log", source))?;
    }
    let failed = |what: &'static str| {
        move |source| StoreError::io(format!("create {what} in {}", dir.display()), source)
    };
    options
        .disk
        .open_log(&dir.join("log"))
        .and_then(|log| write_format_version(&*log, FORMAT_VERSION))
        .map_err(failed("the Raft log"))?;
    drop(SyncMarker::create(files, &dir.join("mark")).map_err(failed("the sync marker"))?);
    let identity = DiskIdentity { cluster: options.cluster, node: options.node, disk };
    write_identity(files, dir, identity).map_err(failed("the identity file"))?;
    Ok(identity)
}

fn write_identity(files: &dyn FileSystem, dir: &Path, identity: DiskIdentity) -> io::Result<()> {
    let stored = StoredIdentity {
        format: FORMAT_VERSION,
        cluster_high: (identity.cluster.0 >> 64) as u64,
        cluster_low: identity.cluster.0 as u64,
        node: identity.node.get(),
        disk: identity.disk.get(),
    };
    write_durably(files, &dir.join(IDENTITY_FILE), &encode_record(IDENTITY_FILE.as_bytes(), &stored))
}

#[cfg(test)]
mod tests {
    use flotilla_env::Environment;

    use super::*;

    /// Unsupported format versions, each with the advice that its error must contain.
    const UNSUPPORTED_FORMATS: [(u32, &str); 2] =
        [(FORMAT_VERSION - 1, "dump"), (FORMAT_VERSION + 1, "newer version")];

    fn assert_refused(options: StoreOptions, format: u32, advice: &str) {
        let error = Store::open(options, &Environment::real()).expect_err("another format");
        assert!(
            matches!(
                error,
                StoreError::UnsupportedFormat { found, supported: FORMAT_VERSION, .. } if found == format
            ),
            "{error}"
        );
        assert!(error.to_string().contains(advice), "{error}");
    }

    #[test]
    fn directory_of_another_format_is_refused_and_left_unchanged() {
        for (format, advice) in UNSUPPORTED_FORMATS {
            let dir = tempfile::tempdir().expect("temporary directory");
            let other = StoredIdentity { format, node: 1, disk: 5, ..StoredIdentity::default() };
            let other = encode_record(IDENTITY_FILE.as_bytes(), &other);
            std::fs::write(dir.path().join(IDENTITY_FILE), &other).expect("write");
            assert_refused(StoreOptions::new(dir.path(), ClusterId(0), NodeId(1)), format, advice);
            assert_eq!(std::fs::read(dir.path().join(IDENTITY_FILE)).expect("read"), other);
            assert!(!dir.path().join("log").exists() && !dir.path().join("data").exists());
        }
    }

    #[test]
    fn log_of_another_format_is_refused() {
        for (version, advice) in UNSUPPORTED_FORMATS {
            let dir = tempfile::tempdir().expect("temporary directory");
            let options = StoreOptions::new(dir.path(), ClusterId(7), NodeId(1));
            create_identity(dir.path(), &options, DiskId(5)).expect("a new directory");
            let log = options.disk.open_log(&dir.path().join("log")).expect("its log");
            write_format_version(&*log, version).expect("write");
            drop(log);
            assert_refused(options, version, advice);
        }
    }
}
