//! [`Reserver`], with which a node's gateway reserves keys at their leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_proto::kv_v1::{Contender, Holder, ReserveRequest, ReserveResponse};
use flotilla_types::limits::{OTHER_USER_WAIT_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX};
use flotilla_types::{Bytes, ShardId};
use futures::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};

/// How long an unreachable node may delay the next attempt.
const RELEASE_WAIT_MAX: Duration = Duration::from_millis(500);
/// How often holds are aligned. A leader that has waited long for its clock holds its keys again.
const ALIGNMENTS_MAX: usize = 2;
/// How long an alignment may wait for a clock before the keys that are about to expire are released.
const RENEWAL_DELAY_MAX: Duration = Duration::from_millis(250);

/// The reservations of one holder. Dropping it releases them in the background. Only a node may use it.
pub struct Reserver {
    client: Client,
    holder: Holder,
    latest_ms: Arc<AtomicU64>,
    /// The times at which groups have held keys since the holds were last aligned.
    held_at_ms: Mutex<BTreeSet<u64>>,
    /// The nodes that may have a reservation.
    addresses: Mutex<BTreeSet<Arc<str>>>,
    /// Since when it has reserved keys that its user may not write.
    uses_quota_since: Mutex<Option<Instant>>,
}

impl Reserver {
    /// Creates a holder. All holders of a node share `latest_ms`, the highest time that a leader has seen, so
    /// that a node whose clock is behind does not always go first.
    pub fn new(client: Client, latest_ms: Arc<AtomicU64>) -> Self {
        let env = &client.context().env;
        let time_ms = env.clock.now_ms().max(latest_ms.load(Ordering::Relaxed).saturating_add(1));
        let holder = Holder { time_ms, nonce: env.random.next_u64() };
        Self {
            client,
            holder,
            latest_ms,
            held_at_ms: Mutex::default(),
            addresses: Mutex::default(),
            uses_quota_since: Mutex::default(),
        }
    }

    /// Gives a new holder the place just before `other`, for which it works and so must not wait.
    pub fn ahead_of(mut self, other: Holder) -> Self {
        self.holder = Holder { nonce: other.nonce.saturating_sub(1), ..other };
        self
    }

    /// Reserves the keys of work that began at `started`: those that its user may write, and the `others`.
    /// With `pauses_clock`, it also holds their expiry, all at one time.
    pub async fn acquire(
        &self,
        writable: &[Bytes],
        others: &[Bytes],
        started: Instant,
        pauses_clock: bool,
        deadline: Instant,
    ) {
        let reserve_all = |advance_to_ms: u64, skew: Duration, pauses_clock: bool| {
            // This is enough to wait for the slowest clock and to repeat all earlier attempts, so no task
            // needs to renew the lease.
            let work = started.elapsed() + skew;
            let lease_ms = u32::try_from(2 * work.as_millis()).unwrap_or(u32::MAX);
            let terms = ReserveRequest { lease_ms, pauses_clock, advance_to_ms, ..ReserveRequest::default() };
            join(
                self.reserve(
                    writable.to_vec(),
                    ReserveRequest { may_write: true, ..terms.clone() },
                    deadline,
                ),
                self.reserve(others.to_vec(), terms, deadline),
            )
        };
        reserve_all(0, Duration::ZERO, pauses_clock).await;
        for _ in 0..ALIGNMENTS_MAX {
            // Each shard has held its keys at its own time.
            let times = take(&mut *self.held_at_ms.lock());
            let (Some(&earliest_ms), Some(&latest_ms)) = (times.first(), times.last()) else { return };
            if writable.len() + others.len() > 1 {
                let skew = Duration::from_millis(latest_ms - earliest_ms);
                let mut alignment = Box::pin(reserve_all(latest_ms, skew, true));
                if skew <= RENEWAL_DELAY_MAX {
                    alignment.await;
                } else if timeout(RENEWAL_DELAY_MAX, &mut alignment).await.is_err() {
                    let release_expiring_keys = reserve_all(latest_ms, skew, false);
                    join(alignment, release_expiring_keys).await;
                }
            }
        }
    }

    /// Returns the argument of [`Client::with_holder`] for the holder's writes.
    pub fn holder(&self) -> Holder {
        self.holder
    }

