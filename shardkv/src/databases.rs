//! [`Databases`]: the key counts and the key set version of each Redis database in a shard.

use flotilla_types::keys::{DATABASES, split_database};

use crate::api::KeyCount;

/// The set of all databases, as one bit for each.
pub(crate) const ALL_DATABASES: u32 = u32::MAX;

/// The databases of a shard. Every write clones them, which allocates only if any but database 0 is used.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Databases {
    #[prost(message, required, tag = "1")]
    first: Database,
    /// Those from database 1 up to the last that has ever had a key.
    #[prost(message, repeated, tag = "2")]
    others: Vec<Database>,
    /// A lower bound on all key set versions.
    #[prost(uint64, tag = "3")]
    version_floor: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub(crate) struct Database {
    #[prost(message, required, tag = "1")]
    pub(crate) count: KeyCount,
    /// The write counter after the last write that created a key, deleted one or changed its expiry time.
    #[prost(uint64, tag = "2")]
    pub(crate) key_set_version: u64,
}

impl Databases {
    /// Returns the counts, starting with database 0. The databases after the last one are empty.
    pub fn counts(&self) -> impl Iterator<Item = KeyCount> {
        self.all().map(|database| database.count)
    }

    /// Adds `counts`, which start with database 0.
    pub(crate) fn add_counts(&mut self, counts: &[KeyCount]) {
        for (number, added) in (0..DATABASES).zip(counts) {
            let count = &mut self.get_mut(number).count;
            count.keys += added.keys;
            count.expiring += added.expiring;
        }
    }

    /// Counts a new row, unless its key is hidden.
    pub(crate) fn count_key(&mut self, key: &[u8], expires_at_ms: u64) {
        if let Some(Database { count, .. }) = self.of_key(key) {
            count.keys += 1;
            count.expiring += u64::from(expires_at_ms != 0);
        }
    }

    /// Returns the database of `key`, unless the key is hidden.
    pub(crate) fn of_key(&mut self, key: &[u8]) -> Option<&mut Database> {
        Some(self.get_mut(split_database(key)?.0))
    }

    /// Returns the highest key set version of `databases`, which has one bit for each.
    pub(crate) fn key_set_version(&self, databases: u32) -> u64 {
        let selected = (0..DATABASES).zip(self.all()).filter(|(number, _)| databases & (1 << number) != 0);
        selected.map(|(_, database)| database.key_set_version).fold(self.version_floor, u64::max)
    }

    /// Gives all databases the same key set version.
    pub(crate) fn set_key_set_versions(&mut self, version: u64) {
        self.version_floor = version;
        for database in std::iter::once(&mut self.first).chain(&mut self.others) {
            database.key_set_version = 0;
        }
    }

    /// Resets the counts. No key set version decreases.
    pub(crate) fn reset_counts(&mut self) {
        *self = Self { version_floor: self.key_set_version(ALL_DATABASES), ..Self::default() };
    }

    fn all(&self) -> impl Iterator<Item = &Database> {
        std::iter::once(&self.first).chain(&self.others)
    }

    fn get_mut(&mut self, number: u8) -> &mut Database {
        let Some(index) = usize::from(number).checked_sub(1) else { return &mut self.first };
        self.others.resize(self.others.len().max(index + 1), Database::default());
        &mut self.others[index]
    }
}
