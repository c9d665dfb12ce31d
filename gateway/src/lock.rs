//! Locks with fencing tokens.

use std::time::Duration;

use flotilla_env::Backoff;
use flotilla_proto::v1;
use flotilla_server::quota::Work;
use tokio::time::{Instant, sleep_until};

use crate::call::{Call, TIMEOUT_DEFAULT};
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, Size};

/// The longest wait for a lock. It is also the longest TTL.
const WAIT_MAX: Duration = Duration::from_secs(3600);
/// The delays between attempts to acquire a lock that another holder has.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(400));
/// The most time that a wait leaves for its last attempt. An attempt that the deadline cuts short would have
/// an unknown outcome.
const LAST_ATTEMPT_TIME: Duration = Duration::from_secs(1);

impl Gateway {
    /// Acquires or renews a lock. The wait for another holder is not part of the default time limit.
    ///
    /// # Errors
    /// [`Reason::LockHeld`] if another holder still has the lock after the wait. After an unknown outcome,
    /// repeating the request returns the token.
    pub async fn lock(&self, call: &Call, request: v1::LockRequest) -> Result<v1::LockResponse, Error> {
        let now = Instant::now();
        let wait = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
        let deadline = call.deadline.unwrap_or(now + wait + TIMEOUT_DEFAULT);
        let total = deadline.saturating_duration_since(now);
        let wait_until = now + wait.min(total - LAST_ATTEMPT_TIME.min(total / 4));
        let mut backoff = POLL_BACKOFF;
        // The gateway polls in place of the client library, so that a revocation or a shutdown ends the wait.
        loop {
            match self.try_lock(call, &request, deadline).await {
                Err(error) if error.reason == Reason::LockHeld && Instant::now() < wait_until => {}
                result => return result,
            }
            sleep_until(wait_until.min(Instant::now() + backoff.next_delay(&*self.env().random))).await;
        }
    }

    async fn try_lock(
        &self,
        call: &Call,
        request: &v1::LockRequest,
        deadline: Instant,
    ) -> Result<v1::LockResponse, Error> {
        call.caller.check_lock(&request.name)?;
        check_length("name", &request.name)?;
        check_length("holder", &request.holder)?;
        let _in_flight = self.begin(deadline).await?;
        let _permit = call.permit(Work::GatewayLock, deadline).await?;
        let admin = self.client(Size::Small, deadline)?.admin();
        let ttl = Duration::from_millis(request.ttl_ms);
        let user = if call.caller.is_node() { "" } else { call.caller.name() };
        let grant =
            Box::pin(admin.lock_for_user(user, &request.name, &request.holder, ttl, Duration::ZERO)).await?;
        Ok(v1::LockResponse { token: grant.token, expires_at_ms: grant.expires_at_ms })
    }

    /// Releases a lock.
    ///
    /// # Errors
    /// [`Reason::LockNotHeld`] if the lock is free or has been acquired again.
    pub async fn unlock(&self, call: &Call, request: v1::UnlockRequest) -> Result<v1::UnlockResponse, Error> {
        call.caller.check_lock(&request.name)?;
        check_length("name", &request.name)?;
        let deadline = call.deadline();
        let _in_flight = self.begin(deadline).await?;
        let _permit = call.permit(Work::GatewayWrite, deadline).await?;
        let admin = self.client(Size::Small, deadline)?.admin();
        match Box::pin(admin.unlock(&request.name, request.token)).await.map_err(Error::from) {
            Ok(()) => Ok(v1::UnlockResponse {}),
            Err(Error { reason: Reason::LockHeld, message }) => Err(Error::new(Reason::LockNotHeld, message)),
            Err(error) => Err(error),
        }
    }
}

/// Repeats the controller's check, so that no huge name goes through the small client or into an error.
fn check_length(field: &str, text: &str) -> Result<(), Error> {
    const BYTES_MAX: usize = 256;
    match text.len() {
        1..=BYTES_MAX => Ok(()),
        len => Err(Error::invalid(format!("the lock's {field} is {len} bytes long: use 1 to {BYTES_MAX}"))),
    }
}
