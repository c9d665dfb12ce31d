//! The reads and key reservations of optimistic work, whose commit compares what it has read.
//!
//! Nothing here checks permissions or counts values against a quota. The caller must do both.

use bytes::Bytes;
use flotilla_client::{Client, Op, Reply};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Get, Holder, ReserveRequest, Txn};
use flotilla_reserver::Reserver;
use flotilla_types::limits::TXN_KEYS_MAX;
use futures::stream::{self, BoxStream, StreamExt};
use tokio::time::Instant;

use crate::call::Call;
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, Size};
use crate::operations::Memory;

/// The number of groups from which one load reads at a time. Each may answer with 9 MiB before the caller can
/// count that, so together they take about as much as a connection may hold.
const CONCURRENT_GROUPS_MAX: usize = 4;

/// Yields atomic reads, each of which has keys with their tags and the replies to their gets.
type Reads<'a, T> = BoxStream<'a, Result<Vec<((Bytes, T), Reply)>, Error>>;

/// Delays the other writers of some keys until it is dropped or its leases expire. It makes conflicts rare,
/// but does not rule them out. Work keeps it across retries, so that it keeps its priority.
pub struct KeyReservation {
    reserver: Reserver,
    call: Call,
    started: Instant,
    pauses_clock: bool,
}

impl KeyReservation {
    /// Makes a reservation that has no keys yet precede `other`, so that it never waits for it.
    #[must_use]
    pub fn ahead_of(self, other: Holder) -> Self {
        let reserver = self.reserver.ahead_of(other);
        Self { call: Call { holder: Some(reserver.holder()), ..self.call }, reserver, ..self }
    }

    /// Reserves `keys`, or renews their leases, once older holders and the writes in flight have finished. It
    /// times out halfway to `deadline`, so that the following load has time to report an unavailable group.
    pub async fn acquire(&mut self, keys: Vec<Bytes>, deadline: Instant) {
        let now = Instant::now();
        let deadline = now + deadline.saturating_duration_since(now) / 2;
        let (writable, others): (Vec<Bytes>, Vec<Bytes>) =
            keys.into_iter().partition(|key| self.call.caller.may_write(key));
        self.reserver.acquire(&writable, &others, self.started, self.pauses_clock, deadline).await;
    }

    /// Prepares another attempt, which must acquire its keys again. See [`Reserver::back_off`].
    pub async fn back_off(&mut self, deadline: Instant) {
        let started = Instant::now();
        self.reserver.back_off(deadline).await;
        // A backoff does not make the leases longer.
        self.started += started.elapsed();
    }

    /// Renews its leases until it is dropped. See [`Reserver::keep_alive`].
    pub fn keep_alive(&mut self) {
        self.reserver.keep_alive();
    }

    /// Keeps the keys that are acquired from now on from expiring. That can delay their readers too.
    pub fn pause_clocks(&mut self) {
        self.pauses_clock = true;
    }

    /// Lets those of the held `keys` expire that are due by the Unix time `time_ms`, and renews their leases.
    /// Each leader first waits for its clock to get there.
    pub async fn advance_holds(&self, keys: Vec<Bytes>, time_ms: u64, deadline: Instant) {
        if self.pauses_clock {
            let terms = ReserveRequest {
                lease_ms: u32::try_from(2 * self.started.elapsed().as_millis()).unwrap_or(u32::MAX),
                may_write: keys.iter().all(|key| self.call.caller.may_write(key)),
                pauses_clock: true,
                advance_to_ms: time_ms,
                ..ReserveRequest::default()
            };
            self.reserver.reserve(keys, terms, deadline).await;
        }
    }

    /// Returns the call for the holder's loads and commits, which do not wait for this reservation.
    pub fn call(&self) -> &Call {
        &self.call
    }
}

impl Gateway {
    /// Returns a reservation without keys, for work whose first attempt began at `started`.
    pub fn reservation(&self, call: &Call, started: Instant) -> KeyReservation {
        let reserver = self.reserver(call);
        KeyReservation {
            call: Call { holder: Some(reserver.holder()), ..call.clone() },
            reserver,
            started,
            pauses_clock: false,
        }
    }

    /// Reads `keys`, each of which comes with a tag, with one request to each group. Each item of the stream
    /// is one atomic read. A group with too many keys or bytes for one transaction yields several.
    pub fn load<'a, T: Send + 'a>(&'a self, call: &'a Call, keys: Vec<(Bytes, T)>) -> Reads<'a, T> {
        let parts = self.large_client().split_by_group(keys, |item| &item.0);
        let reads: Vec<_> = parts.into_iter().map(|part| self.load_from_group(call, part)).collect();
        match <[_; 1]>::try_from(reads) {
            Ok([only]) => only,
            Err(reads) => stream::iter(reads).flatten_unordered(CONCURRENT_GROUPS_MAX).boxed(),
        }
    }

    fn load_from_group<'a, T: Send + 'a>(&'a self, call: &'a Call, keys: Vec<(Bytes, T)>) -> Reads<'a, T> {
        let read_next = move |(mut rest, mut count): (Vec<(Bytes, T)>, usize)| async move {
            while !rest.is_empty() {
                count = count.min(rest.len()).min(TXN_KEYS_MAX);
                let start = rest.len() - count;
                let keys: Vec<Bytes> = rest[start..].iter().map(|item| item.0.clone()).collect();
                match Box::pin(self.read_atomically(call, keys)).await {
                    Ok(replies) => {
                        let read: Vec<_> = rest.split_off(start).into_iter().zip(replies).collect();
                        return Ok(Some((read, (rest, count + count.div_ceil(2)))));
                    }
                    Err(error) if error.reason == Reason::TooLarge && count > 1 => count /= 2,
                    Err(error) => return Err(error),
                }
            }
            Ok(None)
        };
        stream::try_unfold((keys, usize::MAX), read_next).boxed()
    }

    async fn read_atomically(&self, call: &Call, keys: Vec<Bytes>) -> Result<Vec<Reply>, Error> {
        if let [key] = keys.as_slice() {
            return self
                .load_key(call, Get { key: key.clone(), any_type: true })
                .await
                .map(|reply| vec![reply]);
        }
        let then_ops =
            keys.into_iter().map(|key| Op { kind: Some(Kind::Get(Get { key, any_type: true })) }).collect();
        let op = Op { kind: Some(Kind::Txn(Txn { then_ops, ..Txn::default() })) };
        match self.execute(call, op, Memory::Preferred).await {
            Ok(reply) => Ok(reply.results),
            Err(error) if error.is_outcome_unknown() => Err(Error { reason: Reason::Unavailable, ..error }),
            Err(error) => Err(error),
        }
    }

    /// Reads one key, and returns the result as a get in a transaction does.
    ///
    /// # Errors
    /// Fails if the read is refused, or cannot be served before the deadline.
    pub async fn load_key(&self, call: &Call, get: Get) -> Result<Reply, Error> {
        let get = &get;
        let send =
            |client: Client| async move { client.execute(Op { kind: Some(Kind::Get(get.clone())) }).await };
        self.read(call, &get.key, Size::Small, Memory::Preferred, send, |reply| reply.value.as_ref()).await
    }
}
