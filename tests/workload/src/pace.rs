//! How fast the workers of a load may be.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::plan::Plan;

/// The plan's rate, and for a while a lower one.
#[derive(Debug)]
pub(crate) struct Pace {
    workers: u32,
    rate: Option<u32>,
    eased: watch::Sender<Option<(Instant, u32)>>,
}

impl Pace {
    pub fn new(plan: &Plan) -> Self {
        let workers = u32::try_from(plan.clients).unwrap_or(u32::MAX);
        Self { workers, rate: plan.rate, eased: watch::Sender::new(None) }
    }

    /// From then on all workers together do so many operations a second at most.
    pub fn ease(&self, from: Instant, rate: u32) {
        self.eased.send_replace(Some((from, rate)));
    }

    /// The plan's rate counts again.
    pub fn resume(&self) {
        self.eased.send_replace(None);
    }

    /// Waits until a worker whose last operation `began` then may begin the next: for `think` at least, and as long as the rate of that
    /// moment asks, or until the load resumes.
    pub async fn wait(&self, began: Instant, think: Duration) {
        let mut eased = self.eased.subscribe();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(began + think.max(self.interval(began))) => return,
                _ = eased.changed() => {}
            }
        }
    }

    /// How much time must at least pass between an operation that a worker begins now and its next one.
    fn interval(&self, now: Instant) -> Duration {
        let eased = self.eased.borrow().filter(|(from, _)| now >= *from).map(|(_, rate)| rate);
        let rate = self.rate.into_iter().chain(eased).min();
        rate.map_or(Duration::ZERO, |rate| Duration::from_secs(1) * self.workers / rate.max(1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_rate_counts_from_its_moment_until_the_load_resumes() {
        let now = Instant::now();
        let later = now + Duration::from_secs(3);
        let intervals_ms = |rate| {
            let pace = Pace::new(&Plan { clients: 10, rate, ..Plan::default() });
            pace.ease(later, 20);
            let [before, eased] = [now, later].map(|at| pace.interval(at).as_millis());
            pace.resume();
            [before, eased, pace.interval(later).as_millis()]
        };
        assert_eq!(intervals_ms(None), [0, 500, 0]);
        assert_eq!(intervals_ms(Some(1000)), [10, 500, 10]);
        assert_eq!(intervals_ms(Some(10)), [1000, 1000, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_that_waits_for_the_lower_rate_goes_on_when_the_load_resumes() {
        let ms = Duration::from_millis;
        let waited_ms = async |think, resumes_after| {
            let (pace, began) = (Pace::new(&Plan { clients: 10, ..Plan::default() }), Instant::now());
            pace.ease(began, 20);
            let waiting = async {
                pace.wait(began, think).await;
                began.elapsed().as_millis()
            };
            let resuming = async {
                sleep_until(began + resumes_after).await;
                pace.resume();
            };
            tokio::join!(waiting, resuming).0
        };
        assert_eq!(waited_ms(ms(0), ms(900)).await, 500);
        assert_eq!(waited_ms(ms(0), ms(30)).await, 30);
        assert_eq!(waited_ms(ms(70), ms(30)).await, 70, "it thinks all the same");
    }
}
