//! Reads one page of an export from a checkpoint, with the queries that serve clients.

use flotilla_proto::export_v1::{Cursor, ReadRequest, ReadResponse, RedisCommand, Row};
use flotilla_proto::kv_v1::{Code, Reply, ScanRow};
use flotilla_redis::export::{self as collections, StoredCollection};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{LockMode, Query, QueryResult, ScanQuery};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{database_key, database_prefix, range_end};
use flotilla_types::limits::SCAN_BYTES_MAX;
use flotilla_types::{Bytes, Reader, ShardId, StateMachine, shard_of_key};

/// The size at which a page ends.
pub const PAGE_BYTES: usize = SCAN_BYTES_MAX;

/// A page that is being filled.
struct Page<'a> {
    kv: &'a ShardKv,
    stored: &'a dyn Reader,
    shards: u32,
    database: u8,
    rows: Vec<Row>,
    bytes: usize,
}

/// Returns the page that `request` asks for, in a cluster of `shards` shards. The caller has checked its
/// database and its prefix.
pub fn read(
    kv: &ShardKv,
    stored: &dyn Reader,
    shards: u32,
    database: u8,
    request: &ReadRequest,
) -> Result<ReadResponse, Reply> {
    let cursor = request.cursor.clone().unwrap_or_default();
    let prefix = database_key(database, &request.prefix);
    let end = range_end(&prefix, &prefix_end(&prefix).into());
    // A forged cursor must not widen the range.
    let start = prefix.max(database_key(database, &cursor.key));
    if start >= end {
        return Err(Reply::refused(Code::Invalid, "the cursor lies beyond the prefix"));
    }
    let scan = ScanQuery {
        shards: request.shards.iter().copied().map(ShardId).collect(),
        start: start.clone(),
        end,
        // A collection that has filled one page is likely to fill the next.
        rows_max: if cursor.position.is_empty() { request.keys_max as usize } else { 1 },
        // An intent in the checkpoint has finished without a write, or the cut would have failed.
        locks: LockMode::Ignore,
        ..ScanQuery::default()
    };
    let mut page = Page { kv, stored, shards, database, rows: Vec::new(), bytes: 0 };
    let scanned = match page.query(Query::Scan { scan, now_ms: 0 })? {
        QueryResult::Page(scanned) => scanned,
        QueryResult::Reply(refusal) => return Err(refusal),
        _ => return Err(unreadable("the scan has returned no page")),
    };
    let name_start = database_prefix(database).len();
    let mut next = scanned.next.map(|key| Cursor { key: key.slice(name_start..), position: Bytes::new() });
    for row in scanned.rows {
        let position = if row.key == start { cursor.position.clone() } else { Bytes::new() };
        let name = row.key.slice(name_start..);
        if !page.has_expired(&row, request.time_ms)?
            && let Some(position) = page.add(&name, row, position)?
        {
            next = Some(Cursor { key: name, position });
            break;
        }
    }
    let omitted_shards = scanned.omitted_shards.into_iter().map(ShardId::get).collect();
    Ok(ReadResponse { refusal: None, rows: page.rows, next, omitted_shards, databases: scanned.databases })
}

impl Page<'_> {
    /// Adds the key `name` from `position` on. Returns the position of what does not fit.
    fn add(&mut self, name: &Bytes, row: ScanRow, position: Bytes) -> Result<Option<Bytes>, Reply> {
        if self.bytes >= PAGE_BYTES {
            return Ok(Some(position));
        }
        let mut added = Row { key: name.clone(), version: row.version, ..Row::default() };
        let mut rest = None;
        self.bytes += name.len() + row.value.len();
        if row.value_type().is_collection() {
            added.continues = !position.is_empty();
            rest = self.add_collection(&row, position, &mut added.commands)?;
        } else if self.database == 0 {
            added.value = row.value;
            added.expires_at_ms = row.expires_at_ms;
        } else {
            added.commands.push(collections::command("SET", vec![row.value]));
        }
        if !added.commands.is_empty() && rest.is_none() && row.expires_at_ms != 0 {
            added
                .commands
                .push(collections::command("PEXPIREAT", vec![row.expires_at_ms.to_string().into()]));
        }
        self.rows.push(added);
        Ok(rest)
    }

    /// Appends the commands from `position` on, until the page is full. Returns the position of the rest.
    fn add_collection(
        &mut self,
        row: &ScanRow,
        mut position: Bytes,
        commands: &mut Vec<RedisCommand>,
    ) -> Result<Option<Bytes>, Reply> {
        let metadata = self.value(row.key.clone())?;
        loop {
            let mut failure = None;
            let mut load = |key| self.value(key).map_err(|refusal| failure = Some(refusal)).ok();
            let collection = StoredCollection { kind: row.value_type(), key: &row.key, metadata: &metadata };
            let Some(part) = collection.part(&position, &mut load) else {
                let corrupt = || format!("the collection \"{}\" is corrupt", row.key.escape_ascii());
                return Err(failure.unwrap_or_else(|| unreadable(corrupt())));
            };
            // A part without commands counts too, so that the work for a page is bounded.
            self.bytes += part.read_bytes;
            let arguments = part.commands.iter().flat_map(|command| &command.args);
            self.bytes += arguments.map(|argument| size_of::<Bytes>() + argument.len()).sum::<usize>();
            commands.extend(part.commands);
            match part.next {
                Some(next) if self.bytes < PAGE_BYTES => position = next,
                next => return Ok(next),
            }
        }
    }

    /// Returns whether a read at `time_ms` would have let the key expire. A freeze or a hold prevents that.
    fn has_expired(&self, row: &ScanRow, time_ms: u64) -> Result<bool, Reply> {
        let is_due = (1..=time_ms).contains(&row.expires_at_ms);
        Ok(is_due && matches!(self.get(row.key.clone(), time_ms)?, QueryResult::NeedsTick(_)))
    }

    /// Returns the value of a collection's metadata row or page.
    fn value(&self, key: Bytes) -> Result<Bytes, Reply> {
        match self.get(key, 0)? {
            QueryResult::Reply(Reply { value: Some(value), .. }) => Ok(value),
            _ => Err(unreadable("a row of a collection is missing")),
        }
    }

    fn get(&self, key: Bytes, now_ms: u64) -> Result<QueryResult, Reply> {
        let shard = shard_of_key(&key, self.shards);
        self.query(Query::Get { shard, key, now_ms, locks: LockMode::Ignore })
    }

    fn query(&self, query: Query) -> Result<QueryResult, Reply> {
        let result = self.kv.query(self.stored, query);
        result.map_err(|error| unreadable(flotilla_node_base::error::error_chain(&error)))
    }
}

fn unreadable(cause: impl std::fmt::Display) -> Reply {
    Reply::refused(Code::OutDated, format!("cannot read the export's checkpoint: {cause}"))
}
