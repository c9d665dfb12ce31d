//! Operations that change a key's TTL. [`Client::read`] returns what remains of it.

use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, CompareAndSet, Expire};
use flotilla_types::Bytes;

use crate::{CasResult, Client, ClientError, Expected, WriteResult, validate};

impl Client {
    /// Makes `key` expire after `ttl`, replacing any earlier TTL. Returns `None` if the key does not exist.
    ///
    /// The key keeps its value and gets a new version. [`Client::put_with_ttl`] explains how a TTL is
    /// measured, and [`Client::read`] returns what remains of it.
    ///
    /// # Errors
    /// The same as [`Client::put_with_ttl`].
    pub async fn expire(
        &self,
        key: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<Option<WriteResult>, ClientError> {
        self.send_expire(Expire { key: key.into(), ttl_ms: validate::ttl_ms(ttl)? }).await
    }

    /// Removes the TTL of `key`, if it has one. Returns `None` if the key does not exist.
    ///
    /// The key keeps its value and gets a new version.
    ///
    /// # Errors
    /// The same as [`Client::put`].
    pub async fn persist(&self, key: impl Into<Bytes>) -> Result<Option<WriteResult>, ClientError> {
        self.send_expire(Expire { key: key.into(), ttl_ms: 0 }).await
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
        let (key, expected, new) = (key.into(), expected.into(), Some(new.into()));
        self.send_cas(CompareAndSet { key, expected, new, ttl_ms: validate::ttl_ms(ttl)? }).await
    }

    async fn send_expire(&self, expire: Expire) -> Result<Option<WriteResult>, ClientError> {
        let reply = self.send_write(Kind::Expire(expire)).await?.1;
        Ok((reply.code() == Code::Ok).then(|| WriteResult::from(&reply)))
    }
}
