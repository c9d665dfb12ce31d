//! The producers and consumers of one shared list. The jobs of each producer are checked as a queue of their
//! own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use super::Anomaly;
use super::client::{Attempt, ResendingClient};
use crate::queues::check::{NEVER, QueueHistory};
use crate::queues::jobs;

/// A job's number divided by this is the number of its producer.
const JOBS_PER_PRODUCER: u64 = 1_000_000;
/// The delay before a failed push is sent again.
const RESEND_DELAY: Duration = Duration::from_millis(100);

pub(super) struct Jobs {
    list: String,
    /// The list to which some consumers move their jobs.
    taken: String,
    history: Mutex<QueueHistory>,
}

impl Jobs {
    pub fn new([first, second]: &[String; 2]) -> Self {
        Self {
            list: format!("{{{first}}}jobs"),
            taken: format!("{{{second}}}taken"),
            history: Mutex::default(),
        }
    }

    pub async fn produce(self: Arc<Self>, client: Arc<ResendingClient>) {
        let now_ns = || client.shared.stopwatch.now_ns();
        let mut job = client.number * JOBS_PER_PRODUCER;
        while client.think().await {
            job += 1;
            let called_ns = now_ns();
            let returned_ns = loop {
                match client.send("push", &format!("LPUSH {} job{job}", self.list)).await[..] {
                    [Attempt::Replied(_)] => break now_ns(),
                    // The next job stands for the resent copy, which may legitimately be a duplicate.
                    [Attempt::Unknown] => break NEVER,
                    _ => sleep(RESEND_DELAY).await,
                }
            };
            self.history.lock().pushes.insert(job, called_ns..returned_ns);
        }
    }

    pub async fn consume(self: Arc<Self>, client: Arc<ResendingClient>) {
        let Self { list, taken, history } = &*self;
        let now_ns = || client.shared.stopwatch.now_ns();
        while client.think().await {
            let timeout = Duration::from_millis(client.rng.one_of(&[0, 50, 1000, 1000]));
            let seconds = timeout.as_secs_f64();
            let (form, command) = match client.rng.below(4) {
                _ if timeout.is_zero() => ("rpop", format!("RPOP {list}")),
                0 => ("blmove", format!("BLMOVE {list} {taken} RIGHT LEFT {seconds}")),
                _ => ("brpop", format!("BRPOP {list} {seconds}")),
            };
            let called_ns = now_ns();
            let observe = |attempts: &[Attempt]| match attempts {
                [Attempt::Replied(reply)] => match jobs(reply).pop() {
                    Some(job) => history.lock().pops.push((job, called_ns..now_ns())),
                    None => history.lock().empty_pops.push(called_ns + timeout.as_nanos() as u64..now_ns()),
                },
                [Attempt::Unknown] => history.lock().unknown_pops += 1,
                _ => {}
            };
            client.request(form, &command, observe).await;
        }
    }

    /// Reads the list with `client`, and reports the violations. All other clients must have stopped.
    pub async fn check(&self, client: &ResendingClient) {
        let waiting = client.read(&format!("LRANGE {} 0 -1", self.list)).await;
        if let Err(violation) = check_each_producer(&self.history.lock(), &jobs(&waiting)) {
            client.shared.report(Anomaly::Job, violation);
        }
    }
}

fn check_each_producer(all: &QueueHistory, waiting: &[u64]) -> Result<(), String> {
    let mut producers: BTreeMap<u64, (QueueHistory, Vec<u64>)> = BTreeMap::new();
    for (job, push) in &all.pushes {
        producers.entry(job / JOBS_PER_PRODUCER).or_default().0.pushes.insert(*job, push.clone());
    }
    for pop in &all.pops {
        producers.entry(pop.0 / JOBS_PER_PRODUCER).or_default().0.pops.push(pop.clone());
    }
    for job in waiting {
        producers.entry(job / JOBS_PER_PRODUCER).or_default().1.push(*job);
    }
    producers.into_values().try_for_each(|(own, waiting)| {
        QueueHistory { empty_pops: all.empty_pops.clone(), unknown_pops: all.unknown_pops, ..own }
            .check(&waiting)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_jobs_of_one_producer_must_keep_their_order() {
        let other = JOBS_PER_PRODUCER + 1;
        let history = |popped: u64| QueueHistory {
            pushes: [(1, 0..1), (2, 2..3), (other, 0..3)].into(),
            pops: vec![(popped, 4..5)],
            ..QueueHistory::default()
        };
        assert_eq!(check_each_producer(&history(other), &[2, 1]), Ok(()));
        assert!(check_each_producer(&history(2), &[other, 1]).unwrap_err().contains("overtook"));
        assert!(check_each_producer(&history(1), &[2]).unwrap_err().contains("lost"));
    }
}
