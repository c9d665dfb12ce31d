//! `MANIFEST.json`, the commit record of a dump. It is written last, so a dump is complete only if it has a
//! manifest.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::header::{FORMAT, FormatVersion};
use super::plan::position_range;
use super::position::Position;
use super::sums::Sums;
use flotilla_messages::migration::DumpFile;
use flotilla_messages::migration::Job;

/// The manifest's object key, relative to the target prefix.
pub const MANIFEST_NAME: &str = "MANIFEST.json";

/// The format of a manifest whose files may have the rows of etcd keyspaces, and the latest that this build
/// reads. Its files still have [`FORMAT`]. An earlier release would take those rows for corruption, and only
/// after it has opened the restore or, as a standby, discarded its data.
pub const KEYSPACES_FORMAT: u32 = 3;

/// The list of all files of a complete dump, with their digests and totals.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
// Otherwise one changed byte in the name `access` would drop the users.
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The format version: [`FORMAT`] or earlier, or [`KEYSPACES_FORMAT`].
    pub format: u32,
    /// The id of the source cluster.
    pub cluster: String,
    /// The id of the cloud migration that wrote the manifest.
    pub migration: u64,
    /// The job's attempt number, starting at 1.
    pub attempt: u32,
    /// The number of shards in the source cluster.
    pub shards: u32,
    /// The number of the config that the job pinned.
    pub config: u64,
    /// The start of the freeze, in Unix milliseconds. Keys do not expire during a freeze.
    pub frozen_at_ms: u64,
    /// The total size of all files.
    pub bytes: u64,
    /// The total uncompressed size of all rows.
    pub raw_bytes: u64,
    /// Counts and checksums over the rows of all files.
    pub sums: Sums,
    /// The files, ordered by shard and start position.
    pub files: Vec<ManifestFile>,
    /// The users, roles and revoked certificates when the job was created. Absent if there were none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<ManifestAccess>,
}

/// The access rules of the dumped cluster. They hold the hashes of tokens, but no token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestAccess {
    /// The protobuf message `flotilla.ctrl.v1.AccessRules`, in hex.
    rules: String,
    /// The BLAKE3 digest of that message.
    blake3: Digest,
}

impl ManifestAccess {
    /// Wraps the encoded rules.
    pub fn new(rules: &[u8]) -> Self {
        Self { rules: hex::encode(rules), blake3: Digest::of(rules) }
    }

    /// Returns the encoded rules.
    ///
    /// # Errors
    /// [`ManifestError::Inconsistent`] if they do not match their digest.
    pub fn bytes(&self) -> Result<Vec<u8>, ManifestError> {
        let corrupt = || ManifestError::Inconsistent("the access rules do not match their digest".to_owned());
        hex::decode(&self.rules).ok().filter(|rules| Digest::of(rules) == self.blake3).ok_or_else(corrupt)
    }
}

/// The manifest entry of one dump file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestFile {
    /// The object key, relative to the target prefix.
    pub key: String,
    /// The group that owned the shard.
    pub gid: u64,
    /// The shard that the rows come from.
    pub shard: u32,
    /// The inclusive start of the file's range.
    pub start: Position,
    /// The exclusive end of the file's range. `None` means the end of the shard.
    pub end: Option<Position>,
    /// The file size in bytes.
    pub length: u64,
    /// The BLAKE3 digest of the whole file.
    pub blake3: Digest,
    /// The ETag that the object store returned.
    pub etag: String,
    /// The uncompressed size of the file's rows.
    pub raw_bytes: u64,
    /// Counts and checksums over the file's rows.
    pub sums: Sums,
}

/// An error from building or parsing a manifest.
#[derive(thiserror::Error, Clone, PartialEq, Eq, Debug)]
pub enum ManifestError {
    /// The job has no valid metadata for the file with this key.
    #[error("file {0} has not been dumped: its length, digest and checksums are missing")]
    NotDumped(String),
    /// The manifest is not valid JSON or lacks required fields.
    #[error("cannot parse {MANIFEST_NAME}: {0}; it is corrupt or was not written by flotilla")]
    Malformed(String),
    /// The manifest has a newer format version than this build supports.
    #[error(
        "{MANIFEST_NAME} has format {found}, newer than the latest supported format {KEYSPACES_FORMAT}; \
         upgrade flotilla"
    )]
    UnsupportedFormat {
        /// The manifest's format version.
        found: u32,
    },
    /// The manifest parses, but its totals, keys or ranges are invalid.
    #[error("{MANIFEST_NAME} is inconsistent: {0}; it is corrupt or was edited")]
    Inconsistent(String),
}

impl Manifest {
    /// Builds the manifest from a job and its files, without access rules. The result is deterministic, so
    /// every owner of the job builds the same manifest.
    ///
    /// # Errors
    /// [`ManifestError::NotDumped`] if a file has no metadata, and [`ManifestError::Inconsistent`] if a key
    /// is invalid or duplicated or the files do not cover every shard exactly.
    pub fn from_job(job: &Job, files: &[DumpFile]) -> Result<Self, ManifestError> {
        let mut files = files.iter().map(ManifestFile::from_file).collect::<Result<Vec<_>, _>>()?;
        files.sort_by(|a, b| (a.shard, &a.start).cmp(&(b.shard, &b.start)));
        let mut sums = Sums::default();
        files.iter().for_each(|file| sums.add(&file.sums));
        let manifest = Self {
            format: FORMAT,
            cluster: job.cluster.clone(),
            migration: job.id,
            attempt: job.attempt,
            shards: job.shards,
            config: job.freeze.map_or(0, |freeze| freeze.config),
            frozen_at_ms: job.freeze.map_or(0, |freeze| freeze.started_ms),
            bytes: files.iter().map(|file| file.length).sum(),
            raw_bytes: files.iter().map(|file| file.raw_bytes).sum(),
            sums,
            files,
            access: None,
        };
        manifest.validate()?;
        Ok(manifest)
    }

