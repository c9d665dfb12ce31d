//! Wakes the tasks that wait for one row to be written, so that writes of other rows cost them nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_types::{WriteBatch, WriteOp};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The watched rows of one replica, by their engine keys. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct RowWatches(Arc<Mutex<BTreeMap<Vec<u8>, watch::Sender<()>>>>);

/// The watch of one row; see [`Group::watch_row`](crate::Group::watch_row).
pub struct RowWatch {
    watches: RowWatches,
    key: Vec<u8>,
    writes: watch::Receiver<()>,
}

impl RowWatches {
    pub fn watch(&self, key: Vec<u8>) -> RowWatch {
        let writes = self.0.lock().entry(key.clone()).or_default().subscribe();
        RowWatch { watches: self.clone(), key, writes }
    }

    /// Returns the channels of the watched rows that `batch` puts or deletes. The caller must hold the view's
    /// write lock, so that a task that starts its watch too late for this reads the batch.
    pub fn written_by(&self, batch: &WriteBatch) -> Vec<watch::Sender<()>> {
        let rows = self.0.lock();
        if rows.is_empty() {
            return Vec::new();
        }
        let watched = |op: &WriteOp| match op {
            WriteOp::Put { key, .. } | WriteOp::Delete { key } => rows.get(&key[..]).cloned(),
            WriteOp::DeleteRange { .. } => None,
        };
        batch.ops.iter().filter_map(watched).collect()
    }
}

impl RowWatch {
    /// Waits until the row has been written since the watch began, or since this last returned.
    pub async fn written(&mut self) {
        // This cannot fail, because the sender stays in the table while it has a receiver.
        let _ = self.writes.changed().await;
    }
}

impl Drop for RowWatch {
    fn drop(&mut self) {
        let mut rows = self.watches.0.lock();
        // The receiver goes under the lock, so that the last of two concurrent drops sees none.
        self.writes = watch::channel(()).1;
        if rows.get(&self.key).is_some_and(watch::Sender::is_closed) {
            rows.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn only_a_write_of_the_row_wakes_its_watches_and_the_last_one_frees_it() {
        let watches = RowWatches::default();
        let write = |key: &'static [u8]| {
            let mut batch = WriteBatch::default();
            batch.put(key, &b"value"[..]);
            watches.written_by(&batch).iter().for_each(|row| row.send_replace(()));
        };
        let (first, mut second) = (watches.watch(b"a".to_vec()), watches.watch(b"a".to_vec()));
        drop(first);
        write(b"b");
        assert!(second.written().now_or_never().is_none());
        write(b"a");
        assert!(second.written().now_or_never().is_some());
        drop(second);
        assert!(watches.0.lock().is_empty());
    }
}
