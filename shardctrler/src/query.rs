//! Read-only queries.

use std::sync::Arc;

use flotilla_types::{ConfigNum, EngineError, Reader, Wire};

use crate::api::{ConfigLookup, ControllerStatus, Query, QueryResult};
use crate::rows::{CachedResponse, RowKey, tag};
use crate::state_machine::{ShardCtrler, read};

/// Executes a query. `state` and `rows` must reflect the same applied index.
pub(crate) fn execute(
    state: &ShardCtrler,
    rows: &dyn Reader,
    query: Query,
) -> Result<QueryResult, EngineError> {
    Ok(match query {
        Query::Config(num) => QueryResult::Config(config(state, rows, num)?),
        Query::Status => QueryResult::Status(status(state)),
        Query::Digest => QueryResult::Digest(digest(rows)?),
        Query::Migrations => QueryResult::Migrations(Arc::clone(&state.migrations)),
        Query::MigrationFiles(id, from, max) => {
            let from = RowKey::MigrationFile(id, from);
            let end = RowKey::MigrationFile(id, u32::MAX);
            QueryResult::MigrationFiles(scan_values(rows, &from, &end, max)?)
        }
        Query::MigrationParts(id, file) => {
            let from = RowKey::MigrationPart(id, file, 0);
            let end = RowKey::MigrationPart(id, file, u32::MAX);
            QueryResult::MigrationParts(scan_values(rows, &from, &end, u32::MAX)?)
        }
    })
}

fn config(
    state: &ShardCtrler,
    rows: &dyn Reader,
    num: Option<ConfigNum>,
) -> Result<ConfigLookup, EngineError> {
    let oldest = state.counters.oldest_config;
    let latest = state.counters.config;
    let num = num.map_or(latest, ConfigNum::get);
    if num > latest || !state.is_bootstrapped() {
        return Ok(ConfigLookup::NotYet(ConfigNum(latest)));
    }
    if num == latest {
        return Ok(ConfigLookup::Found(state.latest_config.as_ref().clone()));
    }
    if num < oldest {
        return Ok(ConfigLookup::Compacted(ConfigNum(oldest)));
    }
    let found = read(rows, &RowKey::Config(num))?;
    let missing = || EngineError::corrupt(format!("the row of config {num} is missing"));
    Ok(ConfigLookup::Found(found.ok_or_else(missing)?))
}

/// Returns up to `max` decoded values with keys in `from..end`.
fn scan_values<T: Wire>(
    rows: &dyn Reader,
    from: &RowKey,
    end: &RowKey,
    max: u32,
) -> Result<Vec<T>, EngineError> {
    let rows = rows.scan(&from.encode(), &end.encode()).take(max as usize);
    rows.map(|row| Ok(T::decode_from(row?.1)?)).collect()
}

fn status(state: &ShardCtrler) -> ControllerStatus {
    ControllerStatus {
        config: state.counters.config,
        config_oldest: state.counters.oldest_config,
        revision: state.counters.revision,
        groups: state.live_groups().count() as u64,
        nodes: state.registry.nodes.len() as u64,
    }
}

/// Returns the 64-bit FNV-1a hash of the length-prefixed keys and values of all rows.
fn digest(rows: &dyn Reader) -> Result<u64, EngineError> {
    let mut hash = 0xcbf2_9ce4_8422_2325;
    for row in rows.scan(&[tag::BOOTSTRAP], &[tag::END]) {
        let (key, mut value) = row?;
        if key.first() == Some(&tag::REQUEST) {
            // Two releases may word a refusal differently.
            let mut cached = CachedResponse::decode_from(value)?;
            cached.response.iter_mut().for_each(|response| response.message.clear());
            value = cached.to_bytes();
        }
        for field in [key, value] {
            hash = fnv1a(fnv1a(hash, &(field.len() as u64).to_be_bytes()), &field);
        }
    }
    Ok(hash)
}

fn fnv1a(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3))
}
