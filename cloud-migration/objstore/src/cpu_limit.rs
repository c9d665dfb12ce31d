//! A process-wide semaphore for CPU-bound work such as compressing and hashing dump files.
//!
//! A dump has dozens of files. With a thread for each, heartbeats and client requests would wait for a CPU.

use std::sync::LazyLock;

use parking_lot::{Condvar, Mutex};

/// Half of the CPUs, and at least one. The value is cached because computing it reads cgroup files.
static PERMITS_MAX: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |all| (all.get() / 2).max(1)));
static PERMITS_IN_USE: Mutex<usize> = Mutex::new(0);
static PERMIT_RELEASED: Condvar = Condvar::new();

struct Permit;

impl Drop for Permit {
    fn drop(&mut self) {
        *PERMITS_IN_USE.lock() -= 1;
        PERMIT_RELEASED.notify_one();
    }
}

/// Runs `work` under a process-wide limit that allows such work on at most half of the CPUs.
///
/// This blocks until a permit is free, so call it from a thread that may block. `work` holds the permit while
/// it runs and should not wait for anything except disk I/O.
pub fn with_cpu_permit<T>(work: impl FnOnce() -> T) -> T {
    let mut busy = PERMITS_IN_USE.lock();
    PERMIT_RELEASED.wait_while(&mut busy, |busy| *busy >= *PERMITS_MAX);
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
    fn limits_concurrency_and_runs_all_work() {
        let running = AtomicUsize::new(0);
        let peak = AtomicUsize::new(0);
        let work = || {
            peak.fetch_max(running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            std::thread::sleep(Duration::from_millis(1));
            running.fetch_sub(1, Ordering::SeqCst);
        };
        std::thread::scope(|scope| (0..32).for_each(|_| drop(scope.spawn(|| with_cpu_permit(work)))));
        assert!(
            (1..=*PERMITS_MAX).contains(&peak.load(Ordering::SeqCst)),
            "peak concurrency was {peak:?}, the limit is {}",
            *PERMITS_MAX
        );
    }
}
