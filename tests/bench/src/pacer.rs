//! When each operation should be sent.
//!
//! With a fixed rate, operation k of a run belongs at `start + k / rate`, whatever happened before. A client that is free takes
//! the next one that is due; if all are busy, it waits, and its latency counts from when it should have been sent. So a
//! pause of the server is seen by everyone who would have come meanwhile, not only by those who were just being served
//! (Tene's "coordinated omission").

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;

use crate::plan::LoadMode;

/// The kernel wakes a thread no more exactly than that.
const SLEEP_MIN: Duration = Duration::from_micros(100);
/// A schedule that was stopped is noticed so soon.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// So many operations may become due at once: the rest follows when the thread looks again.
const ISSUE_BATCH_MAX: u64 = 100_000;

/// Hands out the moments at which operations should be sent.
#[derive(Clone, Debug)]
pub struct Pacer {
    end: Instant,
    schedule: Option<Arc<Schedule>>,
}

#[derive(Debug)]
struct Schedule {
    start: Instant,
    rate: f64,
    /// How many are due and not taken.
    due: Semaphore,
    issued: AtomicU64,
    taken: AtomicU64,
    stopped: AtomicBool,
}

impl Pacer {
    /// From `start` to `end`.
    pub fn new(load_mode: LoadMode, start: Instant, end: Instant) -> Self {
        let LoadMode::OpenLoop(rate) = load_mode else { return Self { end, schedule: None } };
        let (issued, taken) = (AtomicU64::new(0), AtomicU64::new(0));
        let (due, stopped) = (Semaphore::new(0), AtomicBool::new(false));
        let schedule = Arc::new(Schedule { start, rate, due, issued, taken, stopped });
        let issuer = schedule.clone();
        // A thread, since the runtime's timers are exact to a millisecond only. It ends with the run.
        thread::spawn(move || issuer.issue(end));
        Self { end, schedule: Some(schedule) }
    }

    /// When the next operation should be sent: now, or some time ago. None: the run is over.
    pub async fn next(&self) -> Option<Instant> {
        let Some(schedule) = &self.schedule else {
            let now = Instant::now();
            return (now < self.end).then_some(now);
        };
        schedule.due.acquire().await.ok()?.forget();
        let number = schedule.taken.fetch_add(1, Ordering::Relaxed);
        Some(schedule.due_time(number))
    }

    /// Leaves out what was due before this moment and not sent yet: a backlog of the warm-up is not to be measured.
    pub fn skip_backlog(&self, before: Instant) {
        let Some(schedule) = &self.schedule else { return };
        let due =
            (before.saturating_duration_since(schedule.start).as_secs_f64() * schedule.rate).ceil() as u64;
        let backlog = due.saturating_sub(schedule.taken.load(Ordering::Relaxed));
        // What a client has taken meanwhile is not there to be forgotten.
        let skipped = schedule.due.forget_permits(usize::try_from(backlog).unwrap_or(usize::MAX));
        schedule.taken.fetch_add(skipped as u64, Ordering::Relaxed);
    }

    /// Ends a schedule before its time.
    pub fn stop(&self) {
        if let Some(schedule) = &self.schedule {
            schedule.stopped.store(true, Ordering::Relaxed);
            schedule.due.close();
        }
    }

    /// When the operations should have been sent that were due in the run, and for which no client was free.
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

    /// Makes operations due at their time, until the end.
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

    /// Waits until the schedule's thread has done something.
    fn wait(pacer: &Pacer, is_done: impl Fn(&Schedule) -> bool) {
        let schedule = pacer.schedule.as_ref().unwrap();
        while !is_done(schedule) {
            thread::sleep(Duration::from_millis(1));
        }
    }

    #[tokio::test]
    async fn open_loop_schedule_advances_while_clients_are_busy() {
        let start = Instant::now();
        let end = start + Duration::from_millis(100);
        let pacer = Pacer::new(LoadMode::OpenLoop(1000.0), start, end);
        let first = pacer.next().await.unwrap();
        assert_eq!(first, start);
        // Nobody is free for a while: what was due meanwhile keeps its time.
        wait(&pacer, |schedule| schedule.issued.load(Ordering::Relaxed) >= 50);
        let second = pacer.next().await.unwrap();
        assert_eq!(second, start + Duration::from_millis(1));
        wait(&pacer, |schedule| schedule.due.is_closed());
        assert!(pacer.next().await.is_none(), "the run is over");
        assert_eq!(pacer.unstarted().len(), 98);
    }

    #[tokio::test]
    async fn skip_backlog_drops_overdue_operations() {
        let start = Instant::now();
        let pacer = Pacer::new(LoadMode::OpenLoop(1000.0), start, start + Duration::from_millis(100));
        wait(&pacer, |schedule| schedule.issued.load(Ordering::Relaxed) >= 50);
        pacer.skip_backlog(start + Duration::from_millis(40));
        assert_eq!(pacer.next().await, Some(start + Duration::from_millis(40)));
        // Nothing is late any more.
        pacer.skip_backlog(start + Duration::from_millis(40));
        assert_eq!(pacer.next().await, Some(start + Duration::from_millis(41)));
    }

    #[tokio::test]
    async fn closed_loop_sends_immediately_until_the_end() {
        let now = Instant::now();
        let pacer = Pacer::new(LoadMode::ClosedLoop, now, now + Duration::from_millis(20));
        assert!(pacer.next().await.unwrap() >= now);
        thread::sleep(Duration::from_millis(25));
        assert!(pacer.next().await.is_none());
        assert!(pacer.unstarted().is_empty());
    }
}
