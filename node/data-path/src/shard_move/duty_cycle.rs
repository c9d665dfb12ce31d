//! The duty cycle of a move: while there is client traffic, the base phase pauses between chunks of data
//! rows.
//!
//! The pause is proportional to the time that the last chunk took, so a move backs off further on a busy
//! host. Chunks of session rows have no pause. Nor has the delta phase, which must copy changes faster than
//! the writers make them.

use std::time::Duration;

use flotilla_proto::kv_v1::TransferPhase;
use tokio::time::Instant;

/// The share of time during which the base phase works while there is client traffic.
const DUTY_PERCENT: u32 = 80;
/// The longest pause. It is shorter than the rate limiter's burst, so the two delays do not add up.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// Whether a move competes with client traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientTraffic {
    /// Neither this node nor the source group has client traffic.
    Idle,
    /// One of them has client traffic, or nothing is known yet.
    Busy,
}

/// The duty cycle of one move. It assumes client traffic until two consecutive chunks show none.
#[derive(Default)]
pub struct DutyCycle {
    /// When work on the current chunk began.
    resumed_at: Option<Instant>,
    /// The cost of the work that this node had done for clients by then.
    local_cost: Option<u64>,
    /// The applied index of the source replica that sent the last chunk.
    source_applied: Option<u64>,
    local_is_idle: bool,
    source_has_writes: bool,
}

impl DutyCycle {
    /// Begins the next chunk, and returns how long to pause before requesting it.
    ///
    /// `local_cost` is the cost of the work that this node has done for clients so far.
    pub fn begin_chunk(&mut self, local_cost: u64, phase: TransferPhase) -> Duration {
        self.local_is_idle = self.local_cost.replace(local_cost) == Some(local_cost);
        let pause = match self.resumed_at {
            Some(resumed_at) if phase == TransferPhase::Rows && self.traffic() == ClientTraffic::Busy => {
                (resumed_at.elapsed() * (100 - DUTY_PERCENT) / DUTY_PERCENT).min(PAUSE_MAX)
            }
            _ => Duration::ZERO,
        };
        self.resumed_at = Some(Instant::now() + pause);
        pause
    }

    /// Records the applied index that the source sent with a chunk. It grows while the source takes writes.
    pub fn observe_source(&mut self, applied: u64) {
        self.source_has_writes = self.source_applied.replace(applied).is_some_and(|before| applied > before);
    }

    /// Returns whether this node or the source group had client traffic during the last chunk.
    pub fn traffic(&self) -> ClientTraffic {
        if self.local_is_idle && !self.source_has_writes { ClientTraffic::Idle } else { ClientTraffic::Busy }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_base_phase_with_client_traffic_pauses() {
        let mut cycle = DutyCycle::default();
        assert_eq!(cycle.begin_chunk(0, TransferPhase::Rows), Duration::ZERO);
        assert_eq!(cycle.traffic(), ClientTraffic::Busy, "nothing is known about traffic yet");
        let mut pause_ms_after = async |work_ms, local_cost, source_applied, phase| {
            tokio::time::advance(Duration::from_millis(work_ms)).await;
            cycle.observe_source(source_applied);
            let pause = cycle.begin_chunk(local_cost, phase);
            tokio::time::advance(pause).await;
            pause.as_millis()
        };
        assert_eq!(pause_ms_after(40, 0, 7, TransferPhase::Rows).await, 0, "no traffic");
        assert_eq!(pause_ms_after(40, 1, 7, TransferPhase::Rows).await, 10, "traffic on this node");
        assert_eq!(pause_ms_after(40, 1, 8, TransferPhase::Rows).await, 10, "writes at the source");
        assert_eq!(pause_ms_after(40, 1, 8, TransferPhase::Rows).await, 0, "the traffic has ended");
        assert_eq!(pause_ms_after(9000, 2, 9, TransferPhase::Rows).await, PAUSE_MAX.as_millis());
        assert_eq!(pause_ms_after(40, 3, 10, TransferPhase::Delta).await, 0, "the delta phase");
    }
}
