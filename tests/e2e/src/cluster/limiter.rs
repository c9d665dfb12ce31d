//! Limits how many tests run processes at the same time, weighted by the CPU they use.
//!
//! Tests spend most of their time waiting, so several can share a small host. A CPU-starved cluster, however,
//! holds spurious elections and misses deadlines. Every test therefore holds a [`Permit`] while its processes
//! run. [`ClusterBuilder::start`](super::ClusterBuilder::start) acquires one; a test that needs a greater
//! weight than that, or that starts processes in another way, calls [`acquire`] first.

use std::cell::RefCell;
use std::fs::File;
use std::sync::{Arc, Weak};

use flotilla_test_support::locks;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The total weight that may run for each CPU.
const WEIGHT_PER_CPU: usize = 6;
/// The bounds on the CPU count. With the capacity of two CPUs, even the heaviest test can run. Beyond four,
/// the bottleneck is the disk that all nodes fsync to.
const CPUS_MIN: usize = 2;
const CPUS_MAX: usize = 4;
/// The limit on open files to request. Several tests at once hold a thousand connections each.
const OPEN_FILES_LIMIT: u64 = 1 << 16;

/// How much of the host a test uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Weight {
    /// A small cluster that is mostly idle. Six fit on two CPUs.
    Light = 2,
    /// Five or more nodes, megabytes of data, or steady traffic. Four fit on two CPUs.
    Medium = 3,
    /// Saturates a CPU, or asserts on speed. One fits on two CPUs, beside one medium or two light tests.
    Heavy = 8,
}

/// A test's share of the host. It is released when the last clone is dropped.
pub type Permit = Arc<Vec<File>>;

thread_local! {
    /// The permit of the test that runs on this thread.
    static THREAD_PERMIT: RefCell<Weak<Vec<File>>> = const { RefCell::new(Weak::new()) };
}

/// Waits until `weight` fits beside the tests that are running, in this process or in others.
///
/// A test that already holds a permit gets the same one again, whatever the weight: tests that each waited
/// for a second permit would deadlock. A test is identified by its thread, so call this from the body of the
/// test, not from a spawned task.
pub async fn acquire(weight: Weight) -> Permit {
    if let Some(held) = THREAD_PERMIT.with_borrow(Weak::upgrade) {
        return held;
    }
    raise_open_files_limit();
    let cpus = std::thread::available_parallelism().map_or(CPUS_MIN, usize::from);
    let capacity = cpus.clamp(CPUS_MIN, CPUS_MAX) * WEIGHT_PER_CPU;
    let slots = tokio::task::spawn_blocking(move || locks::slots("cpu", weight as usize, capacity));
    let permit = Arc::new(slots.await.expect("the slots can be locked"));
    THREAD_PERMIT.set(Arc::downgrade(&permit));
    permit
}

fn raise_open_files_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let target = maximum.map_or(OPEN_FILES_LIMIT, |maximum| maximum.min(OPEN_FILES_LIMIT));
    if current.is_some_and(|current| current < target) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum })
            .expect("the new limit is within the hard limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn repeated_acquire_reuses_the_permit() {
        let first = acquire(Weight::Medium).await;
        let second = acquire(Weight::Light).await;
        drop(first);
        assert_eq!(second.len(), Weight::Medium as usize);
        drop(second);
        assert_eq!(acquire(Weight::Light).await.len(), Weight::Light as usize);
    }
}
