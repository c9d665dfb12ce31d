//! [`Meter`]: admits the runs that process many elements.
//!
//! A short command can decode a million elements, which take far more memory than their pages, and too long
//! for an async worker thread. Commands therefore charge a [`Meter`] before such work. A run that exceeds its
//! allowance stops, waits for memory, and is repeated on a blocking thread. One command may charge at most
//! the whole share, which also bounds the work of one that names a key many times.
//!
//! Scripts charge it their *steps*, but only in an *inline* run, which is one on an async worker thread.

use std::sync::Arc;

use flotilla_gateway::{Error, Reason};
use flotilla_resources::resource::{Permit, Resource};
use flotilla_types::shares::Account;
use tokio::time::{Instant, timeout, timeout_at};

use super::Stop;
use super::limits::{LARGE_TIME_MAX, Limits};
use crate::resp::value::Value;

/// The approximate memory of a decoded element and its part of a reply, besides its own bytes.
pub(crate) const DECODED_ELEMENT_BYTES: usize = 160;
/// The allowance of a run without a permit. That much work takes about a millisecond.
const FREE_BYTES: usize = 1024 * 1024;
const PERMIT_BYTES_MIN: usize = 8 * 1024 * 1024;
/// The steps that all scripts of an inline run may take, which is about a millisecond of work. A step is an
/// iteration of a loop, a call or a return.
pub(crate) const INLINE_STEPS_MAX: u64 = 32 * 1024;

/// Counts the memory of one run. The default has no limits.
#[derive(Clone)]
pub(crate) struct Meter {
    allowed_bytes: usize,
    command_bytes_max: usize,
    command_bytes: usize,
    /// What the earlier commands may have left in their replies.
    earlier_bytes: usize,
    /// Shared with the run's thread, which goes on if the client disconnects.
    permits: Option<Arc<[Permit]>>,
    /// The steps that are left, if the run is inline. At 0, the run is void.
    inline_steps: Option<u64>,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            allowed_bytes: usize::MAX,
            command_bytes_max: usize::MAX,
            command_bytes: 0,
            earlier_bytes: 0,
            permits: None,
            inline_steps: None,
        }
    }
}

impl Meter {
    /// Returns the meter for a first run.
    pub fn new(pool: &Resource) -> Self {
        Self { allowed_bytes: FREE_BYTES, command_bytes_max: pool.capacity(), ..Self::default() }
    }

    /// Returns the meter for a run that needs at least `bytes`. The caller must hold no other permit.
    ///
    /// # Errors
    /// Fails if the memory is not free by `deadline`, and with [`Reason::TooLarge`] if it would not fit
    /// beside a large request. The run must then become one.
    pub async fn acquire(
        pool: &Resource,
        account: Account,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Self, Error> {
        // Doubling keeps the repeated work below that of the last run.
        let allowed_bytes = PERMIT_BYTES_MIN.max(2 * bytes);
        if allowed_bytes > pool.capacity() / 4 {
            return Err(Error::new(Reason::TooLarge, "the run needs the memory of a large request"));
        }
        let permit = timeout_at(deadline, pool.acquire(account, allowed_bytes)).await.map_err(|_| {
            let message = "the node had no memory for this large request for 10 seconds, and it had no \
                           effect: retry, split it, or raise --memory-limit-bytes";
            Error::new(Reason::Overloaded, message)
        })?;
        Ok(Self { allowed_bytes, permits: Some(Arc::new([permit])), ..Self::new(pool) })
    }

    /// Returns the meter for a [large](super::limits) request. It waits in `queue`, so that it does not hold
    /// up the smaller runs, for which it leaves a quarter of `pool`. The caller must hold no other permit.
    ///
    /// # Errors
    /// Fails if the large requests before it take too long.
    pub async fn acquire_large(pool: &Resource, queue: &Resource, account: Account) -> Result<Self, Error> {
        let acquire = async {
            let first = queue.acquire(account, 1).await;
            [pool.acquire(account, pool.capacity() / 4 * 3).await, first]
        };
        let permits = timeout(LARGE_TIME_MAX, acquire).await.map_err(|_| {
            let message = format!(
                "the node runs one large request at a time, and this one waited for {LARGE_TIME_MAX:?} and \
                 had no effect: retry, or use another node"
            );
            Error::new(Reason::Overloaded, message)
        })?;
        Ok(Self { allowed_bytes: usize::MAX, permits: Some(Arc::new(permits)), ..Self::new(pool) })
    }

    pub fn has_permit(&self) -> bool {
        self.permits.is_some()
    }

    /// Begins an inline run. A script that turns out to be long then fails with [`Stop::Missing`].
    pub fn begin_inline(&mut self) {
        self.inline_steps = Some(INLINE_STEPS_MAX);
    }

    /// Ends an inline run. Returns whether it is void, and must be repeated on a blocking thread.
    pub fn end_inline(&mut self) -> bool {
        self.inline_steps.take() == Some(0)
    }

    /// Returns the steps that scripts may still take, if the run is inline.
    pub fn inline_steps(&self) -> Option<u64> {
        self.inline_steps
    }

    pub fn charge_steps(&mut self, steps: u64) {
        self.inline_steps = self.inline_steps.map(|left| left.saturating_sub(steps));
    }

    pub fn begin_command(&mut self) {
        self.earlier_bytes = self.bytes().min(Limits::ORDINARY.reply_bytes);
        self.command_bytes = 0;
    }

    /// Counts `bytes` that the command is about to process. Aborts the run if that exceeds the limit of a
    /// command, or causes a [`Self::shortage`].
    pub fn charge(&mut self, bytes: usize) -> Result<(), Stop> {
        let command_bytes = self.command_bytes.saturating_add(bytes);
        if command_bytes > self.command_bytes_max {
            return Err(Stop::AtLimit(format!(
                "the command needs more than {} bytes of memory, the 'scripts' share: split it, or raise \
                 --memory-limit-bytes to at least 4 GiB",
                self.command_bytes_max
            )));
        }
        self.command_bytes = command_bytes;
        self.shortage().map_or(Ok(()), |_| Err(Stop::Abort(Value::error("ERR the run needs more memory"))))
    }

    /// Returns the bytes that the run needs if they exceed its allowance. Its outcomes are then void.
    pub fn shortage(&self) -> Option<usize> {
        Some(self.bytes()).filter(|bytes| *bytes > self.allowed_bytes)
    }

    fn bytes(&self) -> usize {
        self.earlier_bytes.saturating_add(self.command_bytes)
    }
}
