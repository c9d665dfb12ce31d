//! Adaptive concurrency for upload requests (additive increase, multiplicative decrease).
//!
//! The limit halves when the object store is overloaded and grows by one after a full window of successes.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Lets a bounded number of requests through. Clones share it.
#[derive(Clone, Debug)]
pub struct ConcurrencyLimit {
    permits: Arc<Semaphore>,
    state: Arc<Mutex<LimitState>>,
}

#[derive(Debug)]
struct LimitState {
    /// The bound that was set.
    limit_max: usize,
    /// The bound now.
    limit: usize,
    /// Permits that are out and will not be given back.
    permits_to_forget: usize,
    /// Successes since the bound last changed.
    successes: usize,
}

/// A request that was let through.
pub struct Permit {
    permit: Option<OwnedSemaphorePermit>,
    concurrency: ConcurrencyLimit,
}

impl ConcurrencyLimit {
    /// At most so many at a time, and at least one.
    pub fn new(limit_max: usize) -> Self {
        let limit_max = limit_max.max(1);
        let state = LimitState { limit_max, limit: limit_max, permits_to_forget: 0, successes: 0 };
        Self { permits: Arc::new(Semaphore::new(limit_max)), state: Arc::new(Mutex::new(state)) }
    }

    /// Waits for a place.
    pub async fn acquire(&self) -> Permit {
        // The semaphore is never closed; were it, nothing would be bounded and nothing would wait.
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok();
        Permit { permit, concurrency: self.clone() }
    }

    /// The store is busy: half as many from now on.
    pub fn shrink(&self) {
        let mut state = self.state.lock();
        let limit = (state.limit / 2).max(1);
        let fewer = state.limit - limit;
        let forgotten = self.permits.forget_permits(fewer);
        state.permits_to_forget += fewer - forgotten;
        (state.limit, state.successes) = (limit, 0);
    }

    /// A request went well: after as many as run at a time, one more may.
    pub fn grow(&self) {
        let mut state = self.state.lock();
        state.successes += 1;
        if state.limit >= state.limit_max || state.successes < state.limit {
            return;
        }
        (state.limit, state.successes) = (state.limit + 1, 0);
        if state.permits_to_forget > 0 {
            state.permits_to_forget -= 1;
        } else {
            self.permits.add_permits(1);
        }
    }

    /// How many may run now.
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
        assert_eq!(acquire_all(&concurrency).len(), 2, "those inside when it shrank were not forgotten");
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
