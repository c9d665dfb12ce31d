//! [`LargeRequest`]: keeps the other writers of a queue from making a [large](crate::overlay::limits) request
//! conflict.
//!
//! An attempt of such a request takes seconds, so it reserves keys from the start and renews their leases.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::KeyReservation;
use tokio::time::{Instant, sleep_until};

/// The longest lease that a leader grants, and how often it is renewed.
const LEASE: Duration = Duration::from_secs(6);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The most keys of a load that the first attempt reserves. The keys for which clients compete, such as the
/// lists of a queue, are few and come first. Reserving its jobs as well would take longer than loading them.
const FIRST_RESERVED_KEYS_MAX: usize = 1024;

/// The leases of one large request.
#[derive(Default)]
pub(crate) struct LargeRequest {
    /// Some of the reserved keys. A node renews all leases of a holder together with any one of them.
    reserved: Vec<Bytes>,
    renewed_at: Option<Instant>,
}

impl LargeRequest {
    /// Returns whether to reserve the `keys` of a load, after the request has had `conflicts`.
    pub fn should_reserve(&mut self, keys: &[Bytes], conflicts: usize) -> bool {
        if conflicts == 0 && keys.len() > FIRST_RESERVED_KEYS_MAX {
            return false;
        }
        let capacity = FIRST_RESERVED_KEYS_MAX - self.reserved.len();
        self.reserved.extend(keys.iter().take(capacity).cloned());
        self.renewed_at.get_or_insert_with(Instant::now);
        true
    }

    async fn keep_renewing<T>(&mut self, reservation: &mut KeyReservation) -> T {
        while let Some(renewed_at) = self.renewed_at {
            sleep_until(renewed_at + RENEWAL_INTERVAL).await;
            reservation.acquire(self.reserved.clone(), Instant::now() + LEASE).await;
            self.renewed_at = Some(Instant::now());
        }
        pending().await
    }
}

/// Returns the start of work that gets the longest lease, which lasts twice as long as the work so far.
pub(crate) fn start_of_leases() -> Instant {
    Instant::now().checked_sub(LEASE / 2).unwrap_or_else(Instant::now)
}

/// Awaits `work`, and meanwhile renews the `reservation` of a `large` request.
pub(crate) async fn renew_during<T>(
    large: &mut Option<Box<LargeRequest>>,
    reservation: &mut Option<KeyReservation>,
    work: impl Future<Output = T>,
) -> T {
    let (Some(large), Some(reservation)) = (large, reservation) else { return work.await };
    tokio::select! {
        biased;
        result = work => result,
        never = Box::pin(large.keep_renewing(reservation)) => never,
    }
}
