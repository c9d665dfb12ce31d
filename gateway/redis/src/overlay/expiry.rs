//! [`Expiry`]: when a key expires.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::{Expire, Kind, Put};

use crate::resp::error;
use crate::resp::value::Value;

/// How a command states a time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeForm {
    Seconds,
    Milliseconds,
    UnixSeconds,
    UnixMilliseconds,
}

impl TimeForm {
    pub fn is_relative(self) -> bool {
        matches!(self, Self::Seconds | Self::Milliseconds)
    }

    fn unit_ms(self) -> i64 {
        if matches!(self, Self::Seconds | Self::UnixSeconds) { 1000 } else { 1 }
    }
}

/// When a key expires, both as a time and as a TTL.
///
/// The gateway's clock may differ from the shard's. An expiry is therefore stored, and compared, in the form
/// in which it was given. The other form is only an estimate, unless [`Self::make_absolute`] is called.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Expiry {
    at_ms: u64,
    ttl_ms: u64,
    is_relative: bool,
}

impl Expiry {
    /// Parses the argument `amount` of the command `name`, at the Unix time `now_ms`. It may be in the past.
    ///
    /// # Errors
    /// Returns the error reply if it is not an integer, or if the time in milliseconds would overflow.
    pub fn parse(name: &[u8], amount: &[u8], form: TimeForm, now_ms: u64) -> Result<Self, Value> {
        let base_ms = if form.is_relative() { i64::try_from(now_ms).unwrap_or(i64::MAX) } else { 0 };
        let at_ms =
            error::integer(amount)?.checked_mul(form.unit_ms()).and_then(|ms| ms.checked_add(base_ms));
        let at_ms = u64::try_from(at_ms.ok_or_else(|| invalid(name))?).unwrap_or(0);
        Ok(Self { at_ms, ttl_ms: at_ms.saturating_sub(now_ms), is_relative: form.is_relative() })
    }

    /// Like [`Self::parse`].
    ///
    /// # Errors
    /// Also fails if `amount` is not positive.
    pub fn parse_positive(name: &[u8], amount: &[u8], form: TimeForm, now_ms: u64) -> Result<Self, Value> {
        if error::integer(amount)? > 0 { Self::parse(name, amount, form, now_ms) } else { Err(invalid(name)) }
    }

    /// Returns the expiry that a shard has reported for an existing key. An `at_ms` of 0 means none.
    pub fn stored(at_ms: u64, ttl_ms: u64) -> Option<Self> {
        (at_ms != 0).then_some(Self { at_ms, ttl_ms: ttl_ms.max(1), is_relative: false })
    }

    /// Returns this stored expiry with its TTL counted from the Unix time `now_ms`.
    pub fn counted_from(self, now_ms: u64) -> Self {
        Self { ttl_ms: self.at_ms.saturating_sub(now_ms).max(1), ..self }
    }

    /// Has the expiry stored as its time, because the client knows that time.
    pub fn make_absolute(&mut self) {
        self.is_relative = false;
    }

    pub fn at_ms(self) -> u64 {
        self.at_ms
    }

    pub fn is_due_at(self, now_ms: u64) -> bool {
        self.at_ms <= now_ms
    }

    pub fn has_passed(self) -> bool {
        self.ttl_ms == 0
    }

    pub fn passes_within(self, time: Duration) -> bool {
        Duration::from_millis(self.ttl_ms) <= time
    }

    /// Returns the TTL in milliseconds, if the expiry was given as one and has not passed.
    pub fn relative_ms(self) -> Option<u64> {
        (self.is_relative && !self.has_passed()).then_some(self.ttl_ms)
    }

    /// Compares this new expiry with a key's `current` one.
    pub fn compare(self, current: Self) -> std::cmp::Ordering {
        if self.is_relative { self.ttl_ms.cmp(&current.ttl_ms) } else { self.at_ms.cmp(&current.at_ms) }
    }

    /// Returns the expiry in `form`, rounded to the nearest unit.
    pub fn to(self, form: TimeForm) -> i64 {
        let ms = if form.is_relative() { self.ttl_ms } else { self.at_ms };
        let unit = form.unit_ms().unsigned_abs();
        i64::try_from(ms.saturating_add(unit / 2) / unit).unwrap_or(i64::MAX)
    }
}

/// Returns the operation that sets `key`.
pub(crate) fn put(key: Bytes, value: Bytes, expiry: Option<Expiry>) -> Kind {
    let (ttl_ms, expires_at_ms) = fields(expiry);
    Kind::Put(Put { key, value, ttl_ms, expires_at_ms, ..Put::default() })
}

/// Returns the operation that replaces the expiry of `key`.
pub(crate) fn expire(key: Bytes, expiry: Option<Expiry>) -> Kind {
    let (ttl_ms, expires_at_ms) = fields(expiry);
    Kind::Expire(Expire { key, ttl_ms, expires_at_ms })
}

/// Returns the time after which `ops`, which were computed at `now_ms`, have lost half of a TTL, or 0 if they
/// set no expiry time. If they have waited that long for a freeze, they are better computed again.
pub(crate) fn stale_after_ms(ops: &[Kind], now_ms: u64) -> u64 {
    /// Leaves enough time for a commit that does not wait.
    const COMMIT_MS: u64 = 200;
    let ttls_ms = ops.iter().filter_map(|op| match op {
        Kind::Put(Put { expires_at_ms, .. }) | Kind::Expire(Expire { expires_at_ms, .. }) => {
            expires_at_ms.checked_sub(now_ms)
        }
        _ => None,
    });
    ttls_ms.min().map_or(0, |ttl_ms| now_ms + COMMIT_MS.max(ttl_ms / 2))
}

/// Returns the `ttl_ms` and `expires_at_ms` of an operation. In both, 0 means "not set".
pub(crate) fn fields(expiry: Option<Expiry>) -> (u64, u64) {
    match expiry {
        None => (0, 0),
        Some(Expiry { is_relative: false, at_ms, .. }) => (0, at_ms.max(1)),
        Some(Expiry { ttl_ms: 0, .. }) => (0, 1),
        Some(Expiry { ttl_ms, .. }) => (ttl_ms, 0),
    }
}

fn invalid(name: &[u8]) -> Value {
    let name = String::from_utf8_lossy(name).to_ascii_lowercase();
    Value::error(format!("ERR invalid expire time in '{name}' command"))
}
