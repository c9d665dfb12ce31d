//! Keeps the node's copy of the access rules in the file `DIR/access`.
//!
//! Unlike the rest of the topology, the rules are fsynced before they are enforced, so that a restart cannot
//! bring back a revoked credential. A node whose file is missing or corrupt knows no rules.
//!
//! The file holds a little-endian CRC32C, followed by what it covers: the little-endian bootstrap id and the
//! encoded [`AccessRules`].

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_raft_store::{Disk, FileSystem, OsFileSystem, write_durably};
use prost::Message;
use tracing::warn;

use crate::error::NodeError;

const FILE_NAME: &str = "access";

/// Returns whether the data directory `dir` holds users, roles or revoked certificates. It neither locks nor
/// changes the directory, and a file that cannot be read holds none.
pub fn holds_access_rules(dir: &Path) -> bool {
    let bytes = OsFileSystem.read(&dir.join(FILE_NAME)).unwrap_or_default();
    decode(&bytes).is_some_and(|(_, rules)| !rules.is_empty())
}

/// What a restart would find in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FileState {
    /// The rules that the node enforces.
    #[default]
    Current,
    /// No rules, because the latest ones could not be written.
    Renamed,
    /// Possibly older rules, because the file could be neither written nor renamed.
    Outdated,
}

/// The file of one node.
pub struct AccessFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
}

impl AccessFile {
    /// Returns the file in the data directory `dir`.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Self {
        Self { disk, dir: dir.to_owned() }
    }

    fn path(&self) -> PathBuf {
        self.dir.join(FILE_NAME)
    }

    /// Returns whether the node has ever saved rules or begun to, even if they cannot be loaded.
    pub fn has_existed(&self) -> bool {
        ["", "new", "old"]
            .iter()
            .any(|extension| self.disk.files().is_file(&self.path().with_extension(extension)))
    }

    /// Reads the rules. Returns `None` if the file is missing, corrupt or of another bootstrap.
    ///
    /// # Errors
    /// Returns [`NodeError::File`] if the file exists but cannot be read.
    pub fn load(&self, bootstrap: u64) -> Result<Option<AccessRules>, NodeError> {
        let files = self.disk.files();
        let path = self.path();
        // The previous process may have crashed between the rename and the fsync of the directory.
        let bytes = match files.read(&path).and_then(|bytes| files.sync_dir(&self.dir).map(|()| bytes)) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(NodeError::File { operation: "read", path, source }),
        };
        let rules = decode(&bytes).and_then(|(id, rules)| (id == bootstrap).then_some(rules));
        if rules.is_none() {
            warn!(
                file = %path.display(),
                "the saved access rules are corrupt; this node knows no users until it reaches the controller"
            );
        }
        Ok(rules)
    }

    /// Durably replaces the file. If that fails, it renames the file, whose rules are now outdated. A failure
    /// is logged unless it leaves the file in its `previous` state.
    pub fn save(&self, bootstrap: u64, rules: &AccessRules, previous: FileState) -> FileState {
        let Err(error) = self.write(bootstrap, rules) else { return FileState::Current };
        let files = self.disk.files();
        let renamed = match files.rename(&self.path(), &self.path().with_extension("old")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => files.sync_dir(&self.dir),
        };
        let (state, consequence) = match renamed {
            Ok(()) => (FileState::Renamed, "know no users"),
            Err(_) => (FileState::Outdated, "apply older rules"),
        };
        if state != previous {
            warn!(
                file = %self.path().display(),
                %error,
                "failed to save the access rules, and will retry; if this node restarts before that, it will \
                 {consequence} until it reaches the controller"
            );
        }
        state
    }

    fn write(&self, bootstrap: u64, rules: &AccessRules) -> io::Result<()> {
        let body = [&bootstrap.to_le_bytes()[..], &rules.encode_to_vec()].concat();
        let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
        write_durably(self.disk.files(), &self.path(), &bytes)
    }
}

/// Returns the bootstrap id and the rules.
fn decode(bytes: &[u8]) -> Option<(u64, AccessRules)> {
    let (crc, body) = bytes.split_first_chunk()?;
    let (id, rules) = body.split_first_chunk()?;
    let is_valid = u32::from_le_bytes(*crc) == crc32c::crc32c(body);
    Some((u64::from_le_bytes(*id), is_valid.then(|| AccessRules::decode(rules).ok())??))
}
