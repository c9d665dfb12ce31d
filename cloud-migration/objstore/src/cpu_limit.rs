//! A process-wide semaphore for CPU-bound work such as compressing and hashing dump files.
//!
//! A dump has dozens of files. With a thread for each, heartbeats and client requests would wait for a CPU.

use std::sync::LazyLock;

use parking_lot::{Condvar, Mutex};

/// Half of the CPUs. The number is cached because finding it reads cgroup files.
static MOST: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |all| (all.get() / 2).max(1)));
static BUSY: Mutex<usize> = Mutex::new(0);
static FREE: Condvar = Condvar::new();

struct Permit;

impl Drop for Permit {
    fn drop(&mut self) {
        *BUSY.lock() -= 1;
        FREE.notify_one();
    }
}

/// Runs `work` once fewer than half of the CPUs are running such work. It blocks the calling thread, so call
/// it from a blocking thread, and let `work` wait for nothing but the disk.
pub fn with_cpu_permit<T>(work: impl FnOnce() -> T) -> T {
    let mut busy = BUSY.lock();
    FREE.wait_while(&mut busy, |busy| *busy >= *MOST);
    *busy += 1;
    drop(busy);
    let _permit = Permit;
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
        std::thread::scope(|scope| (0..32).for_each(|_| drop(scope.spawn(|| with_cpu_permit(work)))));
        assert!((1..=*MOST).contains(&most.load(Ordering::SeqCst)), "{most:?} at a time, {} may", *MOST);
    }
}
