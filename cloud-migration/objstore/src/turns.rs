//! Work that keeps a processor busy takes turns. A dump has dozens of files, and a thread for each would leave the rest of the node, its
//! heartbeats and its clients, waiting behind them.

use std::sync::LazyLock;

use parking_lot::{Condvar, Mutex};

/// Half of the processors. Asked once: the answer stands in files of the system, and there are many short turns.
static MOST: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |all| (all.get() / 2).max(1)));
static BUSY: Mutex<usize> = Mutex::new(0);
static FREE: Condvar = Condvar::new();

struct Turn;

impl Drop for Turn {
    fn drop(&mut self) {
        *BUSY.lock() -= 1;
        FREE.notify_one();
    }
}

/// Does some work, once fewer than half of the processors do such work for this process. To be called on a thread that may wait, for work that
/// waits for nothing but the disk.
pub fn in_turn<T>(work: impl FnOnce() -> T) -> T {
    let mut busy = BUSY.lock();
    FREE.wait_while(&mut busy, |busy| *busy >= *MOST);
    *busy += 1;
    drop(busy);
    let _turn = Turn;
    work()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use super::*;

    #[test]
    fn few_work_at_a_time_and_all_get_their_turn() {
        let (now, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || {
            most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
            now.fetch_sub(1, Ordering::SeqCst);
        };
        std::thread::scope(|scope| (0..32).for_each(|_| drop(scope.spawn(|| in_turn(work)))));
        assert!((1..=*MOST).contains(&most.load(Ordering::SeqCst)), "{most:?} at a time, {} may", *MOST);
    }
}
