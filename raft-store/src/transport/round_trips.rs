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
/// The number of heartbeats without an answer after which a member no longer counts towards a quorum.
const UNANSWERED_MAX: u32 = 10;

/// The round-trip times from a leader to the other voters.
#[derive(Default)]
pub(crate) struct RoundTrips {
    samples: Mutex<BTreeMap<MemberId, Samples>>,
    to_quorum: Mutex<Duration>,
}

#[derive(Default)]
struct Samples {
    recent: VecDeque<Duration>,
    /// The number of heartbeats since the latest answer.
    unanswered: u32,
}

impl RoundTrips {
    /// Records that `member` answered a heartbeat after `elapsed`.
    pub fn record(&self, member: MemberId, elapsed: Duration) {
        let mut samples = self.samples.lock();
        let Samples { recent, unanswered } = samples.entry(member).or_default();
        *unanswered = 0;
        recent.truncate(SAMPLES_MAX - 1);
        recent.push_front(elapsed);
    }

    /// Records that `leader` sends a heartbeat, and recomputes [`Self::to_quorum`] from the `voters` that
    /// answer. Forgets all other members.
    pub fn on_heartbeat(&self, leader: MemberId, voters: &[MemberId]) {
        let mut samples = self.samples.lock();
        samples.retain(|member, samples| {
            samples.unanswered += 1;
            voters.contains(member) && samples.unanswered <= UNANSWERED_MAX
        });
        let mut times: Vec<Duration> =
            samples.values().filter_map(|samples| samples.recent.iter().min().copied()).collect();
        times.extend(voters.contains(&leader).then_some(Duration::ZERO));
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
            round_trips.on_heartbeat(MemberId(1), &(1..=voters).map(MemberId).collect::<Vec<_>>());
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

    #[test]
    fn silent_voter_is_not_part_of_the_nearest_quorum() {
        let round_trips = RoundTrips::default();
        let after_answer = |member: u64, ms: u64| {
            round_trips.record(MemberId(member), Duration::from_millis(ms));
            round_trips.on_heartbeat(MemberId(1), &[1, 2, 3].map(MemberId));
            round_trips.to_quorum().as_millis()
        };
        assert_eq!(after_answer(3, 20), 20, "member 2 has never answered");
        assert_eq!(after_answer(2, 1), 1);
        for _ in 1..UNANSWERED_MAX {
            assert_eq!(after_answer(3, 20), 1);
        }
        assert_eq!(after_answer(3, 20), 20, "member 2 has stopped answering");
    }
}
