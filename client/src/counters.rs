//! Increments: keys that hold an integer.

use std::time::Duration;

use flotilla_proto::kv_v1::Increment;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_types::Bytes;

#[cfg(doc)]
use crate::Code;
use crate::{Client, ClientError, IncrementResult, validate};

impl Client {
    /// Atomically adds `delta`, which may be negative, to the integer in `key` and returns the new value.
    ///
    /// As in Redis, the value is a signed 64-bit integer in decimal text, a missing key counts as 0, and an
    /// existing key keeps its TTL. Automatic retries never add twice.
    ///
    /// # Errors
    /// The same as [`Client::put`], and [`ClientError::Refused`] with [`Code::NotAnInteger`] or
    /// [`Code::Overflow`].
    ///
    /// If [`ClientError::is_indeterminate`] is true, **calling `increment` again may add `delta` twice**. Use
    /// [`Client::with_idempotency_key`] to make it safe to repeat.
    pub async fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Result<IncrementResult, ClientError> {
        self.send_increment(Increment { key: key.into(), delta, ttl_ms: 0 }).await
    }

    /// Like [`Client::increment`], but if this call creates the key, the key expires after `ttl`.
    ///
    /// # Errors
    /// The same as [`Client::increment`], and [`ClientError::Invalid`] if `ttl` is less than 1 ms.
    ///
    /// # Examples
    /// A rate limiter that allows 100 requests per minute:
    ///
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let used = client.increment_with_ttl("requests:ada", 1, std::time::Duration::from_secs(60)).await?;
    /// if used.value > 100 {
    ///     println!("try again in {:?}", used.ttl);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn increment_with_ttl(
        &self,
        key: impl Into<Bytes>,
        delta: i64,
        ttl: Duration,
    ) -> Result<IncrementResult, ClientError> {
        self.send_increment(Increment { key: key.into(), delta, ttl_ms: validate::ttl_ms(ttl)? }).await
    }

    async fn send_increment(&self, increment: Increment) -> Result<IncrementResult, ClientError> {
        Ok(IncrementResult::from_reply(&self.send_write(Kind::Increment(increment)).await?.1))
    }
}
