//! Adaptive concurrency for upload requests (additive increase, multiplicative decrease).
//!
//! The limit halves when the object store is overloaded and grows by one after a full window of successes.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// An adaptive limit on the number of requests in flight. Clones share the limit.
#[derive(Clone, Debug)]
pub struct ConcurrencyLimit {
    permits: Arc<Semaphore>,
    state: Arc<Mutex<LimitState>>,
}

#[derive(Debug)]
struct LimitState {
    /// The configured maximum.
    limit_max: usize,
    /// The current limit, from 1 to `limit_max`.
    limit: usize,
    /// The number of held permits to discard on release, because the limit shrank while they were in use.
    permits_to_forget: usize,
    /// Successful requests since the limit last changed.
    successes: usize,
}

/// The permit for one request, released on drop.
pub struct Permit {
    permit: Option<OwnedSemaphorePermit>,
    concurrency: ConcurrencyLimit,
}

impl ConcurrencyLimit {
    /// Creates a concurrency limit that starts at `limit_max`. A value of 0 is treated as 1.
    pub fn new(limit_max: usize) -> Self {
        let limit_max = limit_max.max(1);
        let state = LimitState { limit_max, limit: limit_max, permits_to_forget: 0, successes: 0 };
        Self { permits: Arc::new(Semaphore::new(limit_max)), state: Arc::new(Mutex::new(state)) }
    }

    /// Waits for a permit.
    pub async fn acquire(&self) -> Permit {
        // Acquiring fails only on a closed semaphore, and this one is never closed.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        Permit { permit, concurrency: self.clone() }
    }

    /// Halves the limit, down to a minimum of 1. Called when the store is overloaded.
    pub fn shrink(&self) {
        let mut state = self.state.lock();
        let limit = (state.limit / 2).max(1);
        let fewer = state.limit - limit;
        let forgotten = self.permits.forget_permits(fewer);
        state.permits_to_forget += fewer - forgotten;
        state.limit = limit;
        state.successes = 0;
    }

    /// Records a successful request, and raises the limit by one after `limit` successes.
    pub fn grow(&self) {
        let mut state = self.state.lock();
        state.successes += 1;
        if state.limit >= state.limit_max || state.successes < state.limit {
            return;
        }
        state.limit += 1;
        state.successes = 0;
        if state.permits_to_forget > 0 {
            state.permits_to_forget -= 1;
        } else {
            self.permits.add_permits(1);
        }
    }

    /// Returns the current limit.
    #[cfg(test)]
    pub fn limit(&self) -> usize {
        self.state.lock().limit
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.concurrency.state.lock();
        if state.permits_to_forget > 0
            && let Some(permit) = self.permit.take()
        {
            state.permits_to_forget -= 1;
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn acquire_all(concurrency: &ConcurrencyLimit) -> Vec<Permit> {
        std::iter::from_fn(|| concurrency.acquire().now_or_never()).collect()
    }

    #[tokio::test]
    async fn limit_shrinks_under_load_and_recovers() {
        let concurrency = ConcurrencyLimit::new(8);
        let held = acquire_all(&concurrency);
        assert_eq!(held.len(), 8);
        concurrency.shrink();
        concurrency.shrink();
        assert_eq!(concurrency.limit(), 2);
        drop(held);
        assert_eq!(acquire_all(&concurrency).len(), 2, "excess permits must be discarded on release");
        concurrency.shrink();
        concurrency.shrink();
        concurrency.shrink();
        assert_eq!((concurrency.limit(), acquire_all(&concurrency).len()), (1, 1));
        (0..100).for_each(|_| concurrency.grow());
        assert_eq!((concurrency.limit(), acquire_all(&concurrency).len()), (8, 8));
    }

    #[tokio::test]
    async fn growth_cancels_pending_permit_removal() {
        let concurrency = ConcurrencyLimit::new(4);
        let held = acquire_all(&concurrency);
        concurrency.shrink();
        concurrency.grow();
        concurrency.grow();
        assert_eq!(concurrency.limit(), 3);
        drop(held);
        assert_eq!(acquire_all(&concurrency).len(), 3);
    }
}
