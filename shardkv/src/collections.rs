//! What a shard knows of Redis collections: it deletes the pages of those that are gone.
//! [`flotilla_types::keys`] has the layout.
//!
//! Metadata rows, pages and garbage rows are all data rows, so moves, snapshots and backups copy them like
//! any other. In a complete shard, **every page has a metadata row or a garbage row of its generation.**
//!
//! A write or an expiry that drops a generation only stores its garbage row, and thus takes constant time.
//! That row has already expired. `Expire` finds it through the expiry index, deletes some pages, and stores
//! it again with the number of the next page, behind the keys that are due by then. Moves and standbys never
//! create garbage rows, because they receive those of their source.

use bytes::Bytes;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::garbage_key;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, Reader, slot_of_key};

use crate::api::{RowKind, ValueType};
use crate::expiry::ExpiryBudget;
use crate::rows::{KEY_SPACE_PREFIX_BYTES, KeySpace};
use crate::state::ShardState;
use crate::values::{DataRow, or_corrupt};
use crate::write_batch::{RowLocation, ShardWriteBatch};

/// Returns the key of the garbage row for a generation of the collection `key`, unless it has no pages.
pub(crate) fn garbage_key_of(key: &[u8], generation: u128) -> Option<Bytes> {
    (generation != 0 && !mutants::is_injected(Mutant::PagesLeak))
        .then(|| garbage_key(slot_of_key(key), generation))
}

impl ShardState {
    /// Returns the number of keys in all databases, which excludes pages and garbage rows.
    pub(crate) fn database_keys(&self) -> u64 {
        self.databases.counts().map(|count| count.keys).sum()
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Stores the garbage row `key`, which is due at once. Its deletion starts at the encoded number
    /// `next_page`, or at the first page if that is empty. The caller must then record its events.
    pub(crate) fn put_garbage(&mut self, key: &Bytes, next_page: Bytes) -> Result<(), EngineError> {
        let row = DataRow {
            version: self.state.counter,
            expires_at_ms: self.state.time_ms.max(1),
            value_type: ValueType::String,
            value: next_page,
        };
        // A row that is stored again within a millisecond leaves the expiry index as it is.
        self.state.lower_next_expiry(row.expires_at_ms);
        self.set_hidden(key, self.locate(key)?, Some(row))
    }

    /// Deletes pages of the garbage row `key`, which start with `pages`, until `budget` is spent. It deletes
    /// the garbage row with the last page.
    pub(crate) fn collect_garbage(
        &mut self,
        key: &Bytes,
        pages: &[u8],
        budget: &mut ExpiryBudget,
    ) -> Result<(), EngineError> {
        let (location, garbage) = self.read_for_update(key)?;
        let prefix = self.prefix();
        // A scan from the first page would have to skip the tombstones of all pages deleted so far.
        let start = prefix.key(KeySpace::Data, &[pages, &or_corrupt(garbage, "garbage")?.value]);
        let end = prefix_end(&prefix.key(KeySpace::Data, &[pages]));
        let mut deleted = Vec::new();
        let mut next_page = None;
        for stored in self.rows.scan(&start, &end) {
            let (row_key, value) = stored?;
            let page = Bytes::copy_from_slice(&row_key[KEY_SPACE_PREFIX_BYTES..]);
            if budget.is_spent() {
                next_page = Some(page.slice(pages.len()..));
                break;
            }
            budget.spend(value.len());
            deleted.push(page);
        }
        for page in deleted {
            self.set_hidden(&page, self.locate(&page)?, None)?;
        }
        budget.spend(0);
        match next_page {
            Some(next_page) => self.put_garbage(key, next_page)?,
            None => self.set_hidden(key, location, None)?,
        }
        self.record_events(self.state.counter, Vec::new());
        Ok(())
    }

    // Changes a row that watchers do not see, but that a move and a continuous backup must copy.
    fn set_hidden(
        &mut self,
        key: &Bytes,
        location: RowLocation,
        row: Option<DataRow>,
    ) -> Result<(), EngineError> {
        self.set_data(key, location, row.as_ref());
        self.archive_data(key, row);
        self.log_change(RowKind::Data, key, key.len())
    }
}
