//! The operations on single keys, and transactions.

use bytes::Bytes;
use flotilla_client::{Client, ClientError, Code, ErrorKind, Op, ReadResult, Reply};
use flotilla_env::failpoints::failpoint;
use flotilla_env::progress;
use flotilla_proto::kv_v1::Txn;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::v1;
use flotilla_resources::blocking::{blocking_if, poll_blocking_if};
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Permit;
use flotilla_server::auth::Permission;
use flotilla_server::quota::{ReadPath, Work};
use flotilla_types::keys::{RESERVED_MESSAGE, is_reserved};
use flotilla_types::limits::TxnLimits;
use tokio::time::Instant;

use crate::call::Call;
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, SMALL_BYTES_MAX, Size};
use crate::translate::{Operation, txn_op};

/// How long a large write keeps its part of [`Share::GatewayWrites`], so that a group that is down does not
/// block the writes to others. The request still counts against its connection. Under memory pressure it
/// keeps the part.
const WRITE_PERMIT_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(2);

/// What a read does if its connection has no memory for the reply within a second.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Memory {
    /// It fails.
    Required,
    /// It goes on. This is for protocols that reply in order, where later replies may hold the memory until
    /// this one has been sent. Such a protocol must start no requests while the memory is used up.
    Preferred,
}

impl Memory {
    async fn wait(self, call: &Call, bytes: usize, deadline: Instant) -> Result<(), Error> {
        call.wait_for_memory(bytes, deadline).await.or_else(|error| match self {
            Self::Required => Err(error),
            Self::Preferred => Ok(()),
        })
    }
}

impl Gateway {
    /// Reads a key.
    ///
    /// # Errors
    /// Fails if the request is invalid or not permitted, or if it cannot be served before the deadline.
    pub async fn get(&self, call: &Call, request: v1::GetRequest) -> Result<v1::GetResponse, Error> {
        if is_reserved(&request.key) {
            return Err(Error::invalid(RESERVED_MESSAGE));
        }
        call.caller.check_key(Permission::Read, &request.key)?;
        let request = &request;
        let send = |client: Client| async move {
            let key = request.key.clone();
            if request.stale { client.read_stale(key).await } else { client.read(key).await }
        };
        let value: fn(&ReadResult) -> Option<&Bytes> = |read| read.value.as_ref();
        let read = self.read(call, &request.key, Size::Small, Memory::Required, send, value).await?;
        let ttl_ms = read.ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        Ok(read.value.map_or_else(v1::GetResponse::default, |value| v1::GetResponse {
            found: true,
            value: call.quota.track(value),
            version: read.version,
            ttl_ms,
        }))
    }

