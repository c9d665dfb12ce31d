//! The controller's storage layout: the key encoding, value type and lifecycle of every row.
//!
//! Tags are stored on disk, so the meaning of a tag must never change.

use bytes::Bytes;
use flotilla_types::wire::WireError;

use crate::api::Response;

/// The key of a row. Numbers are big-endian, so keys sort in numeric order. Sizes in parentheses are in
/// bytes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowKey {
    /// The Bootstrap command that created the cluster.
    ///
    /// * bytes: `01`
    /// * value: `command::Bootstrap`
    /// * written once, by the first Bootstrap.
    Bootstrap,
    /// The state machine's counters.
    ///
    /// * bytes: `02`
    /// * value: [`Counters`]
    /// * overwritten; every field but the time only grows.
    Counters,
    /// A shard config, by number.
    ///
    /// * bytes: `03`, number (8)
    /// * value: `ShardConfig`
    /// * immutable; deleted, oldest first, by compaction.
    Config(u64),
    /// One incarnation of a group.
    ///
    /// * bytes: `04`, gid (8), incarnation (8)
    /// * value: `GroupRecord`
    /// * overwritten; deleted only after it was torn down.
    Group(u64, u64),
    /// A registered node.
    ///
    /// * bytes: `05`, node (8)
    /// * value: `NodeRecord`
    /// * overwritten; deleted when the node is removed.
    Node(u64),
    /// The migration lock.
    ///
    /// * bytes: `06`
    /// * value: [`LockRecord`]
    /// * overwritten; deleted on release.
    Lock,
    /// The cached response to a request, for deduplication.
    ///
    /// * bytes: `07`, serial number (8)
    /// * value: [`CachedResponse`]
    /// * immutable; deleted, oldest first, when the cache is full.
    Request(u64),
    /// A cloud migration job.
    ///
    /// * bytes: `08`, id (8)
    /// * value: `flotilla_cloud_migration::Job`
    /// * overwritten; deleted when the job is removed.
    Migration(u64),
    /// A dump file of a cloud migration.
    ///
    /// * bytes: `09`, migration (8), file (4)
    /// * value: `flotilla_cloud_migration::DumpFile`
    /// * overwritten; deleted with the migration.
    MigrationFile(u64, u32),
    /// An uploaded part of a dump file's multipart upload.
    ///
    /// * bytes: `0a`, migration (8), file (4), part (4)
    /// * value: `flotilla_cloud_migration::UploadedPart`
    /// * overwritten; deleted with the upload or the migration.
    MigrationPart(u64, u32, u32),
    /// The latest restore into this cluster.
    ///
    /// * bytes: `0b`
    /// * value: `flotilla_cloud_migration::RestoreRecord`
    /// * overwritten.
    Restore,
    /// The backup schedule and the record of backups.
    ///
    /// * bytes: `0c`
    /// * value: `flotilla_cloud_migration::Backups`
    /// * overwritten; absent until the first job ends or a schedule is set.
    Backups,
    /// The disks that have left the cluster.
    ///
    /// * bytes: `0d`
    /// * value: a `Registry` in which only `removed_disks` is set
    /// * overwritten; absent until the first disk leaves.
    RemovedDisks,
    /// The cluster settings.
    ///
    /// * bytes: `0e`
    /// * value: `ClusterSettings`
    /// * overwritten; absent until the first change.
    Settings,
    /// The users, roles and revoked certificates.
    ///
    /// * bytes: `0f`
    /// * value: `AccessRules`
    /// * overwritten; absent until the first change.
    Access,
    /// The access rules as they were when the latest cloud migration job was created, for its manifest.
    ///
    /// * bytes: `10`
    /// * value: `AccessRules`
    /// * overwritten; absent until a job is created after the first change of the rules.
    DumpAccess,
    /// The users and roles of the point that a standby holds. They are added when it is published.
    ///
    /// * bytes: `14`
    /// * value: `AccessRules`
    /// * overwritten; emptied when the restore ends.
    StandbyAccess,
    /// The pin of a shard, from cluster version 2.
    ///
    /// * bytes: `15`, shard (4)
    /// * value: [`PinRecord`]
    /// * overwritten; deleted when the shard is released or gets another owner.
    Pin(u32),
    /// A recovery from a lost quorum.
    ///
    /// * bytes: `20`, id (8)
    /// * value: `Recovery`
    /// * overwritten until the recovery ends; kept.
    Recovery(u64),
}

