//! Reads back the dumps that migrations wrote during a run. The `dump-consistency` invariant checks that each
//! is a consistent cut of the history.

use std::path::Path;

use anyhow::{Result, anyhow};
use flotilla_checker::history::ByteString;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_dump::RowKind;
use flotilla_objstore::{DumpItem, Location, RequestOptions, Target};

/// The maximum number of dumps to check. All of them are held in memory at once.
const CHECKED_DUMPS_MAX: usize = 12;

/// A migration that the harness tried to start.
#[derive(Clone, Debug)]
pub(super) struct RequestedMigration {
    pub url: String,
    pub requested_ns: u64,
    /// The time at which the harness first saw the migration in state `done`.
    pub done_ns: Option<u64>,
}

/// Selects the completed migrations to check: the last one, and others at even intervals.
pub(super) fn sample(all: &[RequestedMigration]) -> Vec<RequestedMigration> {
    let done: Vec<&RequestedMigration> = all.iter().filter(|requested| requested.done_ns.is_some()).collect();
    let step = done.len().div_ceil(CHECKED_DUMPS_MAX).max(1);
    done.into_iter().rev().step_by(step).cloned().collect()
}

/// Reads a whole dump and verifies it against its manifest.
pub(super) async fn read(requested: &RequestedMigration, credentials: &Path) -> Result<DumpContents> {
    let location = Location {
        url: requested.url.clone(),
        credentials_file: Some(credentials.to_owned()),
        external_id: None,
    };
    let target = Target::open(&location, RequestOptions::default())?;
    let manifest = target.get_manifest().await?;
    let migration = manifest.migration;
    let shards = manifest.shards;
    let done_ns = requested.done_ns.unwrap_or(u64::MAX);
    let mut dump = DumpContents {
        migration,
        shards,
        requested_ns: requested.requested_ns,
        done_ns,
        ..DumpContents::default()
    };
    for file in &manifest.files {
        let mut items = target.read_file(file);
        while let Some(item) = items.next().await? {
            add_item(&mut dump, item).map_err(|reason| anyhow!("{}: {reason}", file.key))?;
        }
    }
    Ok(dump)
}

fn add_item(dump: &mut DumpContents, item: DumpItem) -> Result<(), String> {
    match item {
        DumpItem::Header(header) => dump.add_counter(header.shard, header.facts.counter),
        DumpItem::Rows(block) => {
            let mut rows = block.rows.into_iter().filter(|row| row.kind == RowKind::Data);
            rows.try_for_each(|row| dump.add_row(ByteString(row.key), row.version, ByteString(row.value)))
        }
        DumpItem::End(_) => Ok(()),
    }
}
