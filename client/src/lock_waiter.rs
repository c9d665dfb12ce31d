//! The two steps of acquiring a lock: a long poll for the waiter's turn, and the write that takes the lock.
//!
//! The key's leader keeps the order of the waiters (`node/data-path/src/kv/lock_waiters.rs`).

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{
    Get, LOCK_HOLDER_BYTES_MAX, LOCK_POLL_TIME_MAX, Op, PollLockRequest, PollLockResponse, Reply,
};
use flotilla_types::Bytes;
use flotilla_types::shares::Account;
use tokio::time::Instant;

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::context::ClientContext;
use crate::failover::long_poll_to_leader;
use crate::kv_request::display_key;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry};
use crate::{CasResult, Client, ClientError, Expected, validate};

/// How often a waiter may lose the race for the key after the end of its wait.
const RACES_MAX: usize = 3;

/// One contender's wait for a lock. The caller repeats [`Self::poll`] and [`Self::acquire`], without pauses,
/// until it has a token or an error.
#[derive(Debug)]
pub struct LockWaiter {
    pub(crate) key: Bytes,
    holder: String,
    pub(crate) ttl: Duration,
    wait_until: Instant,
    races: usize,
}

/// The write that a waiter may now send.
#[derive(Clone, Copy, Debug)]
pub enum LockTurn {
    /// The lock is free, or its release has been proposed.
    Create,
    /// The holder has the lock already, with this token.
    Renew(u64),
}

impl LockWaiter {
    /// Returns a waiter that has sent nothing yet.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if `holder` or `ttl` is out of range.
    pub fn new(key: Bytes, holder: String, ttl: Duration, wait_until: Instant) -> Result<Self, ClientError> {
        validate::ttl_ms(ttl)?;
        check_holder(&holder, LOCK_HOLDER_BYTES_MAX)?;
        Ok(Self { key, holder, ttl, wait_until, races: 0 })
    }

    /// Returns by how much the next poll may exceed its client's timeout.
    pub fn poll_time(&self) -> Duration {
        self.remaining().min(LOCK_POLL_TIME_MAX)
    }

    fn remaining(&self) -> Duration {
        self.wait_until.saturating_duration_since(Instant::now())
    }

    /// Waits for the turn for up to [`Self::poll_time`].
    ///
    /// # Errors
    /// [`ClientError::LockHeld`] at the end of the wait, and otherwise the same as [`Client::get`].
    pub async fn poll(&self, client: &Client) -> Result<Option<LockTurn>, ClientError> {
        let get = Op { kind: Some(Kind::Get(Get { key: self.key.clone(), any_type: false })) };
        let options = CallOptions {
            attempt_timeout: ATTEMPT_TIMEOUT + self.poll_time(),
            ..client.call_options(client.validate_and_route(&get)?, client.deadline() + self.poll_time())
        };
        let call = PollLockCall { waiter: self, account: client.account };
        let Polled { found, is_turn, is_last } =
            Box::pin(call_with_retry(client.context(), &call, options)).await?;
        match &found.value {
            _ if self.is_holder(&found) => Ok(Some(LockTurn::Renew(found.version))),
            _ if is_turn => Ok(Some(LockTurn::Create)),
            _ if !is_last => Ok(None),
            None => Err(self.held("others asked for it first; retry later")),
            Some(_) if found.ttl_ms == 0 => {
                Err(self.held("its key has no TTL; delete the key, or use another"))
            }
            Some(value) => Err(self.held(&format!("the holder is \"{}\"; retry later", display_key(value)))),
        }
    }

    /// Sends the write of `turn`, and returns the token unless another write came first.
    ///
    /// # Errors
    /// [`ClientError::LockHeld`] if that keeps happening after the end of the wait, and otherwise the same as
    /// [`Client::put_with_ttl`].
    pub async fn acquire(&mut self, client: &Client, turn: LockTurn) -> Result<Option<u64>, ClientError> {
        let key = self.key.clone();
        let token = match turn {
            LockTurn::Renew(token) => client.keep_alive(key, self.ttl, Some(token)).await?.map(|_| token),
            LockTurn::Create => {
                match client
                    .compare_and_set_with_ttl(key, Expected::Absent, self.holder.clone(), self.ttl)
                    .await?
                {
                    CasResult::Done(written) => Some(written.version),
                    CasResult::Failed { .. } => None,
                }
            }
        };
        if token.is_none() && self.remaining().is_zero() {
            self.races += 1;
            if self.races >= RACES_MAX {
                return Err(self.held("others acquired it first; retry later"));
            }
        }
        Ok(token)
    }

    fn is_holder(&self, found: &Reply) -> bool {
        found.ttl_ms > 0 && found.value.as_deref() == Some(self.holder.as_bytes())
    }

    fn held(&self, detail: &str) -> ClientError {
        ClientError::LockHeld { key: self.key.clone(), detail: detail.to_owned() }
    }
}

pub(crate) fn check_holder(holder: &str, bytes_max: usize) -> Result<(), ClientError> {
    if (1..=bytes_max).contains(&holder.len()) {
        return Ok(());
    }
    Err(ClientError::Invalid(format!("the lock's holder has {} bytes: use 1 to {bytes_max}", holder.len())))
}

/// The result of one poll.
struct Polled {
    /// The reply to a get of the key.
    found: Reply,
    is_turn: bool,
    /// Whether the poll covered the rest of the wait. Otherwise the leader expects another.
    is_last: bool,
}

struct PollLockCall<'a> {
    waiter: &'a LockWaiter,
    account: Account,
}

impl RetryableRequest for PollLockCall<'_> {
    type Response = Polled;

    fn describe(&self) -> String {
        format!("locking \"{}\"", display_key(&self.waiter.key))
    }

    fn key(&self) -> Option<&[u8]> {
        Some(&self.waiter.key)
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Self::Response> {
        let mut client = match context.connections.kv(&target.address) {
            Ok(client) => client,
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        let wait = self.waiter.remaining();
        let request = PollLockRequest {
            gid: target.gid,
            key: self.waiter.key.clone(),
            holder: self.waiter.holder.clone().into(),
            wait_ms: u32::try_from(wait.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX),
            timeout_ms: target.server_timeout_ms(Instant::now()),
            account: self.account,
        };
        let call = client.poll_lock(context.connections.streaming_request(request));
        match long_poll_to_leader(context, target, wait.min(LOCK_POLL_TIME_MAX), Box::pin(call)).await {
            Ok(PollLockResponse { reply, is_turn }) if reply.is_outcome() => {
                AttemptOutcome::Done(Polled { found: reply, is_turn, is_last: wait <= LOCK_POLL_TIME_MAX })
            }
            Ok(PollLockResponse { reply, .. }) => classify_reply(reply).cast_refusal(),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
