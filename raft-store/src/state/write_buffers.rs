//! Keeps the write caches and memtables of all of a node's data databases within one budget.
//!
//! A database limits its own [write cache](super::write_cache) and memtables, but those limits add up with
//! the number of groups, and a database that gets no more writes would keep its last ones in memory forever.
//! One thread per node therefore does the write-backs of all databases, and frees the largest buffers first:
//!
//! | Usage | Consequence |
//! |---|---|
//! | Write caches above a quarter of the budget | The largest are written back and emptied. |
//! | Memtables above half of the budget | The largest are flushed. |
//! | Both together above the budget | Apply [waits](WriteBuffers::wait_for_space) for the thread. |
//!
//! RocksDB's `WriteBufferManager` only measures the memtables. If it enforced the budget, it would flush
//! whichever database is written next, so a busy group would write tiny SSTs while idle ones held the memory.
//!
//! If one database's files hang, the thread hangs with them. A new thread then takes over the other
//! databases.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rocksdb::WriteBufferManager;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::rocks::CachedDb;
use super::write_cache::Generation;

/// A budget that RocksDB never reaches. With 0 it would not measure the memtables.
const UNLIMITED_BYTES: usize = usize::MAX / 16;
/// The thread is replaced if writers are waiting and it has spent this long on one database.
const HUNG_AFTER: Duration = Duration::from_secs(1);
/// The most databases that are left to hung threads, with their memtables outside the budget. With more, the
/// whole disk is the likely cause, and none of RocksDB's flush threads would be free.
const HUNG_DATABASES_MAX: usize = 2;

/// The write buffers of a node. The thread exits when this is dropped.
pub(super) struct WriteBuffers {
    usage: Arc<Usage>,
    /// Wakes the thread, and gives it an outdated generation to free off the write path. `None` until the
    /// thread is first needed.
    wake: Mutex<Option<SyncSender<Option<Arc<Generation>>>>>,
}

/// The state that is shared with the thread.
struct Usage {
    budget_bytes: usize,
    databases: Mutex<Vec<Arc<Registration>>>,
    /// The sum of all [`Registration::cache_bytes`]. Concurrent updates can make it negative for a moment.
    cache_bytes: AtomicIsize,
    memtables: WriteBufferManager,
    is_flushing: AtomicBool,
    /// Notified when the thread has made space.
    has_space: Notify,
}

/// An open database.
pub(super) struct Registration {
    /// `None` once the database is closing. Locked while the thread works on the database.
    db: Mutex<Option<Arc<CachedDb>>>,
    /// Since when a thread has been working on the database, and whether that thread has been replaced.
    busy: Mutex<Option<(Instant, bool)>>,
    /// The last known size of its write cache.
    cache_bytes: AtomicIsize,
}

impl WriteBuffers {
    pub fn new(budget_bytes: usize) -> Arc<Self> {
        let memtables = WriteBufferManager::new_write_buffer_manager(UNLIMITED_BYTES, false);
        let (databases, cache_bytes, is_flushing, has_space) = Default::default();
        let usage = Usage { budget_bytes, databases, cache_bytes, memtables, is_flushing, has_space };
        Arc::new(Self { usage: Arc::new(usage), wake: Mutex::default() })
    }

    /// Returns the budget of all write caches.
    pub fn cache_bytes_max(&self) -> usize {
        self.usage.cache_bytes_max()
    }

    /// Returns the budget of all memtables.
    pub fn memtable_bytes_max(&self) -> usize {
        self.usage.memtable_bytes_max()
    }

    /// Returns the object that measures the memtables, for the options of a database.
    pub fn memtables(&self) -> &WriteBufferManager {
        &self.usage.memtables
    }

    /// Returns the memory that all write caches and memtables use.
    pub fn used_bytes(&self) -> usize {
        self.usage.cache_bytes() + self.usage.memtables.get_usage()
    }

    pub fn register(&self, db: Arc<CachedDb>) -> Arc<Registration> {
        let registration = Arc::new(Registration {
            db: Mutex::new(Some(db)),
            busy: Mutex::default(),
            cache_bytes: 0.into(),
        });
        self.usage.databases.lock().push(registration.clone());
        registration
    }

    /// Returns once the thread has released the database for good.
    pub fn unregister(&self, registration: &Arc<Registration>) {
        registration.db.lock().take();
        self.usage.record(registration, 0);
        self.usage.databases.lock().retain(|other| !Arc::ptr_eq(other, registration));
    }

    /// Records that a write has changed the size of a database's write cache to `cache_bytes`.
    pub fn on_write(&self, registration: &Registration, cache_bytes: usize) {
        self.usage.record(registration, cache_bytes);
        if self.usage.cache_bytes() > self.cache_bytes_max() || self.usage.excess_memtable_bytes() > 0 {
            self.wake(None);
        }
    }

    /// Makes the thread write back all immutable generations and enforce the budget. Returns false if it
    /// cannot be started.
    pub fn wake(&self, outdated: Option<Arc<Generation>>) -> bool {
        let mut wake = self.wake.lock();
        if wake.is_none() {
            let (sender, wakeups) = sync_channel(1);
            let usage = self.usage.clone();
            let run = move || {
                for outdated in wakeups {
                    drop(outdated);
                    usage.make_space();
                }
            };
            let thread = std::thread::Builder::new().name("flotilla-cache".to_owned()).spawn(run);
            *wake = thread.is_ok().then_some(sender);
        }
        let Some(sender) = &*wake else { return false };
        // If the channel is full, the pending wake-up does this work too.
        let _unsent = sender.try_send(outdated);
        drop(wake);
        true
    }

