//! What the migrations of a run left in the store, read back to be judged as cuts of its history (I11).

use std::path::Path;

use anyhow::{Result, anyhow};
use flotilla_checker::history::ByteString;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_dump::RowKind;
use flotilla_objstore::{DumpItem, Location, RequestOptions, Target};

/// So many are judged at most: all of them are in memory then.
const CHECKED_DUMPS_MAX: usize = 12;

/// A migration that was asked for.
#[derive(Clone, Debug)]
pub(super) struct RequestedMigration {
    pub url: String,
    pub requested_ns: u64,
    /// When it was first heard to be done.
    pub done_ns: Option<u64>,
}

/// Those to judge: of all that are done the last one, and others evenly spread.
pub(super) fn sample(all: &[RequestedMigration]) -> Vec<RequestedMigration> {
    let done: Vec<&RequestedMigration> = all.iter().filter(|requested| requested.done_ns.is_some()).collect();
    let step = done.len().div_ceil(CHECKED_DUMPS_MAX).max(1);
    done.into_iter().rev().step_by(step).cloned().collect()
}

/// Reads every byte of a dump, and checks it against its manifest.
pub(super) async fn read(requested: &RequestedMigration, credentials: &Path) -> Result<DumpContents> {
    let location = Location {
        url: requested.url.clone(),
        credentials_file: Some(credentials.to_owned()),
        external_id: None,
    };
    let target = Target::open(&location, RequestOptions::default())?;
    let manifest = target.get_manifest().await?;
    let (migration, shards, done_ns) =
        (manifest.migration, manifest.shards, requested.done_ns.unwrap_or(u64::MAX));
    let mut dump = DumpContents {
        migration,
        shards,
        requested_ns: requested.requested_ns,
        done_ns,
        ..DumpContents::default()
    };
    for file in &manifest.files {
        let mut chunks = target.read_file(file);
        while let Some(chunk) = chunks.next().await? {
            add_chunk(&mut dump, chunk).map_err(|reason| anyhow!("{}: {reason}", file.key))?;
        }
    }
    Ok(dump)
}

fn add_chunk(dump: &mut DumpContents, chunk: DumpItem) -> Result<(), String> {
    match chunk {
        DumpItem::Header(header) => dump.add_counter(header.shard, header.facts.counter),
        DumpItem::Rows(block) => {
            let mut rows = block.rows.into_iter().filter(|row| row.kind == RowKind::Data);
            rows.try_for_each(|row| dump.add_row(ByteString(row.key), row.version, ByteString(row.value)))
        }
        DumpItem::End(_) => Ok(()),
    }
}
