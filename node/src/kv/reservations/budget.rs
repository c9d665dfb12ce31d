//! The time for which pauses and reservations of all keys may delay the other users of a node.
//!
//! Both delay requests on keys that their holder may not even read, so all holders share one budget. It is
//! spent in slices, and only while a request of another user waits.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// At most [`SLICES_MAX`] slices begin in any period of this length.
const PERIOD: Duration = Duration::from_secs(5);
const SLICE: Duration = Duration::from_millis(20);
const SLICES_MAX: usize = 25;

/// The budget of one node.
#[derive(Default)]
pub(super) struct DelayBudget {
    /// When the recent slices began, in ascending order.
    slices: RefCell<VecDeque<Instant>>,
}

impl DelayBudget {
    /// Returns until when a request may be delayed before it asks again, or `None` if the budget is spent.
    pub fn spend(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut slices = self.slices.borrow_mut();
        slices.retain(|began_at| now < *began_at + PERIOD);
        if slices.len() < SLICES_MAX && slices.back().is_none_or(|began_at| now >= *began_at + SLICE) {
            slices.push_back(now);
        }
        slices.back().map(|began_at| *began_at + SLICE).filter(|ends_at| now < *ends_at)
    }

    /// Returns when half of the budget is free again, or `None` if it is now.
    pub fn recovers_at(&self) -> Option<Instant> {
        let recovers_at = *self.slices.borrow().iter().nth_back(SLICES_MAX / 2)? + PERIOD;
        (Instant::now() < recovers_at).then_some(recovers_at)
    }
}