    /// If the budget is exceeded, returns a future that resolves once it no longer is.
    pub fn wait_for_space(self: &Arc<Self>) -> Option<BoxFuture<'static, ()>> {
        let buffers = self.usage.is_full().then(|| self.clone())?;
        Some(Box::pin(async move {
            loop {
                // Created before the check, so that no notification is missed.
                let has_space = buffers.usage.has_space.notified();
                if !buffers.usage.is_full() || !buffers.wake(None) {
                    return;
                }
                if timeout(HUNG_AFTER / 4, has_space).await.is_err() {
                    buffers.replace_hung_thread();
                }
            }
        }))
    }

    /// Makes the next [`Self::wake`] start a new thread if the current one hangs. The old one exits when it
    /// has finished its work.
    fn replace_hung_thread(&self) {
        let databases = self.usage.databases.lock();
        if databases.iter().filter(|it| it.is_hung()).count() >= HUNG_DATABASES_MAX {
            return;
        }
        for registration in databases.iter() {
            if let Some((since, is_replaced)) = &mut *registration.busy.lock()
                && since.elapsed() >= HUNG_AFTER
                && !std::mem::replace(is_replaced, true)
            {
                *self.wake.lock() = None;
            }
        }
    }
}

impl Registration {
    fn is_hung(&self) -> bool {
        self.busy.lock().is_some_and(|(_, is_replaced)| is_replaced)
    }

    /// Calls `work`, unless the database is closing or another thread is working on it.
    fn with_db<T>(&self, work: impl FnOnce(&CachedDb) -> T) -> Option<T> {
        let db = self.db.try_lock()?;
        *self.busy.lock() = Some((Instant::now(), false));
        let result = db.as_deref().map(work);
        *self.busy.lock() = None;
        result
    }
}

impl Usage {
    fn cache_bytes_max(&self) -> usize {
        self.budget_bytes / 4
    }

    fn memtable_bytes_max(&self) -> usize {
        self.budget_bytes / 2
    }

    fn cache_bytes(&self) -> usize {
        self.cache_bytes.load(Ordering::Acquire).try_into().unwrap_or(0)
    }

    fn excess_memtable_bytes(&self) -> usize {
        self.memtables.get_usage().saturating_sub(self.memtable_bytes_max())
    }

    /// Returns whether writers must wait. They wait only for memory that the thread can free, and not, for
    /// example, for a flushed memtable that a long scan still reads.
    fn is_full(&self) -> bool {
        let mut memtable_bytes = self.memtables.get_usage();
        if !self.is_flushing.load(Ordering::Acquire) {
            memtable_bytes = memtable_bytes.min(self.memtable_bytes_max());
        }
        self.cache_bytes() + memtable_bytes > self.budget_bytes
    }

    fn record(&self, registration: &Registration, cache_bytes: usize) {
        let now = cache_bytes.cast_signed();
        let before = registration.cache_bytes.swap(now, Ordering::AcqRel);
        self.cache_bytes.fetch_add(now - before, Ordering::AcqRel);
    }

    /// Runs one pass of the thread. A database records its own failures, and its next write reports them.
    fn make_space(&self) {
        let mut databases = self.databases.lock().clone();
        for registration in &databases {
            if self.update(registration, CachedDb::write_back_immutable) == Some(true) {
                self.flush_largest(&databases);
            }
        }
        if self.cache_bytes() > self.cache_bytes_max() {
            databases.sort_by_cached_key(|it| Reverse(it.cache_bytes.load(Ordering::Acquire)));
            // Free a little more than necessary, so that the next write does not start another pass.
            let target = self.cache_bytes_max() - self.cache_bytes_max() / 8;
            for registration in databases.iter().take_while(|_| self.cache_bytes() > target) {
                self.update(registration, CachedDb::empty_cache);
                self.flush_largest(&databases);
            }
        }
        self.flush_largest(&databases);
        self.has_space.notify_waiters();
    }

    /// Calls `work` unless the database is closing, and records the resulting size of its write cache.
    fn update<T>(&self, registration: &Registration, work: impl FnOnce(&CachedDb) -> T) -> Option<T> {
        registration.with_db(|db| {
            let result = work(db);
            self.record(registration, db.cache_bytes());
            result
        })
    }

    /// Flushes the largest memtables if all of them exceed their budget, and waits for those flushes.
    fn flush_largest(&self, databases: &[Arc<Registration>]) {
        let mut excess = self.excess_memtable_bytes();
        if excess > 0 {
            let mut sizes: Vec<_> =
                databases.iter().filter_map(|it| Some((it.with_db(CachedDb::memtable_bytes)?, it))).collect();
            sizes.sort_unstable_by_key(|(bytes, _)| Reverse(*bytes));
            // If iterators hold most of the memory, flushes would only produce tiny SSTs.
            let unflushed: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
            excess = excess.min(unflushed.saturating_sub(self.memtable_bytes_max() / 2));
            for (bytes, registration) in sizes {
                if excess == 0 {
                    break;
                }
                self.is_flushing.store(true, Ordering::Release);
                registration.with_db(|db| drop(db.flush_memtables()));
                excess = excess.saturating_sub(bytes);
            }
            self.is_flushing.store(false, Ordering::Release);
        }
        if !self.is_full() {
            self.has_space.notify_waiters();
        }
    }
}