    /// Calls `send` with the client that suits the size of the `value` of `key` in its result. Without
    /// a sign that the value is large, it starts with that for `expected`.
    pub(crate) async fn read<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        call: &Call,
        key: &[u8],
        expected: Size,
        memory: Memory,
        send: impl Fn(Client) -> F,
        value: fn(&T) -> Option<&Bytes>,
    ) -> Result<T, Error> {
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let _permit = call.permit(Work::GatewayRead, deadline).await?;
        let hint = self.large_keys().hint(key);
        let mut size =
            if hint.is_large() || call.quota.reads_large_values() { Size::Large } else { expected };
        let mut value_bytes = 0;
        loop {
            let _large_permit = match size {
                Size::Small => None,
                Size::Large => Some(call.permit(Work::GatewayLarge, deadline).await?),
            };
            if memory == Memory::Required || size == Size::Large {
                memory.wait(call, value_bytes, deadline).await?;
            }
            let read = match send(self.client_for(call, size, deadline)?).await {
                Err(error) if size == Size::Small && error.kind() == ErrorKind::Refused(Code::TooLarge) => {
                    size = Size::Large;
                    continue;
                }
                read => read?,
            };
            value_bytes = value(&read).map_or(0, Bytes::len);
            hint.record(value_bytes > SMALL_BYTES_MAX);
            call.quota.record_read(value_bytes, ReadPath::Queued);
            // Other reads may have taken the memory meanwhile. The value is dropped then, and read again.
            if memory == Memory::Preferred || call.quota.has_memory(value_bytes) {
                return Ok(read);
            }
        }
    }

    /// Executes a put, an append, a delete, a compare-and-set, an increment or a keep-alive.
    ///
    /// # Errors
    /// Fails like [`Gateway::expire`]. A failed comparison is not an error.
    pub(crate) async fn write_key<O: Operation>(
        &self,
        call: &Call,
        request: O,
    ) -> Result<O::Response, Error> {
        let (kind, idempotency_key) = request.into_op()?;
        Ok(O::response(self.write(call, kind, idempotency_key).await?))
    }

    /// Changes or reads a key's TTL.
    ///
    /// # Errors
    /// Fails like [`Gateway::get`], or if the shard refuses the write. If [`Error::is_outcome_unknown`] is
    /// true, the write may have been applied or may still be.
    pub async fn expire(&self, call: &Call, request: v1::ExpireRequest) -> Result<v1::ExpireResponse, Error> {
        match request.into_op()? {
            (Kind::Get(get), _) => {
                let get = v1::GetRequest { key: get.key, stale: false };
                let v1::GetResponse { found, ttl_ms, version, .. } = self.get(call, get).await?;
                Ok(v1::ExpireResponse { found, ttl_ms, version })
            }
            (kind, key) => Ok(v1::ExpireRequest::response(self.write(call, kind, key).await?)),
        }
    }

    /// Compares keys and applies one of two lists of operations, atomically.
    ///
    /// # Errors
    /// The same as [`Gateway::expire`]. A failed comparison is not an error.
    pub async fn txn(&self, call: &Call, request: v1::TxnRequest) -> Result<v1::TxnResponse, Error> {
        let (kind, idempotency_key, converters) = txn_op(request)?;
        let mut reply = self.write(call, kind, idempotency_key).await?;
        call.quota.track_results(&mut reply);
        Ok(converters.response(reply))
    }

    /// Executes a write or a transaction, if the user may.
    async fn write(&self, call: &Call, kind: Kind, idempotency_key: String) -> Result<Reply, Error> {
        let op = Op { kind: Some(kind) };
        if op.is_internal() {
            return Err(Error::invalid(RESERVED_MESSAGE));
        }
        call.caller.check_op(&op)?;
        self.send(call, op, idempotency_key, Size::Small, Memory::Required).await
    }

    /// Executes a write, or a transaction within [`Self::txn_limits`]. The caller must check the user's
    /// permissions.
    ///
    /// # Errors
    /// Fails without an effect, unless [`Error::is_outcome_unknown`] is true.
    pub async fn execute(&self, call: &Call, mut op: Op, memory: Memory) -> Result<Reply, Error> {
        if let Some(Kind::Txn(txn)) = &mut op.kind {
            blocking_if(txn.op_count() > TxnLimits::PUBLIC.ops(), || self.mark_if_large(txn))?;
        }
        self.send(call, op, String::new(), Size::Small, memory).await
    }

    /// Lets `txn` use this node's [limits](Self::txn_limits). [`Self::execute`] does that by itself, unless
    /// only the stored values exceed the public limits.
    pub fn mark_as_large(&self, txn: &mut Txn) {
        let limits = self.txn_limits();
        if limits != TxnLimits::PUBLIC {
            txn.large_bytes_max = u32::try_from(limits.bytes).unwrap_or(u32::MAX);
        }
    }

    /// Returns the next step for the user of a transaction that exceeds [`Self::txn_limits`].
    pub fn advice_at_txn_limit(&self) -> &'static str {
        match self.txn_limits() == TxnLimits::PUBLIC {
            true => "split it, or upgrade every node and run `flotilla ctl finalize`, which raises the limit",
            false => "split it, or raise --memory-limit-bytes on every node",
        }
    }

    fn mark_if_large(&self, txn: &mut Txn) -> Result<(), Error> {
        let limits = self.txn_limits();
        let may_be_large = limits != TxnLimits::PUBLIC;
        let is_large = txn.excess(TxnLimits::PUBLIC).is_some();
        if is_large && let Some(excess) = txn.excess(limits) {
            return Err(Error::new(Reason::TooLarge, format!("{excess}: {}", self.advice_at_txn_limit())));
        }
        if is_large || may_be_large && self.env().failpoints.fires(failpoint::LARGE_TXN) {
            self.mark_as_large(txn);
        }
        Ok(())
    }

    /// Like [`Self::execute`], but leaves the limits of a transaction as they are. `expected` is the size of
    /// a reply that `op` does not reveal.
    pub(crate) async fn send(
        &self,
        call: &Call,
        op: Op,
        idempotency_key: String,
        expected: Size,
        memory: Memory,
    ) -> Result<Reply, Error> {
        let bytes = op.footprint();
        let is_large = op.large_txn().is_some();
        // A large transaction may have to wait for others, and to be sent several times.
        let deadline = call.deadline() + progress::allowance(if is_large { bytes as u64 } else { 0 });
        let _in_flight = self.begin_on_keys(deadline).await?;
        let is_get = |op: &Op| matches!(op.kind, Some(Kind::Get(_)));
        let reads = matches!(&op.kind, Some(Kind::Txn(txn)) if txn.ops().any(is_get));
        let (work, size) = if bytes > SMALL_BYTES_MAX || expected == Size::Large {
            (Work::GatewayLarge, Size::Large)
        } else if reads {
            // The reply may be large, and a leader cannot refuse it once the transaction is applied.
            (Work::GatewayRead, Size::Large)
        } else if matches!(&op.kind, Some(Kind::KeepAlive(renewal)) if renewal.expected_version != 0) {
            // The renewal of a lock must not queue behind writes that wait for a thaw.
            (Work::GatewayRead, Size::Small)
        } else {
            (Work::GatewayWrite, Size::Small)
        };
        let _permit = call.permit(work, deadline).await?;
        if reads || expected == Size::Large {
            memory.wait(call, 0, deadline).await?;
        }
        let mut copy = match work {
            Work::GatewayLarge => Some(Box::pin(self.acquire_write_memory(call, bytes, deadline)).await?),
            _ => None,
        };
        let mut client = self.client_for(call, size, deadline)?;
        if !idempotency_key.is_empty() {
            client = client.with_idempotency_key_of(call.caller.name(), idempotency_key);
        }
        let reply = std::pin::pin!(client.execute(op));
        let mut reply = poll_blocking_if(is_large, reply);
        while copy.is_some() {
            if let Ok(reply) = tokio::time::timeout(WRITE_PERMIT_TIME_MAX, &mut reply).await {
                return Ok(reply?);
            }
            copy = copy.filter(|_| call.quota.is_under_pressure());
        }
        Ok(reply.await?)
    }

    /// Waits for the memory to pass a write of `bytes` to its leader. The wait leaves the write half of its
    /// time, because a write that times out after it was sent has an unknown outcome.
    async fn acquire_write_memory(
        &self,
        call: &Call,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Permit, Error> {
        let pool = self.env().memory.pool(Share::GatewayWrites);
        let wait = deadline.saturating_duration_since(Instant::now()) / 2;
        let acquire = async {
            let mut permit = pool.acquire(call.caller.account(), bytes).await;
            // A user needs a place only to wait, and may have any number of writes in progress.
            permit.release_place();
            permit
        };
        tokio::time::timeout(wait, acquire).await.map_err(|_| {
            let message = format!(
                "the node has reached its limit of {} MiB of large writes in progress, and this one had no \
                 effect: send fewer at a time, and retry",
                pool.usable() >> 20
            );
            Error::new(Reason::Overloaded, message)
        })
    }
}
