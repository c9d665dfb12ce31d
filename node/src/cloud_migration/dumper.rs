//! Dumps a frozen group to local files.
//!
//! The dumper takes a checkpoint ("pin") of a replica that has applied the freeze, splits its shards into a
//! plan of files, and writes those files. Every replica produces the same bytes, because the files depend
//! only on the replicated state at the freeze.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::Planned;
use flotilla_cloud_migration::file::{Dumped, File};
use flotilla_cloud_migration::limits::FILES_MAX;
use flotilla_cloud_migration::record::{Freeze, Record};
use flotilla_dump::{RowKind, RowRef};
use flotilla_objstore::with_cpu_permit;
use flotilla_raft_store::{ExportCheckpoint, Group, Role};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::RowKind as KvRowKind;
use flotilla_shardkv::export::{ExportRow, Exported};
use flotilla_types::mutants::{self, Bug};
use flotilla_types::{EngineError, GroupId};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::dump_file::DumpFileWriter;
use super::metrics::Metrics;
use super::staging::StagingArea;
use crate::error::error_chain;
use crate::replica::Replicas;

/// How long a replica that lags, or is being opened, may take to apply the freeze.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);
/// How often it is looked at meanwhile.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Why a group cannot be dumped here.
#[derive(Debug, thiserror::Error)]
pub enum DumpError {
    /// No replica here, or it did not apply the freeze in time: another node may do it.
    #[error("group {gid} cannot be pinned here: {why}")]
    PinLost {
        /// The group.
        gid: GroupId,
        /// Why.
        why: String,
    },
    /// The group was thawed before it was pinned, or written to: there is no cut any more.
    #[error("group {gid} did not stay read-only: {why}")]
    Broken {
        /// The group.
        gid: GroupId,
        /// What was seen.
        why: String,
    },
    /// The file was made before, and is another one now.
    #[error("file {index} came out differently from the first time: {what}")]
    Differs {
        /// The file.
        index: u32,
        /// In what.
        what: &'static str,
    },
    /// The disk is full.
    #[error("no room here for the dump of group {gid}: {why}; make room on this node, then retry")]
    NoSpace {
        /// The group.
        gid: GroupId,
        /// What was refused.
        why: String,
    },
    /// The disk or the database failed.
    #[error("cannot dump group {gid}: {why}")]
    Failed {
        /// The group.
        gid: GroupId,
        /// Why.
        why: String,
    },
    /// The migration is over, or the file is somebody else's now.
    #[error("called off")]
    Stopped,
}

impl DumpError {
    /// The word that a record's failure has for it.
    pub fn code(&self) -> &'static str {
        match self {
            Self::PinLost { .. } => "pin_lost",
            Self::Broken { .. } => "freeze_broken",
            Self::Differs { .. } => "dump_differs",
            Self::NoSpace { .. } => "no_space",
            Self::Failed { .. } => "dump_failed",
            Self::Stopped => "stopped",
        }
    }

    /// Whether a retry makes sense without changing anything.
    pub fn is_retryable(&self) -> bool {
        !matches!(self, Self::Differs { .. } | Self::NoSpace { .. })
    }

    pub(super) fn failed(gid: GroupId, error: &(dyn std::error::Error + 'static)) -> Self {
        let why = error_chain(error);
        let causes = std::iter::successors(Some(error), |error| error.source());
        let full = |error: &io::Error| error.kind() == io::ErrorKind::StorageFull;
        match causes.filter_map(|error| error.downcast_ref()).any(full) {
            true => Self::NoSpace { gid, why },
            false => Self::Failed { gid, why },
        }
    }
}

/// Dumps the groups that have a replica on this node. Cheap to clone.
#[derive(Clone)]
pub struct Dumper {
    pub replicas: Replicas,
    pub staging: StagingArea,
    pub metrics: Metrics,
}

impl Dumper {
    /// Pins the replica of a group here, once for a migration. One that is just being opened is waited for, like one that lags.
    pub async fn pin(
        &self,
        record: &Record,
        gid: GroupId,
    ) -> Result<Arc<ExportCheckpoint<ShardKv>>, DumpError> {
        let Self { replicas, staging, .. } = self;
        if let Some(pin) = staging.pin(record.dump_id(), gid) {
            return Ok(pin);
        }
        let Some(freeze) = record.freeze else {
            return Err(DumpError::Broken { gid, why: "the migration has no freeze".to_owned() });
        };
        let is_alive = |group: &Group<ShardKv>| group.watch().borrow().role != Role::Stopped;
        let began = Instant::now();
        let pin = loop {
            // Looked up each time: a replica that stopped is opened again as another one.
            match replicas.shards(gid).filter(is_alive) {
                Some(group) if group.machine().proof(freeze.id).is_some() => match group.pin() {
                    Ok(pin) => break pin,
                    Err(error) if is_alive(&group) => return Err(DumpError::failed(gid, &error)),
                    Err(_) => {}
                },
                Some(group) if group.machine().is_thawed(freeze.id) => {
                    // Whether it may have been by then, the record's next command says.
                    let why = "it was thawed before it was pinned here".to_owned();
                    return Err(DumpError::Broken { gid, why });
                }
                _ if began.elapsed() > CATCH_UP_MAX => {
                    let why = "no replica of it here came to the freeze in time".to_owned();
                    return Err(DumpError::PinLost { gid, why });
                }
                _ => {}
            }
            sleep(LOOK_INTERVAL).await;
        };
        check(record, gid, freeze, pin.machine())?;
        Ok(staging.keep(record.dump_id(), gid, pin))
    }