/// The first byte of a key.
pub(crate) mod tag {
    pub(crate) const BOOTSTRAP: u8 = 1;
    pub(crate) const COUNTERS: u8 = 2;
    pub(crate) const CONFIG: u8 = 3;
    pub(crate) const GROUP: u8 = 4;
    pub(crate) const NODE: u8 = 5;
    pub(crate) const LOCK: u8 = 6;
    pub(crate) const REQUEST: u8 = 7;
    pub(crate) const MIGRATION: u8 = 8;
    pub(crate) const MIGRATION_FILE: u8 = 9;
    pub(crate) const MIGRATION_PART: u8 = 10;
    pub(crate) const RESTORE: u8 = 11;
    pub(crate) const BACKUPS: u8 = 12;
    pub(crate) const REMOVED_DISKS: u8 = 13;
    pub(crate) const SETTINGS: u8 = 14;
    pub(crate) const ACCESS: u8 = 15;
    pub(crate) const DUMP_ACCESS: u8 = 16;
    pub(crate) const STANDBY_ACCESS: u8 = 20;
    pub(crate) const PIN: u8 = 21;
    pub(crate) const RECOVERY: u8 = 32;
    /// The exclusive upper bound of all tags.
    pub(crate) const END: u8 = 33;
}

impl RowKey {
    /// Returns the encoded key.
    pub fn encode(&self) -> Bytes {
        let (tag, rest) = match self {
            RowKey::Bootstrap => (tag::BOOTSTRAP, Vec::new()),
            RowKey::Counters => (tag::COUNTERS, Vec::new()),
            RowKey::Config(num) => (tag::CONFIG, num.to_be_bytes().to_vec()),
            RowKey::Group(gid, incarnation) => {
                (tag::GROUP, [gid.to_be_bytes(), incarnation.to_be_bytes()].concat())
            }
            RowKey::Node(node) => (tag::NODE, node.to_be_bytes().to_vec()),
            RowKey::Lock => (tag::LOCK, Vec::new()),
            RowKey::Request(serial) => (tag::REQUEST, serial.to_be_bytes().to_vec()),
            RowKey::Migration(id) => (tag::MIGRATION, id.to_be_bytes().to_vec()),
            RowKey::MigrationFile(id, file) => {
                (tag::MIGRATION_FILE, [&id.to_be_bytes()[..], &file.to_be_bytes()].concat())
            }
            RowKey::MigrationPart(id, file, part) => {
                let numbers = [&id.to_be_bytes()[..], &file.to_be_bytes(), &part.to_be_bytes()];
                (tag::MIGRATION_PART, numbers.concat())
            }
            RowKey::Restore => (tag::RESTORE, Vec::new()),
            RowKey::Backups => (tag::BACKUPS, Vec::new()),
            RowKey::RemovedDisks => (tag::REMOVED_DISKS, Vec::new()),
            RowKey::Recovery(id) => (tag::RECOVERY, id.to_be_bytes().to_vec()),
            RowKey::Settings => (tag::SETTINGS, Vec::new()),
            RowKey::Access => (tag::ACCESS, Vec::new()),
            RowKey::StandbyAccess => (tag::STANDBY_ACCESS, Vec::new()),
            RowKey::Pin(shard) => (tag::PIN, shard.to_be_bytes().to_vec()),
            RowKey::DumpAccess => (tag::DUMP_ACCESS, Vec::new()),
        };
        [vec![tag], rest].concat().into()
    }

    /// Decodes a key.
    ///
    /// # Errors
    /// Returns a [`WireError`] if the tag is unknown or the bytes after it are malformed for that tag.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        Self::parse(bytes)
            .ok_or_else(|| WireError { type_name: "a controller row's key", detail: format!("{bytes:02x?}") })
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first()?;
        let number = || rest.try_into().ok().map(u64::from_be_bytes);
        match *tag {
            tag::BOOTSTRAP => rest.is_empty().then_some(RowKey::Bootstrap),
            tag::COUNTERS => rest.is_empty().then_some(RowKey::Counters),
            tag::CONFIG => number().map(RowKey::Config),
            tag::GROUP => {
                let (gid, incarnation) = rest.split_at_checked(8)?;
                let gid = u64::from_be_bytes(gid.try_into().ok()?);
                Some(RowKey::Group(gid, u64::from_be_bytes(incarnation.try_into().ok()?)))
            }
            tag::RESTORE => rest.is_empty().then_some(RowKey::Restore),
            tag::BACKUPS => rest.is_empty().then_some(RowKey::Backups),
            tag::REMOVED_DISKS => rest.is_empty().then_some(RowKey::RemovedDisks),
            tag::SETTINGS => rest.is_empty().then_some(RowKey::Settings),
            tag::ACCESS => rest.is_empty().then_some(RowKey::Access),
            tag::STANDBY_ACCESS => rest.is_empty().then_some(RowKey::StandbyAccess),
            tag::DUMP_ACCESS => rest.is_empty().then_some(RowKey::DumpAccess),
            tag::PIN => rest.try_into().ok().map(u32::from_be_bytes).map(RowKey::Pin),
            tag::RECOVERY => number().map(RowKey::Recovery),
            tag::NODE => number().map(RowKey::Node),
            tag::LOCK => rest.is_empty().then_some(RowKey::Lock),
            tag::REQUEST => number().map(RowKey::Request),
            tag::MIGRATION => number().map(RowKey::Migration),
            tag::MIGRATION_FILE => {
                let (id, file) = rest.split_at_checked(8)?;
                let id = u64::from_be_bytes(id.try_into().ok()?);
                Some(RowKey::MigrationFile(id, u32::from_be_bytes(file.try_into().ok()?)))
            }
            tag::MIGRATION_PART => {
                let (file, part) = rest.split_at_checked(12)?;
                let RowKey::MigrationFile(id, file) = Self::parse(&[&[tag::MIGRATION_FILE], file].concat())?
                else {
                    return None;
                };
                Some(RowKey::MigrationPart(id, file, u32::from_be_bytes(part.try_into().ok()?)))
            }
            _ => None,
        }
    }
}

