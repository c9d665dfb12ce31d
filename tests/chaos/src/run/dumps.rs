//! What the migrations of a run left in the store, read back to be judged as cuts of its history (I11).

use std::path::Path;

use anyhow::{Result, anyhow};
use flotilla_checker::history::Text;
use flotilla_checker::invariants::cut::Dump;
use flotilla_dump::RowKind;
use flotilla_objstore::{Chunk, Location, RequestOptions, Target};

/// So many are judged at most: all of them are in memory then.
const JUDGED_MAX: usize = 12;

/// A migration that was asked for.
#[derive(Clone, Debug)]
pub(super) struct Asked {
    pub url: String,
    pub asked_ns: u64,
    /// When it was first heard to be done.
    pub done_ns: Option<u64>,
}

/// Those to judge: of all that are done the last one, and others evenly spread.
pub(super) fn choose(all: &[Asked]) -> Vec<Asked> {
    let done: Vec<&Asked> = all.iter().filter(|asked| asked.done_ns.is_some()).collect();
    let step = done.len().div_ceil(JUDGED_MAX).max(1);
    done.into_iter().rev().step_by(step).cloned().collect()
}

/// Reads every byte of a dump, and checks it against its manifest.
pub(super) async fn read(asked: &Asked, credentials: &Path) -> Result<Dump> {
    let location = Location {
        url: asked.url.clone(),
        credentials_file: Some(credentials.to_owned()),
        external_id: None,
    };
    let target = Target::open(&location, RequestOptions::default())?;
    let manifest = target.manifest().await?;
    let (migration, shards, done_ns) =
        (manifest.migration, manifest.shards, asked.done_ns.unwrap_or(u64::MAX));
    let mut dump = Dump { migration, shards, asked_ns: asked.asked_ns, done_ns, ..Dump::default() };
    for file in &manifest.files {
        let mut pieces = target.read_file(file);
        while let Some(piece) = pieces.next().await? {
            add(&mut dump, piece).map_err(|why| anyhow!("{}: {why}", file.key))?;
        }
    }
    Ok(dump)
}

fn add(dump: &mut Dump, piece: Chunk) -> Result<(), String> {
    match piece {
        Chunk::Header(header) => dump.add_counter(header.shard, header.facts.counter),
        Chunk::Rows(block) => {
            let mut rows = block.rows.into_iter().filter(|row| row.kind == RowKind::Data);
            rows.try_for_each(|row| dump.add_row(Text(row.key), row.version, Text(row.value)))
        }
        Chunk::End(_) => Ok(()),
    }
}
