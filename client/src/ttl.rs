//! Operations that change a key's TTL. [`Client::read`] returns what remains of it.

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, CompareAndSet, Expire, KeepAlive, Put};
use flotilla_types::Bytes;

use crate::{CasResult, Client, ClientError, Expected, KeepAliveResult, WriteResult, validate};

impl Client {
    /// Makes `key` expire after `ttl`, replacing any earlier TTL. Returns `None` if the key does not exist.
    ///
    /// The key keeps its value and gets a new version. [`Client::put_with_ttl`] explains how a TTL is
    /// measured, and [`Client::read`] returns what remains of it.
    ///
    /// # Errors
    /// The same as [`Client::put_with_ttl`]. The call rewrites the value, so on a nearly full disk it may
    /// wait for a compaction.
    pub async fn expire(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Option<WriteResult>, ClientError> {
        self.send_expire(Expire { key: key.into(), ttl_ms: validate::ttl_ms(ttl)?, expires_at_ms: 0 }).await
    }

    /// Extends the TTL of `key` to at least `ttl` from now. Returns `None`, and changes nothing, if the key
    /// does not exist or does not have `expected_version`.
    ///
    /// The key keeps its version, and watchers get no event. A key that expires later, or never, is not
    /// changed. The call is therefore safe to repeat after any error.
    ///
    /// # Errors
    /// The same as [`Client::put_with_ttl`], except that a nearly full disk does not refuse it. With
    /// `expected_version`, neither does a backup's freeze, if the key and its value are at most 1 KiB.
    pub async fn keep_alive(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
        expected_version: Option<u64>,
    ) -> Result<Option<KeepAliveResult>, ClientError> {
        let ttl_ms = validate::ttl_ms(ttl)?;
        // No key has version 0, which in the protocol means any version.
        if expected_version == Some(0) {
            return Ok(None);
        }
        let expected_version = expected_version.unwrap_or(0);
        let keep_alive = KeepAlive { key: key.into(), ttl_ms, expected_version };
        let reply = self.send_write(Kind::KeepAlive(keep_alive)).await?.1;
        Ok((reply.code() == Code::Ok).then(|| KeepAliveResult::from(&reply)))
    }

    /// Like [`Client::expire`], but the key expires at the Unix time `expires_at_ms`, in milliseconds.
    ///
    /// # Errors
    /// The same as [`Client::put`].
    pub async fn expire_at(
        &self,
        key: impl Into<Bytes>,
        expires_at_ms: u64,
    ) -> Result<Option<WriteResult>, ClientError> {
        self.send_expire(expire_at(key.into(), expires_at_ms)).await
    }

    /// Like [`Client::put`], but the key expires at the Unix time `expires_at_ms`, in milliseconds.
    ///
    /// That time is compared with the shard's replicated time, which follows the leader's clock. If it has
    /// passed, the key is deleted. Unlike a TTL, it does not move when the call is delayed or repeated.
    ///
    /// # Errors
    /// The same as [`Client::put`].
    pub async fn put_until(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        expires_at_ms: u64,
    ) -> Result<WriteResult, ClientError> {
        self.send_put(put_until(key.into(), value.into(), expires_at_ms)).await
    }

    /// Removes the TTL of `key`, if it has one. Returns `None` if the key does not exist.
    ///
    /// The key keeps its value and gets a new version.
    ///
    /// # Errors
    /// The same as [`Client::put`].
    pub async fn persist(&self, key: impl Into<Bytes>) -> Result<Option<WriteResult>, ClientError> {
        self.send_expire(Expire { key: key.into(), ..Expire::default() }).await
    }

    /// Like [`Client::compare_and_set`], but the new value expires after `ttl`.
    ///
    /// # Errors
    /// The same as [`Client::compare_and_set`], and [`ClientError::Invalid`] if `ttl` is less than 1 ms.
    pub async fn compare_and_set_with_ttl(
        &self,
        key: impl Into<Bytes>,
        expected: Expected,
        new: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<CasResult, ClientError> {
        let key = key.into();
        let expected = expected.into();
        let new = Some(new.into());
        self.send_cas(CompareAndSet { key, expected, new, ttl_ms: validate::ttl_ms(ttl)? }).await
    }

    async fn send_expire(&self, expire: Expire) -> Result<Option<WriteResult>, ClientError> {
        let reply = self.send_write(Kind::Expire(expire)).await?.1;
        Ok((reply.code() == Code::Ok).then(|| WriteResult::from(&reply)))
    }
}

/// Returns a put with an expiry time. In the protocol 0 means "never", so it becomes 1, which has passed too.
pub(crate) fn put_until(key: Bytes, value: Bytes, expires_at_ms: u64) -> Put {
    Put { key, value, expires_at_ms: expires_at_ms.max(1), ..Put::default() }
}

/// Like [`put_until`], for an expire.
pub(crate) fn expire_at(key: Bytes, expires_at_ms: u64) -> Expire {
    Expire { key, ttl_ms: 0, expires_at_ms: expires_at_ms.max(1) }
}
