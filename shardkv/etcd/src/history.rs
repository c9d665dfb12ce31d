//! The index and the history: appending a change, finding the version at a revision, and reading events.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{self, Events, EventsRequest};
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::mvcc::{Event, KeyValue};
use flotilla_types::EngineError;
use prost::Message;

use crate::failure::Stop;
use crate::layout::{Position, Record, Tag, Version, corrupt, decode};
use crate::range::{PageBudget, UNBOUNDED, contains, kv_bytes};
use crate::rows::Stored;
use crate::store::Store;

impl Store<'_> {
    /// Returns the newest version of `key`, which may be a tombstone.
    pub(crate) fn newest(&self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        self.get(&self.row_key(Tag::Index, &[key]))
    }

    /// Returns the keys of a range with their newest versions, including tombstones. One key needs no scan.
    pub(crate) fn index(
        &self,
        key: &Bytes,
        range_end: &[u8],
    ) -> impl Iterator<Item = Result<(Bytes, Version), EngineError>> + use<'_> {
        let one = range_end.is_empty().then(|| Ok(self.newest(key)?.map(|version| (key.clone(), version))));
        let end = if range_end == UNBOUNDED {
            Some(self.end_of(Tag::Index))
        } else {
            (range_end > &key[..]).then(|| self.row_key(Tag::Index, &[range_end]))
        };
        let rows = end.map(|end| self.scan(self.row_key(Tag::Index, &[key]), end)).into_iter().flatten();
        let many = rows.map(|row| row.and_then(|(key, value)| Ok((key, decode(value)?))));
        one.and_then(Result::transpose).into_iter().chain(many)
    }

    /// Goes back from `version` to the one that was current at `revision`. Returns `None` if the key did not
    /// exist then, or if that version has been purged.
    pub(crate) fn version_at(
        &self,
        mut version: Version,
        revision: i64,
    ) -> Result<Option<Version>, EngineError> {
        while version.position.revision > revision {
            let skip = version.skips.iter().rev().find(|skip| skip.revision > revision);
            let Some(position) = skip.copied().or(version.previous) else { return Ok(None) };
            match self.get::<Record>(&self.record_key(position))? {
                Some(record) => version = record.version,
                None if position.revision < self.header.compacted => return Ok(None),
                None => return Err(corrupt("a change")),
            }
        }
        Ok(Some(version).filter(Version::is_live))
    }

    pub(crate) fn value(&self, version: &Version) -> Result<Bytes, EngineError> {
        if version.value_bytes == 0 {
            return Ok(Bytes::new());
        }
        let record = self.get::<Record>(&self.record_key(version.position))?;
        Ok(record.ok_or_else(|| corrupt("a value"))?.value)
    }

    pub(crate) fn kv(&self, key: &Bytes, version: &Version) -> Result<KeyValue, EngineError> {
        Ok(version.to_kv(key.clone(), self.value(version)?))
    }

    /// Returns the position for the request's next change. The first one starts a new revision.
    pub(crate) fn next_position(&mut self) -> Position {
        let sub = self.next_sub;
        self.next_sub += 1;
        self.header.revision += i64::from(sub == 0);
        Position { revision: self.header.revision, sub }
    }

    /// Deletes `key`, whose current version is `current`, under the request's revision.
    pub(crate) fn delete_key(&mut self, key: &Bytes, current: Version) -> Result<(), EngineError> {
        let tombstone = Version { position: self.next_position(), ..Version::default() };
        self.detach(current.lease, key)?;
        self.append(key, Bytes::new(), tombstone, Some(current))
    }

    /// Stores the next event, which makes `version` the successor of `newest`. It leaves the leases alone.
    pub(crate) fn append(
        &mut self,
        key: &Bytes,
        value: Bytes,
        version: Version,
        newest: Option<Version>,
    ) -> Result<(), EngineError> {
        let Position { revision, sub } = version.position;
        if sub == 1 {
            let first_key = self.record_key(Position { revision, sub: 0 });
            let first = self.get::<Record>(&first_key)?.ok_or_else(|| corrupt("a change"))?;
            self.put(first_key, Record { is_only: false, ..first }.encode_to_vec(), Stored::Unknown);
        }
        self.insert(Record { version, key: key.clone(), value, is_only: sub == 0 }, newest);
        Ok(())
    }

    /// Stores `record` as the successor of `newest`, and counts it.
    pub(crate) fn insert(&mut self, mut record: Record, newest: Option<Version>) {
        let Record { version, key, value, .. } = &mut record;
        version.value_bytes = value.len() as u64;
        let stored = newest.as_ref().map_or(Stored::Absent, |newest| Stored::Bytes(newest.encoded_len()));
        if let Some(newest) = newest {
            self.header.keys -= u64::from(newest.is_live());
            self.header.live_bytes -= newest.bytes(key);
            version.link(newest);
        }
        self.header.keys += u64::from(version.is_live());
        self.header.live_bytes += version.bytes(key);
        self.header.bytes += version.bytes(key);
        self.header.is_written = true;
        self.put(self.row_key(Tag::Index, &[key]), version.encode_to_vec(), stored);
        self.put(self.record_key(record.version.position), record.encode_to_vec(), Stored::Absent);
    }

    /// Reads events with point reads, which is possible because revisions and subs have no gaps.
    pub(crate) fn events(&self, request: &EventsRequest) -> Result<Events, Stop> {
        let from = request.from.unwrap_or_default();
        let mut next = Position { revision: from.revision.max(1), sub: from.sub };
        if next.revision < self.header.events_from {
            return Err(Reason::Compacted.into());
        }
        let has_all_keys = request.key.is_empty() && request.range_end.is_empty();
        let mut budget = PageBudget::new(self, request.bytes_max);
        let mut events = Vec::new();
        while next.revision <= self.header.revision {
            let next_revision = Position { revision: next.revision + 1, sub: 0 };
            // Within a revision, the read below must first show that there is a further change.
            if next.sub == 0 && budget.is_spent(self) {
                break;
            }
            let Some(record) = self.get::<Record>(&self.record_key(next))? else {
                next = next_revision;
                continue;
            };
            if next.sub != 0 && budget.is_spent(self) {
                break;
            }
            next = if record.is_only { next_revision } else { Position { sub: next.sub + 1, ..next } };
            if has_all_keys || contains(&request.key, &request.range_end, &record.key) {
                let event = self.event(record, request.prev_kv)?;
                budget.spend(event.kv.iter().chain(&event.prev_kv).map(kv_bytes).sum());
                events.push(event);
            }
        }
        Ok(Events { events, next: Some(keyspace::Position { revision: next.revision, sub: next.sub }) })
    }

    fn event(&self, record: Record, has_prev_kv: bool) -> Result<Event, EngineError> {
        let Record { version, key, value, .. } = record;
        let revision = version.position.revision;
        let kind = if version.is_live() { EventType::Put } else { EventType::Delete };
        let mut prev_kv = None;
        // The previous version is that of the previous revision, also if this one changes the key twice.
        let mut previous = version.previous.filter(|_| has_prev_kv && version.create_revision != revision);
        while let Some(position) = previous.take() {
            let Some(record) = self.get::<Record>(&self.record_key(position))? else { break };
            if position.revision == revision {
                previous = record.version.previous;
            } else if record.version.is_live() {
                prev_kv = Some(record.version.to_kv(record.key, record.value));
            }
        }
        Ok(Event { r#type: kind.into(), kv: Some(version.to_kv(key, value)), prev_kv })
    }
}
