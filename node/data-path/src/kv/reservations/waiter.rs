//! [`Waiter`]: how long a request waits for the leases in its way.

use std::time::Duration;

use flotilla_proto::kv_v1::{Contender, Holder, Reply};
use flotilla_types::limits::OTHER_USER_WAIT_MAX;
use flotilla_types::shares::Account;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::key_reserved;
use crate::kv::command_handler::{RoutedCommand, timeout};

/// How many tenths of its timeout a request may wait for reservations. A transaction needs the rest.
const WAIT_TENTHS: u32 = 7;

/// A [`Contender`], with its times on this node's clock.
pub(super) struct Waiter {
    pub holder: Option<Holder>,
    pub account: Account,
    pub arrived_at: Instant,
    timeout: Duration,
}

/// A lease that a request must wait for, and when the request checks again even if it has not ended.
pub(super) struct Blocker {
    pub released: CancellationToken,
    pub recheck_at: Instant,
}

impl Waiter {
    pub fn new(contender: &Contender) -> Self {
        let now = Instant::now();
        Self {
            holder: contender.holder,
            account: contender.account,
            arrived_at: now.checked_sub(Duration::from_millis(contender.age_ms.into())).unwrap_or(now),
            timeout: timeout(contender.timeout_ms),
        }
    }

    pub fn of_command(routed: &RoutedCommand) -> Self {
        Self {
            holder: routed.holder,
            account: routed.account,
            arrived_at: routed.received_at,
            timeout: timeout(routed.timeout_ms),
        }
    }

    pub fn deadline(&self) -> Instant {
        self.arrived_at + self.timeout * WAIT_TENTHS / 10
    }

    pub fn ignores_others_at(&self) -> Instant {
        self.arrived_at + OTHER_USER_WAIT_MAX.min(self.timeout / 2)
    }

    pub async fn wait(&self, blocker: Blocker) -> Result<(), Reply> {
        if Instant::now() >= self.deadline() {
            return Err(key_reserved());
        }
        let _ = timeout_at(blocker.recheck_at, blocker.released.cancelled()).await;
        Ok(())
    }
}

impl RoutedCommand {
    /// Returns what a participant needs to decide whether this request must wait for a reservation.
    pub fn contender(&self) -> Contender {
        let age_ms = u32::try_from(self.received_at.elapsed().as_millis()).unwrap_or(u32::MAX);
        Contender { holder: self.holder, account: self.account, age_ms, timeout_ms: self.timeout_ms }
    }
}
