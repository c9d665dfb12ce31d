//! Deletes the key ranges that the state machine reports as garbage.
//!
//! Each replica does this on its own, off the write path. Nothing is replicated or recorded: after an
//! interruption the state machine reports the remainder again.
//!
//! SSTs that lie within a range are dropped first ([`super::delete_files_in_range`]). An ordinary range
//! delete, ordered with all other writes, removes the remainder. The space comes back after a
//! [compaction](super::manual_compaction), and once a new snapshot replaces the one that links the old files.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{EngineError, StateMachine, WriteBatch};

use super::view::{Replica, machine_keys};
use crate::blocking::blocking;

/// Were all replicas to sweep a large database together, no majority would be quick. So each begins so much later than the one before.
const TURN: Duration = Duration::from_secs(1);

/// Sweeps now and whenever the machine says that there may be garbage; `turn` counts from 0.
pub(crate) async fn collect_garbage_forever<M: StateMachine>(
    replica: Arc<Replica<M>>,
    turn: u32,
    large_bytes: u64,
) {
    let mut garbage = replica.garbage.subscribe();
    loop {
        garbage.mark_unchanged();
        if let Err(error) = blocking(|| sweep(&replica)) {
            // Not fatal: nothing is answered from these rows. What is broken stops the replica elsewhere.
            tracing::error!(replica = %replica.id, error = %crate::error::describe(&error), "sweep failed");
        }
        if garbage.changed().await.is_err() {
            return;
        }
        let bytes = || {
            let db = replica.view.read().db.clone();
            db.engine.bytes()
        };
        if turn > 0 && blocking(bytes) >= large_bytes {
            tokio::time::sleep(TURN * turn).await;
        }
    }
}

fn sweep<M: StateMachine>(replica: &Replica<M>) -> Result<(), EngineError> {
    let (db, mut ranges) = replica.garbage()?;
    for (start, end) in &mut ranges {
        let own = machine_keys(start, end);
        (*start, *end) = (Bytes::copy_from_slice(own.start), Bytes::copy_from_slice(own.end));
    }
    // Before the delete: once that is in a table, RocksDB begins to read what lies below it.
    let discarded = if ranges.is_empty() { Ok(()) } else { db.engine.delete_files_in_ranges(&ranges) };
    for (start, end) in &ranges {
        let mut batch = WriteBatch::default();
        batch.delete_range(start.clone(), end.clone());
        db.engine.write(batch)?;
    }
    // Also without ranges: merging small tables frees space, too. Not the replica itself: it must not live on for this.
    let freed = replica.freed.clone();
    db.engine.compact_deleted(ranges, Box::new(move || freed.send_modify(|times| *times += 1)));
    discarded
}