    /// Reserves those of `keys` that it can get before `deadline`, with one request to each group, unless
    /// they do not fit into one. The requests take their lease and their flags from `terms`.
    pub fn reserve(&self, keys: Vec<Bytes>, terms: ReserveRequest, deadline: Instant) -> BoxFuture<'_, ()> {
        if !terms.may_write && !keys.is_empty() {
            self.uses_quota_since.lock().get_or_insert_with(Instant::now);
        }
        Box::pin(async move {
            let send =
                |keys: Vec<Bytes>| ReserveCall { reserver: self, keys, terms: terms.clone() }.send(deadline);
            let parts = self.client.split_by_group(keys, |key| key);
            let calls: Vec<_> = parts.into_iter().flat_map(into_requests).map(send).collect();
            let omitted = join_all(calls).await;
            // Each moving shard gets a request of its own, from whose redirect the client learns its group.
            let calls: Vec<_> = omitted.into_iter().flat_map(BTreeMap::into_values).map(send).collect();
            join_all(calls).await;
        })
    }

    /// Prepares another attempt. If other users no longer wait for keys that the holder may not write, this
    /// releases all keys, and waits for its user's next quota if that comes before `deadline`.
    pub async fn back_off(&mut self, deadline: Instant) {
        if self.uses_quota_since.get_mut().take_if(|at| at.elapsed() >= OTHER_USER_WAIT_MAX).is_none() {
            return;
        }
        let limit = Instant::now() + RELEASE_WAIT_MAX;
        let mut releases = Vec::new();
        for release in self.releases() {
            releases.push(timeout_at(limit, release));
        }
        let backoff_ms = join_all(releases).await.into_iter().flatten().max().unwrap_or(0);
        let retry_at = Instant::now() + Duration::from_millis(backoff_ms.into());
        if retry_at < deadline {
            sleep_until(retry_at).await;
        }
    }

    /// Returns a release for each node, which yields its `backoff_ms`. If one is lost, the lease expires.
    fn releases(&self) -> Vec<BoxFuture<'static, u32>> {
        let connections = &self.client.context().connections;
        let contender =
            Contender { holder: Some(self.holder), account: self.client.account, ..Contender::default() };
        let addresses = take(&mut *self.addresses.lock());
        let mut releases: Vec<BoxFuture<'static, u32>> = Vec::new();
        for address in &addresses {
            let Ok(mut client) = connections.kv(address) else { continue };
            let release = ReserveRequest { contender, ..ReserveRequest::default() };
            let request = connections.request(release, ATTEMPT_TIMEOUT);
            releases.push(Box::pin(async move {
                client.reserve(request).await.map_or(0, |response| response.into_inner().backoff_ms)
            }));
        }
        releases
    }
}

impl Drop for Reserver {
    fn drop(&mut self) {
        let context = self.client.context();
        if context.env.spawner.token().is_cancelled() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        for release in self.releases() {
            context.env.spawner.spawn(async move {
                let _ = timeout(ATTEMPT_TIMEOUT, release).await;
            });
        }
    }
}

impl Client {
    /// Splits `items` by the group that this client believes to serve their keys.
    #[doc(hidden)]
    pub fn split_by_group<T>(&self, items: Vec<T>, key: impl Fn(&T) -> &Bytes) -> Vec<Vec<T>> {
        let topology = &self.context().topology;
        let view = topology.view();
        let mut parts = BTreeMap::<_, Vec<T>>::new();
        for item in items {
            let gid = view.shard(key(&item)).and_then(|shard| topology.owner(shard));
            parts.entry(gid).or_default().push(item);
        }
        parts.into_values().collect()
    }

    /// Returns when this client last saw which node leads group `gid`, and the id of that node.
    #[doc(hidden)]
    pub fn known_leader(&self, gid: u64) -> Option<(Instant, u64)> {
        self.context().topology.leader_node(gid)
    }
}

/// Splits the keys of one group into those of each request.
fn into_requests(keys: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let longest = keys.iter().map(Bytes::len).fold(1, usize::max);
    let count = (TXN_BYTES_MAX / longest).clamp(1, TXN_KEYS_MAX);
    if keys.len() <= count { vec![keys] } else { keys.chunks(count).map(<[Bytes]>::to_vec).collect() }
}

/// The `Reserve` RPC for the keys of one group.
struct ReserveCall<'a> {
    reserver: &'a Reserver,
    keys: Vec<Bytes>,
    terms: ReserveRequest,
}

impl<'a> ReserveCall<'a> {
    /// Returns the keys of the shards that the group does not serve.
    fn send(self, deadline: Instant) -> BoxFuture<'a, BTreeMap<ShardId, Vec<Bytes>>> {
        Box::pin(async move {
            let client = &self.reserver.client;
            let view = client.context().topology.view();
            let mut omitted = BTreeMap::<ShardId, Vec<Bytes>>::new();
            let Some(shard) = self.keys.first().and_then(|key| view.shard(key)) else { return omitted };
            let mut options = CallOptions { limit: deadline, ..client.call_options(shard, deadline) };
            if self.terms.advance_to_ms != 0 {
                // The leader may have to wait for its clock.
                options.attempt_timeout += Duration::from_millis(self.terms.lease_ms.into());
            }
            let Ok(response) = call_with_retry(client.context(), &self, options).await else {
                return omitted;
            };
            self.reserver.latest_ms.fetch_max(response.latest_ms, Ordering::Relaxed);
            if response.held_at_ms != 0 {
                self.reserver.held_at_ms.lock().insert(response.held_at_ms);
            }
            for key in &self.keys {
                if let Some(shard) = view.shard(key)
                    && response.omitted_shards.binary_search(&shard.get()).is_ok()
                {
                    omitted.entry(shard).or_default().push(key.clone());
                }
            }
            omitted
        })
    }
}

impl RetryableRequest for ReserveCall<'_> {
    type Response = ReserveResponse;

    fn describe(&self) -> String {
        "the reservation".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<ReserveResponse> {
        let mut client = match context.connections.kv(&target.address) {
            Ok(client) => client,
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        let contender = Contender {
            holder: Some(self.reserver.holder),
            account: self.reserver.client.account,
            age_ms: 0,
            timeout_ms: target.server_timeout_ms(Instant::now()),
        };
        let request =
            ReserveRequest { gid: target.gid, contender, keys: self.keys.clone(), ..self.terms.clone() };
        self.reserver.addresses.lock().insert(target.address.clone());
        match rpc(target, client.reserve(context.connections.request(request, target.remaining()))).await {
            Ok(ReserveResponse { refusal: Some(refusal), .. }) => classify_reply(refusal).cast_refusal(),
            Ok(response) => AttemptOutcome::Done(response),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}
