//! Estimates how much of a leader's commit latency is due to the network alone.
//!
//! A member's round-trip time is the minimum over its recent heartbeats, which leaves out the time spent in
//! queues (compare BBR's `min_rtt`). It only tunes batching, so safety does not depend on it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flotilla_types::MemberId;
use parking_lot::Mutex;

/// The number of heartbeats kept for each member. They span about ten seconds with the default timings.
const SAMPLES_MAX: usize = 32;

/// The round-trip times from a leader to the other voters.
#[derive(Default)]
pub(crate) struct RoundTrips {
    samples: Mutex<BTreeMap<MemberId, VecDeque<Duration>>>,
    to_quorum: Mutex<Duration>,
}

impl RoundTrips {
    /// Records that `member` answered a heartbeat after `elapsed`.
    pub fn record(&self, member: MemberId, elapsed: Duration) {
        let mut samples = self.samples.lock();
        let recent = samples.entry(member).or_default();
        recent.truncate(SAMPLES_MAX - 1);
        recent.push_front(elapsed);
    }

    /// Recomputes [`Self::to_quorum`], and forgets the members that are not `voters`. A voter without
    /// samples, such as the leader itself, counts as having no delay.
    pub fn refresh(&self, voters: &[MemberId]) {
        let mut samples = self.samples.lock();
        samples.retain(|member, _| voters.contains(member));
        let shortest = |voter: &MemberId| samples.get(voter).and_then(|recent| recent.iter().min().copied());
        let mut times: Vec<Duration> =
            voters.iter().map(|voter| shortest(voter).unwrap_or_default()).collect();
        times.sort_unstable();
        *self.to_quorum.lock() = times.get(voters.len() / 2).copied().unwrap_or_default();
    }

    /// Returns the round-trip time to the farthest voter of the nearest quorum, or zero if it is unknown.
    pub fn to_quorum(&self) -> Duration {
        *self.to_quorum.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_the_recent_minimum_to_the_nearest_quorum() {
        let round_trips = RoundTrips::default();
        let to_quorum_ms = |voters: u64| {
            round_trips.refresh(&(1..=voters).map(MemberId).collect::<Vec<_>>());
            round_trips.to_quorum().as_millis()
        };
        for (member, ms) in [(2, 1), (3, 20), (3, 90), (4, 30), (5, 40)] {
            round_trips.record(MemberId(member), Duration::from_millis(ms));
        }
        assert_eq!(to_quorum_ms(5), 20);
        assert_eq!(to_quorum_ms(3), 1);
        for _ in 0..SAMPLES_MAX {
            round_trips.record(MemberId(2), Duration::from_millis(10));
        }
        assert_eq!(to_quorum_ms(3), 10);
        assert_eq!(to_quorum_ms(1), 0);
    }
}
