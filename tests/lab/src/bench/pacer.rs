//! Schedules the operations of a run.
//!
//! In an open-loop run, operation k is due at `start + k / rate`, regardless of how long earlier operations
//! take. An idle client takes the next due operation. If all clients are busy, the operation waits, and its
//! latency still counts from its due time. A server stall thus affects every request that would have arrived
//! during the stall, not only those in flight. Ignoring those requests is the error that Gil Tene calls
//! coordinated omission ("How NOT to Measure Latency").
//!
//! In a closed-loop run, an operation is due as soon as a client is idle.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::bench::plan::LoadMode;

/// The shortest sleep of the scheduling thread. Kernel wakeups are no more precise than this.
const SLEEP_MIN: Duration = Duration::from_micros(100);
/// The longest sleep of the scheduling thread, which bounds the time it takes to notice [`Pacer::stop`].
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// The maximum number of operations that become due in one iteration of the scheduling thread.
const ISSUE_BATCH_MAX: u64 = 100_000;

/// Hands out the due times of operations to clients.
#[derive(Clone, Debug)]
pub struct Pacer {
    end: Instant,
    schedule: Option<Arc<Schedule>>,
}

#[derive(Debug)]
struct Schedule {
    start: Instant,
    rate: f64,
    /// One permit for each operation that is due and that no client has taken yet.
    due: Semaphore,
    issued: AtomicU64,
    taken: AtomicU64,
    stopped: AtomicBool,
}

impl Pacer {
    /// Creates a pacer for the period from `start` to `end`.
    pub fn new(load_mode: LoadMode, start: Instant, end: Instant) -> Self {
        let LoadMode::OpenLoop(rate) = load_mode else { return Self { end, schedule: None } };
        let issued = AtomicU64::new(0);
        let taken = AtomicU64::new(0);
        let due = Semaphore::new(0);
        let stopped = AtomicBool::new(false);
        let schedule = Arc::new(Schedule { start, rate, due, issued, taken, stopped });
        let issuer = schedule.clone();
        // Tokio's timers have only millisecond resolution, so use a thread. It exits when the run ends.
        thread::spawn(move || issuer.issue(end));
        Self { end, schedule: Some(schedule) }
    }

    /// Waits for the next operation and returns its due time, which may be in the past. Returns `None` when
    /// the run is over.
    pub async fn next(&self) -> Option<Instant> {
        let Some(schedule) = &self.schedule else {
            let now = Instant::now();
            return (now < self.end).then_some(now);
        };
        schedule.due.acquire().await.ok()?.forget();
        let number = schedule.taken.fetch_add(1, Ordering::Relaxed);
        Some(schedule.due_time(number))
    }

    /// Drops the unsent operations that were due before `before`, so that a backlog from the warm-up does not
    /// distort the measurement.
    pub fn skip_backlog(&self, before: Instant) {
        let Some(schedule) = &self.schedule else { return };
        let due =
            (before.saturating_duration_since(schedule.start).as_secs_f64() * schedule.rate).ceil() as u64;
        let backlog = due.saturating_sub(schedule.taken.load(Ordering::Relaxed));
        // Clients may take permits concurrently, so fewer than `backlog` may be skipped.
        let skipped = schedule.due.forget_permits(usize::try_from(backlog).unwrap_or(usize::MAX));
        schedule.taken.fetch_add(skipped as u64, Ordering::Relaxed);
    }

    /// Ends an open-loop schedule early.
    pub fn stop(&self) {
        if let Some(schedule) = &self.schedule {
            schedule.stopped.store(true, Ordering::Relaxed);
            schedule.due.close();
        }
    }

    /// Returns the due times of the operations that were never sent because all clients were busy.
    pub fn unstarted(&self) -> Vec<Instant> {
        let Some(schedule) = &self.schedule else { return Vec::new() };
        let numbers = schedule.taken.load(Ordering::Relaxed)..schedule.issued.load(Ordering::Relaxed);
        numbers.map(|number| schedule.due_time(number)).collect()
    }
}

impl Schedule {
    fn due_time(&self, number: u64) -> Instant {
        self.start + Duration::from_secs_f64(number as f64 / self.rate)
    }

    /// Releases a permit for each operation at its due time, until `end`.
    fn issue(&self, end: Instant) {
        while !self.stopped.load(Ordering::Relaxed) {
            let now = Instant::now();
            let elapsed = now.min(end).saturating_duration_since(self.start).as_secs_f64();
            let due = (elapsed * self.rate).ceil() as u64;
            let issued = self.issued.load(Ordering::Relaxed);
            let newly_due = due.saturating_sub(issued).min(ISSUE_BATCH_MAX);
            self.issued.store(issued + newly_due, Ordering::Relaxed);
            self.due.add_permits(usize::try_from(newly_due).unwrap_or(0));
            if now >= end && issued + newly_due >= due {
                self.due.close();
                return;
            }
            let next = self.due_time(issued + newly_due).min(end);
            thread::sleep(next.saturating_duration_since(Instant::now()).clamp(SLEEP_MIN, SLEEP_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The length of a run that must not end during its test.
    const LONG_RUN: Duration = Duration::from_secs(3600);

    /// Blocks until the scheduling thread has made `is_done` true.
    fn wait(pacer: &Pacer, is_done: impl Fn(&Schedule) -> bool) {
        let schedule = pacer.schedule.as_ref().unwrap();
        while !is_done(schedule) {
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[tokio::test]
    async fn open_loop_schedule_advances_while_clients_are_busy() {
        let start = Instant::now();
        let end = start + LONG_RUN;
        let pacer = Pacer::new(LoadMode::OpenLoop(1000.0), start, end);
        let first = pacer.next().await.unwrap();
        assert_eq!(first, start);
        // Operations that become due while no client is idle keep their original due times.
        wait(&pacer, |schedule| schedule.issued.load(Ordering::Relaxed) >= 50);
        let second = pacer.next().await.unwrap();
        assert_eq!(second, start + Duration::from_millis(1));
        assert_eq!(pacer.unstarted()[0], start + Duration::from_millis(2));
        pacer.stop();

        let pacer = Pacer::new(LoadMode::OpenLoop(1000.0), start, start + Duration::from_millis(100));
        wait(&pacer, |schedule| schedule.due.is_closed());
        assert!(pacer.next().await.is_none(), "the run is over");
        assert_eq!(pacer.unstarted().len(), 100);
    }

    #[tokio::test]
    async fn skip_backlog_drops_overdue_operations() {
        let start = Instant::now();
        let pacer = Pacer::new(LoadMode::OpenLoop(1000.0), start, start + LONG_RUN);
        wait(&pacer, |schedule| schedule.due.available_permits() >= 50);
        pacer.skip_backlog(start + Duration::from_millis(40));
        assert_eq!(pacer.next().await, Some(start + Duration::from_millis(40)));
        // The backlog is gone, so a second call skips nothing.
        pacer.skip_backlog(start + Duration::from_millis(40));
        assert_eq!(pacer.next().await, Some(start + Duration::from_millis(41)));
        pacer.stop();
    }

    #[tokio::test]
    async fn closed_loop_sends_immediately_until_the_end() {
        let now = Instant::now();
        let pacer = Pacer::new(LoadMode::ClosedLoop, now, now + LONG_RUN);
        assert!(pacer.next().await.unwrap() >= now);
        let pacer = Pacer::new(LoadMode::ClosedLoop, now, Instant::now());
        assert!(pacer.next().await.is_none());
        assert!(pacer.unstarted().is_empty());
    }
}