    /// Cuts the shards of a group into files; the answer does not depend on the replica.
    pub async fn plan(
        &self,
        record: &Record,
        gid: GroupId,
        stop: &CancellationToken,
    ) -> Result<Vec<Planned>, DumpError> {
        let pin = self.pin(record, gid).await?;
        let file_bytes = record.options.clone().unwrap_or_default().filled().file_bytes.max(1);
        // Of each shard: however large some are, all together must fit into the record.
        let most = (FILES_MAX / record.shards.max(1)).max(1);
        let mut files = Vec::new();
        for exported in pin.machine().exports() {
            if stop.is_cancelled() {
                return Err(DumpError::Stopped);
            }
            let pin = pin.clone();
            let cut = blocking(move || with_cpu_permit(|| cut(&pin, exported, file_bytes, most))).await;
            files.extend(cut.map_err(|error| DumpError::failed(gid, &error))?);
        }
        Ok(files)
    }

    /// Writes one file of the plan, or takes the one that is here. If it was made before, by anybody, it must be the same.
    pub async fn dump(
        &self,
        record: &Record,
        file: &File,
        stop: &CancellationToken,
    ) -> Result<Dumped, DumpError> {
        let (gid, id, staging) = (GroupId(file.gid), record.dump_id(), &self.staging);
        let done = file.dumped.as_ref().filter(|dumped| staging.has(id, file.index, dumped.length));
        if let Some(dumped) = done {
            return Ok(dumped.clone());
        }
        let pin = match self.replicas.shards(gid).filter(|_| mutants::is(Bug::DumpReadsLate)) {
            Some(group) => Arc::new(group.pin().map_err(|_| DumpError::Stopped)?),
            None => self.pin(record, gid).await?,
        };
        let writing = DumpFileWriter::begin(staging, record, file, pin)
            .map_err(|error| DumpError::failed(gid, &error))?;
        let written = writing.run(&staging.pace(record), &self.metrics, stop).await;
        let written = written.and_then(|dumped| match &file.dumped {
            Some(first) => same(file.index, first, &dumped).map(|()| dumped),
            None => Ok(dumped),
        });
        let (staging, index) = (staging.clone(), file.index);
        if written.is_err() {
            // What is left of it now goes with the migration's folder at the latest.
            let _ = blocking(move || staging.files().remove_file(&staging.unfinished(id, index))).await;
            return written;
        }
        let finished = blocking(move || staging.finish(id, index)).await;
        finished.map_err(|error| DumpError::failed(gid, &error))?;
        written
    }
}

// What was pinned must be what the group acknowledged.
fn check(record: &Record, gid: GroupId, freeze: Freeze, machine: &ShardKv) -> Result<(), DumpError> {
    let broken = |why: String| DumpError::Broken { gid, why };
    let Some(proof) = machine.proof(freeze.id) else {
        return Err(broken("it was thawed while it was being pinned".to_owned()));
    };
    let Some(ack) = record.group(gid.get()).and_then(|group| group.ack) else {
        return Err(broken("it has not acknowledged the freeze".to_owned()));
    };
    if proof.writes != ack.counters || proof.config != freeze.config {
        let why = format!(
            "{} writes at configuration {} were acknowledged, {} at {} are here",
            ack.counters, freeze.config, proof.writes, proof.config
        );
        return Err(broken(why));
    }
    Ok(())
}

// Equal pieces, cut between rows. The last one is what is left: nobody reads it to cut it, nor a shard that is one piece.
fn cut(
    pin: &ExportCheckpoint<ShardKv>,
    of: Exported,
    file_bytes: u64,
    most: u32,
) -> Result<Vec<Planned>, EngineError> {
    let Exported { shard, bytes, .. } = of;
    let pieces = bytes.div_ceil(file_bytes).clamp(1, most.into());
    let piece_bytes = bytes.div_ceil(pieces).max(1);
    let mut files = vec![Planned { shard: shard.get(), bytes, ..Planned::default() }];
    if pieces == 1 {
        return Ok(files);
    }
    let mut in_piece = 0;
    pin.read(|machine, rows| {
        for row in machine.export(rows, shard, b"", b"") {
            let row = row?;
            if in_piece >= piece_bytes {
                let last = files.last_mut().expect("there is always one");
                let (begin, piece) = (bytes::Bytes::from(row.position()), last.piece + 1);
                let left = last.bytes.saturating_sub(in_piece);
                (last.end, last.bytes) = (begin.clone(), in_piece);
                files.push(Planned { shard: shard.get(), piece, begin, bytes: left, ..Planned::default() });
                in_piece = 0;
                if files.len() as u64 == pieces {
                    break;
                }
            }
            in_piece += (row.key.len() + row.value.len()) as u64;
        }
        Ok(files)
    })
}

fn same(index: u32, first: &Dumped, second: &Dumped) -> Result<(), DumpError> {
    let differs = |what| Err(DumpError::Differs { index, what });
    match () {
        () if first.length != second.length => differs("length"),
        () if first.rows != second.rows => differs("rows"),
        () if first.blake3 != second.blake3 => differs("digest"),
        () => Ok(()),
    }
}

pub(crate) fn borrowed(row: &ExportRow) -> RowRef<'_> {
    let kind = match row.kind {
        KvRowKind::Data => RowKind::Data,
        KvRowKind::Session => RowKind::Session,
    };
    let ExportRow { key, version, expires_at_ms, value, .. } = row;
    RowRef { kind, key, version: *version, expires_at_ms: *expires_at_ms, value }
}

/// Runs work that waits for the disk on a thread of its own; on a runtime of one thread (a simulation) here, so that the
/// order of events stays determined.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(failed) => std::panic::resume_unwind(failed.into_panic()),
    }
}