/// The controller's counters. None of them ever decreases, except that `ResetClock` sets the time back.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Counters {
    /// The registry revision.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The number of the latest config.
    #[prost(uint64, tag = "2")]
    pub config: u64,
    /// The number of the oldest retained config.
    #[prost(uint64, tag = "3")]
    pub oldest_config: u64,
    /// The next member id to issue.
    #[prost(uint64, tag = "4")]
    pub next_member: u64,
    /// The last fencing token issued.
    #[prost(uint64, tag = "5")]
    pub last_fencing_token: u64,
    /// Replicated time: the greatest timestamp of a successful lock command, in Unix milliseconds.
    #[prost(uint64, tag = "6")]
    pub time_ms: u64,
    /// The serial number for the next cached response.
    #[prost(uint64, tag = "7")]
    pub next_request_serial: u64,
    /// The last cloud migration id issued.
    #[prost(uint64, tag = "8")]
    pub last_migration_id: u64,
    /// The last freeze id issued.
    #[prost(uint64, tag = "9")]
    pub last_freeze_id: u64,
    /// A counter that increases with every change of a cloud migration job or of the restore record.
    #[prost(uint64, tag = "10")]
    pub migrations_revision: u64,
}

/// An acquired lock, which may have expired since.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct LockRecord {
    /// The holder's name, as given by the client.
    #[prost(string, tag = "1")]
    pub holder: String,
    /// The fencing token of this acquisition.
    #[prost(uint64, tag = "2")]
    pub token: u64,
    /// The replicated time, in Unix milliseconds, at which the lock becomes free.
    #[prost(uint64, tag = "3")]
    pub expires_at_ms: u64,
}

/// The record that an operator has placed a shard.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct PinRecord {
    /// The shard's owner in the latest config.
    #[prost(uint64, tag = "1")]
    pub gid: u64,
    /// Whether the shard was also pinned to its previous owner. Cancelling the move restores that pin.
    #[prost(bool, tag = "2")]
    pub was_pinned_to_source: bool,
}

/// An entry of the response cache, which deduplicates retried requests.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct CachedResponse {
    /// The client-chosen request id. Never 0.
    #[prost(fixed64, tag = "1")]
    pub request_id: u64,
    /// The response to return for a duplicate. Always set in a stored row.
    #[prost(message, optional, tag = "2")]
    pub response: Option<Response>,
    /// A checksum of the request, which tells a retry from another request with the same id.
    #[prost(fixed32, tag = "3")]
    pub fingerprint: u32,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys() -> impl Strategy<Value = RowKey> {
        prop_oneof![
            Just(RowKey::Bootstrap),
            Just(RowKey::Counters),
            any::<u64>().prop_map(RowKey::Config),
            any::<(u64, u64)>().prop_map(|(gid, incarnation)| RowKey::Group(gid, incarnation)),
            any::<u64>().prop_map(RowKey::Node),
            Just(RowKey::Lock),
            any::<u64>().prop_map(RowKey::Request),
            any::<u64>().prop_map(RowKey::Migration),
            any::<(u64, u32)>().prop_map(|(id, file)| RowKey::MigrationFile(id, file)),
            any::<(u64, u32, u32)>().prop_map(|(id, file, part)| RowKey::MigrationPart(id, file, part)),
            Just(RowKey::Restore),
            any::<u64>().prop_map(RowKey::Recovery),
            Just(RowKey::Backups),
            Just(RowKey::Access),
            Just(RowKey::DumpAccess),
            Just(RowKey::StandbyAccess),
            any::<u32>().prop_map(RowKey::Pin),
        ]
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_keep_their_order(a in keys(), b in keys()) {
            prop_assert_eq!(RowKey::decode(&a.encode()).expect("an encoded key decodes"), a.clone());
            prop_assert_eq!(a.cmp(&b), a.encode().cmp(&b.encode()));
        }

        #[test]
        fn arbitrary_bytes_decode_canonically_or_fail(bytes: Vec<u8>) {
            if let Ok(key) = RowKey::decode(&bytes) {
                prop_assert_eq!(key.encode(), bytes);
            }
        }
    }
}
