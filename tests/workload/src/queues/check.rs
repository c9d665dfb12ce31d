//! Checks the history of one FIFO queue with one producer, whose jobs have ascending numbers.
//!
//! With unique jobs, a queue is linearizable unless a job is invented, repeated, overtaken or overlooked
//! (Henzinger, Sezgin and Vafeiadis, "Aspect-Oriented Linearizability Proofs", CONCUR 2013).

use std::collections::BTreeMap;
use std::ops::Range;

/// The nanoseconds within which an operation took effect. It ends with [`NEVER`] if there was no reply.
pub(crate) type Interval = Range<u64>;
pub(crate) const NEVER: u64 = u64::MAX;

/// The operations on a queue, without those that have definitely failed.
#[derive(Default, Debug)]
pub(crate) struct QueueHistory {
    pub pushes: BTreeMap<u64, Interval>,
    pub pops: Vec<(u64, Interval)>,
    /// The pops that found nothing, each from the end of its timeout.
    pub empty_pops: Vec<Interval>,
    pub unknown_pops: usize,
}

impl QueueHistory {
    /// Returns the first violation, given the jobs that are still `waiting` after all operations.
    pub fn check(&self, waiting: &[u64]) -> Result<(), String> {
        let mut pops = BTreeMap::new();
        for (job, pop) in self.pops.iter().cloned().chain(waiting.iter().map(|job| (*job, NEVER..NEVER))) {
            if self.pushes.get(&job).is_none_or(|push| pop.end < push.start) {
                return Err(format!("job {job} appeared without a push"));
            }
            if pops.insert(job, pop).is_some() {
                return Err(format!("job {job} was repeated"));
            }
        }
        let mut missing = Vec::new();
        for (job, push) in self.pushes.iter().filter(|(_, push)| push.end != NEVER) {
            let Some(pop) = pops.get(job) else {
                missing.push(job);
                continue;
            };
            if let Some((later, _)) = pops.range(*job..).find(|(_, other)| other.end < pop.start) {
                return Err(format!("job {later} overtook job {job}"));
            }
            if let Some(empty) = self.empty_pops.iter().find(|it| push.end < it.start && it.end < pop.start) {
                return Err(format!("a pop during {empty:?} ns overlooked job {job}"));
            }
        }
        if missing.len() > self.unknown_pops {
            return Err(format!(
                "jobs {missing:?} are lost, but only {} pops had no reply",
                self.unknown_pops
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_violation_is_found() {
        let history = |job: u64| QueueHistory {
            pushes: [(1, 0..1), (2, 2..3), (3, 4..NEVER)].into(),
            pops: vec![(job, 6..7)],
            ..QueueHistory::default()
        };
        assert_eq!(history(1).check(&[2]), Ok(()));
        assert_eq!(QueueHistory { unknown_pops: 1, ..history(1) }.check(&[3]), Ok(()));
        let mut overlooking = history(1);
        overlooking.empty_pops.push(4..5);
        for (result, word) in [
            (history(4).check(&[1, 2]), "without a push"),
            (history(1).check(&[1, 2]), "repeated"),
            (history(2).check(&[1]), "overtook"),
            (history(1).check(&[]), "lost"),
            (overlooking.check(&[2]), "overlooked"),
        ] {
            assert!(result.unwrap_err().contains(word), "{word}");
        }
    }
}