    /// Serializes the manifest as compact JSON, deterministically.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest always serializes")
    }

    /// Parses and validates a manifest.
    ///
    /// # Errors
    /// [`ManifestError::Malformed`] if `bytes` does not parse, [`ManifestError::UnsupportedFormat`] if the
    /// format is too new, and [`ManifestError::Inconsistent`] if the totals, keys or ranges are invalid.
    pub fn from_json(bytes: &[u8]) -> Result<Self, ManifestError> {
        let malformed = |error: serde_json::Error| ManifestError::Malformed(error.to_string());
        // Check the version first, because a newer format may have different fields.
        let FormatVersion { format } = serde_json::from_slice(bytes).map_err(malformed)?;
        if format > KEYSPACES_FORMAT {
            return Err(ManifestError::UnsupportedFormat { found: format });
        }
        let manifest: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        manifest.validate()?;
        Ok(manifest)
    }

    /// Checks that the totals match the files, that the keys are unique and stay under the prefix, and that
    /// the ranges cover every shard without gaps or overlaps.
    fn validate(&self) -> Result<(), ManifestError> {
        let inconsistent = |reason: String| Err(ManifestError::Inconsistent(reason));
        let mut sums = Sums::default();
        let mut bytes = 0_u64;
        let mut keys = std::collections::BTreeSet::new();
        for file in &self.files {
            bytes = bytes.saturating_add(file.length);
            sums.add(&file.sums);
            if !keys.insert(&file.key) || !is_safe_key(&file.key) {
                return inconsistent(format!(
                    "the key {:?} is duplicated or is not a plain path under the prefix",
                    file.key
                ));
            }
        }
        if sums != self.sums || bytes != self.bytes {
            return inconsistent("the totals do not match the sum over the files".to_owned());
        }
        self.access.as_ref().map(ManifestAccess::bytes).transpose()?;
        let ends = self.shard_ends()?;
        match (0..self.shards).find(|shard| !ends.contains_key(shard)) {
            Some(shard) => inconsistent(format!("shard {shard} has no file")),
            None if ends.len() as u64 > u64::from(self.shards) => {
                inconsistent("a file names an unknown shard".to_owned())
            }
            None => Ok(()),
        }
    }

    /// Checks that each shard's files are contiguous and reach the shard's end. Returns the end of each
    /// shard's last file.
    fn shard_ends(&self) -> Result<BTreeMap<u32, &Option<Position>>, ManifestError> {
        let mut ends: BTreeMap<u32, &Option<Position>> = BTreeMap::new();
        for file in &self.files {
            let start = match ends.get(&file.shard) {
                None => Some(&Position::START),
                Some(end) => end.as_ref(),
            };
            if start != Some(&file.start) {
                let reason = format!("{} does not start where the previous file ends", file.key);
                return Err(ManifestError::Inconsistent(reason));
            }
            ends.insert(file.shard, &file.end);
        }
        match ends.iter().find(|(_, end)| end.is_some()) {
            Some((shard, _)) => {
                Err(ManifestError::Inconsistent(format!("no file covers the end of shard {shard}")))
            }
            None => Ok(ends),
        }
    }
}

/// Returns whether `key` is a relative path of printable ASCII that cannot escape the prefix.
pub(super) fn is_safe_key(key: &str) -> bool {
    key.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && key.bytes().all(|byte| byte.is_ascii_graphic())
}

impl ManifestFile {
    /// Serializes the entry as JSON, exactly as it appears in a manifest.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a manifest always serializes")
    }

    /// Parses and validates a single entry of a dump that has `shards` shards.
    ///
    /// # Errors
    /// [`ManifestError::Malformed`] if `bytes` does not parse, and [`ManifestError::Inconsistent`] if the key
    /// could escape the prefix or the shard is out of range.
    pub fn from_json(bytes: &[u8], shards: u32) -> Result<Self, ManifestError> {
        let file: Self =
            serde_json::from_slice(bytes).map_err(|error| ManifestError::Malformed(error.to_string()))?;
        if !is_safe_key(&file.key) || file.shard >= shards {
            let reason = format!(
                "{:?} is not a plain path under the prefix, or its shard is not below {shards}",
                file.key
            );
            return Err(ManifestError::Inconsistent(reason));
        }
        Ok(file)
    }

    fn from_file(file: &DumpFile) -> Result<Self, ManifestError> {
        let missing = || ManifestError::NotDumped(file.key.clone());
        let meta = file.meta.as_ref().ok_or_else(missing)?;
        let blake3 = meta.blake3.as_ref().try_into().map(Digest).map_err(|_| missing())?;
        let sums = Sums::from_bytes(&meta.row_checksum).ok_or_else(missing)?;
        let (start, end) = position_range(file);
        Ok(Self {
            key: file.key.clone(),
            gid: file.gid,
            shard: file.shard,
            start,
            end,
            length: meta.length,
            blake3,
            etag: file.etag.clone(),
            raw_bytes: meta.raw_bytes,
            sums,
        })
    }
}
