//! How a [large](crate::overlay::limits) request avoids conflicts, each of which would cost it seconds.
//!
//! It reserves keys from its first attempt on, and keeps its leases alive. If it finds keys that are about to
//! expire, it aborts that attempt before the commit, and holds all its keys in the next.

use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::KeyReservation;
use tokio::time::Instant;

use super::retry::Losses;
use crate::overlay::Overlay;

/// The most keys of a load that the first attempt reserves. The keys for which clients compete, such as the
/// lists of a queue, are few and come first. Reserving its jobs as well would take longer than loading them.
const FIRST_RESERVED_KEYS_MAX: usize = 1024;
/// How long the rest of an attempt is expected to take at most, beyond the time of all work so far.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(10);

/// Reserves the `keys` of a load, after the request has had `losses`, if that is worth its time.
pub(super) async fn reserve(
    reservation: &mut KeyReservation,
    keys: Vec<Bytes>,
    losses: Losses,
    deadline: Instant,
) {
    reservation.keep_alive();
    if losses.conflicts > 0 || keys.len() <= FIRST_RESERVED_KEYS_MAX {
        reservation.acquire(keys, deadline).await;
    }
}

/// Returns whether a request that began at `started` must hold its keys, and does not yet.
///
/// One that reads the time needs a forecast once its keys are held. That takes several attempts, so it first
/// tries without. One that has read its keys at once and writes nothing needs no commit.
pub(super) fn must_hold_keys(overlay: &Overlay, losses: Losses, started: Instant) -> bool {
    !losses.keys_keep_expiring()
        && !overlay.has_observed_time()
        && (overlay.has_writes() || overlay.has_several_reads())
        && overlay.has_key_expiring_within(COMMIT_TIME_MAX + started.elapsed())
}
