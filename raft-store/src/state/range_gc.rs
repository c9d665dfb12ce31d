//! Deletes the key ranges that the state machine reports as garbage.
//!
//! Each replica does this on its own, off the write path. Nothing is replicated or recorded: after an
//! interruption the state machine reports the remainder again.
//!
//! SSTs that lie within a range are dropped first ([`super::delete_files_in_range`]). An ordinary range
//! delete, ordered with all other writes, removes the remainder. The space is reclaimed after a
//! [compaction](super::manual_compaction), and once a new snapshot replaces the one that links the old files.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{EngineError, StateMachine, WriteBatch};
use tokio::time::{Instant, sleep};

use super::view::{Replica, clamp_to_state_machine_keys};
use crate::blocking::blocking;

/// The delay per stagger phase. If all replicas of a large group ran range GC at once, it would slow a whole
/// quorum and raise commit latency.
const GC_STAGGER: Duration = Duration::from_secs(1);
/// After a pass, the next one waits for this many times its duration, up to [`REST_MAX`]. A pass visits every
/// shard, so one for each of thousands of moves would cost more than the moves.
const REST_FACTOR: u32 = 20;
const REST_MAX: Duration = Duration::from_secs(5);

/// Runs range GC once at the start, and again whenever the GC epoch changes or a snapshot is installed.
///
/// If the database holds at least `staggered_bytes_min`, each later pass is delayed by `phase` times
/// [`GC_STAGGER`].
pub(crate) async fn run_range_gc<M: StateMachine>(
    replica: Arc<Replica<M>>,
    phase: u32,
    staggered_bytes_min: u64,
) {
    let mut gc_trigger = replica.gc_trigger.subscribe();
    loop {
        gc_trigger.mark_unchanged();
        let started = Instant::now();
        if let Err(error) = blocking(|| delete_garbage_ranges(&replica)) {
            // Not fatal, because no response depends on these keys. If the storage is broken, apply or a read
            // will stop the replica.
            tracing::error!(
                replica = %replica.id, error = %crate::error::error_chain(&error),
                "range GC failed; the garbage stays on disk until the next pass"
            );
        }
        sleep((started.elapsed() * REST_FACTOR).min(REST_MAX)).await;
        if gc_trigger.changed().await.is_err() {
            return;
        }
        let bytes = || {
            let db = replica.view.read().db.clone();
            db.engine.size_bytes()
        };
        if phase > 0 && blocking(bytes) >= staggered_bytes_min {
            sleep(GC_STAGGER * phase).await;
        }
    }
}

fn delete_garbage_ranges<M: StateMachine>(replica: &Replica<M>) -> Result<(), EngineError> {
    let (db, mut ranges) = replica.garbage_ranges()?;
    for (start, end) in &mut ranges {
        let clamped = clamp_to_state_machine_keys(start, end);
        let clamped_start = Bytes::copy_from_slice(clamped.start);
        *end = Bytes::copy_from_slice(clamped.end);
        *start = clamped_start;
    }
    // Drop whole SSTs first. Once the range tombstone is flushed, RocksDB starts compactions that read the
    // SSTs it covers.
    let files_deleted = if ranges.is_empty() { Ok(()) } else { db.engine.delete_files_in_ranges(&ranges) };
    for (start, end) in &ranges {
        let mut batch = WriteBatch::default();
        batch.delete_range(start.clone(), end.clone());
        db.engine.write(batch)?;
    }
    // Register the callback even without ranges, because compacting small SSTs also frees space. It captures
    // only the sender, so that it does not keep the replica alive.
    let freed = replica.space_freed.clone();
    db.engine.compact_deleted(ranges, Box::new(move || freed.send_modify(|count| *count += 1)));
    files_deleted
}
