//! Locks with fencing tokens, which the client library builds from operations on one key.

use std::time::Duration;

use flotilla_client::LockWaiter;
use flotilla_proto::v1;
use flotilla_server::auth::Permission;
use flotilla_server::quota::Work;
use flotilla_types::keys::{RESERVED_MESSAGE, is_reserved};
use tokio::time::Instant;

use crate::call::{Call, TIMEOUT_DEFAULT};
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, Size};
use crate::translate::check_ttl;

/// The longest wait for a lock.
const WAIT_MAX: Duration = Duration::from_secs(3600);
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
        let wait = Duration::from_millis(request.wait_ms);
        if wait > WAIT_MAX {
            let message =
                format!("the wait is {} ms: use at most 1 hour, and repeat the call", request.wait_ms);
            return Err(Error::invalid(message));
        }
        let deadline = call.deadline.unwrap_or(now + wait + TIMEOUT_DEFAULT);
        let total = deadline.saturating_duration_since(now);
        let wait_until = now + wait.min(total - LAST_ATTEMPT_TIME.min(total / 4));
        let v1::LockRequest { key, holder, ttl_ms, .. } = request;
        check_key(call, &key)?;
        check_ttl(ttl_ms)?;
        let mut waiter = LockWaiter::new(key.clone(), holder, Duration::from_millis(ttl_ms), wait_until)?;
        let _in_flight = self.begin_on_keys(deadline).await?;
        loop {
            // A poll is short, so a revocation soon ends the wait. Like a watch, it takes no permit, and uses
            // connections on which it delays no other requests.
            let timeout = deadline.saturating_duration_since(Instant::now() + waiter.poll_time());
            let client = self.watch_client(call.caller.account());
            let client = match call.deadline {
                Some(_) => client.with_timeout(timeout),
                None => client.with_idle_timeout(timeout),
            };
            let turn = tokio::select! {
                biased;
                () = self.draining() => return Err(Error::shutting_down()),
                turn = waiter.poll(&client) => turn,
            };
            check_key(call, &key)?;
            let Some(turn) = turn? else { continue };
            // An acquisition must not delay the connection's releases.
            let _permit = call.permit(Work::GatewayRead, deadline).await?;
            let client = self.client_for(call, Size::Small, deadline)?;
            if let Some(token) = waiter.acquire(&client, turn).await? {
                return Ok(v1::LockResponse { token });
            }
        }
    }

    /// Releases a lock.
    ///
    /// # Errors
    /// [`Reason::LockNotHeld`] if the lock is free or has been acquired again.
    pub async fn unlock(&self, call: &Call, request: v1::UnlockRequest) -> Result<v1::UnlockResponse, Error> {
        self.unlock_once(call, request, String::new()).await
    }

    /// Like [`Gateway::unlock`], but a repeat with the same `idempotency_key` returns the first result.
    pub(crate) async fn unlock_once(
        &self,
        call: &Call,
        request: v1::UnlockRequest,
        idempotency_key: String,
    ) -> Result<v1::UnlockResponse, Error> {
        let v1::UnlockRequest { key, token } = request;
        check_key(call, &key)?;
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let _permit = call.permit(Work::GatewayWrite, deadline).await?;
        let mut client = self.client_for(call, Size::Small, deadline)?;
        if !idempotency_key.is_empty() {
            client = client.with_idempotency_key_of(call.caller.name(), idempotency_key);
        }
        if client.unlock(key, token).await? {
            return Ok(v1::UnlockResponse {});
        }
        let message =
            format!("the lock is not held with token {token}: it was released, broken or has expired");
        Err(Error::new(Reason::LockNotHeld, message))
    }
}

/// Checks that the user may read and write `key`. A refused lock reveals the key's value.
fn check_key(call: &Call, key: &[u8]) -> Result<(), Error> {
    if is_reserved(key) {
        return Err(Error::invalid(RESERVED_MESSAGE));
    }
    call.caller.check_key(Permission::Read, key)?;
    Ok(call.caller.check_key(Permission::Write, key)?)
}
