//! [`Reserver`]: the holder's side of key reservations. Only a node may use it.
//!
//! A reserver decides what to ask of the leaders of its keys, and [`Leaders`] delivers the requests. A
//! gateway routes them with its client ([`ClientLeaders`]), and a coordinator like the steps of its
//! transactions. The leader's side is `kv::reservations` in the node's data path.
//!
//! Reservations are advisory, so no method fails. A key that could not be reserved may cost another attempt.

mod client_leaders;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::{Environment, Spawner};
use flotilla_proto::kv_v1::{Contender, Holder, ReserveRequest, ReserveResponse};
use flotilla_types::limits::{OTHER_USER_WAIT_MAX, TXN_BYTES_MAX, TXN_KEYS_MAX};
use flotilla_types::shares::Account;
use flotilla_types::{Bytes, ShardId, shard_of_key};
use futures::future::{BoxFuture, join, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

pub use self::client_leaders::ClientLeaders;

/// How long an unreachable node may delay the next attempt.
const RELEASE_WAIT_MAX: Duration = Duration::from_millis(500);
/// The timeout of a release that nothing waits for.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often holds are aligned. A leader that has waited long for its clock holds its keys again.
const ALIGNMENTS_MAX: usize = 2;
/// How long an alignment may wait for a clock before the keys that are about to expire are released.
const RENEWAL_DELAY_MAX: Duration = Duration::from_millis(250);
/// The lease of a holder that is [kept alive](Reserver::keep_alive), which is the longest that a leader
/// grants, and how often it is renewed.
const LONG_LEASE: Duration = Duration::from_secs(6);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// Delivers the requests of one holder.
pub trait Leaders: Send + Sync {
    /// Returns the number of shards in the cluster, or 0 if that is not known yet.
    fn shard_count(&self) -> u32;

    /// Splits `keys` by the group that probably serves them.
    fn split_by_group(&self, keys: Vec<Bytes>) -> Vec<Vec<Bytes>>;

    /// Sets the group and the timeout of `request`, and sends it to the leader of `shard`. Returns `None` if
    /// that has not granted it by `deadline`.
    fn reserve(
        &self,
        shard: ShardId,
        request: ReserveRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<ReserveResponse>>;

    /// Returns a call with the request `release` for each node that [`Self::reserve`] has tried.
    fn release(&self, release: &ReserveRequest) -> Vec<BoxFuture<'static, Option<ReserveResponse>>>;
}

/// The reservations of one holder. Dropping it releases them in the background.
pub struct Reserver {
    shared: Arc<Shared>,
    holder: Holder,
    /// Since when it has reserved keys that its user may not write.
    uses_quota_since: Mutex<Option<Instant>>,
    /// Stops the task that renews its leases, if it has one.
    renewals: Option<CancellationToken>,
}

struct Shared {
    leaders: Box<dyn Leaders>,
    spawner: Spawner,
    account: Account,
    latest_ms: Arc<AtomicU64>,
    /// The times at which groups have held keys since the holds were last aligned.
    held_at_ms: Mutex<BTreeSet<u64>>,
    /// One key of each granted request, and its `may_write`, by shard. A node renews all leases of a holder
    /// together with any one of them.
    granted: Mutex<BTreeMap<ShardId, (Bytes, bool)>>,
}

impl Reserver {
    /// Creates a holder for the user with `account`. The holders of a node share `latest_ms`, the highest
    /// time that a leader has seen, so that a node whose clock is behind does not always go first.
    pub fn new(
        leaders: Box<dyn Leaders>,
        env: &Environment,
        account: Account,
        latest_ms: Arc<AtomicU64>,
    ) -> Self {
        let time_ms = env.clock.now_ms().max(latest_ms.load(Ordering::Relaxed).saturating_add(1));
        let holder = Holder { time_ms, nonce: env.random.next_u64() };
        let shared = Shared {
            leaders,
            spawner: env.spawner.clone(),
            account,
            latest_ms,
            held_at_ms: Mutex::default(),
            granted: Mutex::default(),
        };
        Self { shared: Arc::new(shared), holder, uses_quota_since: Mutex::default(), renewals: None }
    }

    /// Gives a new holder the place just before `other`, for which it works and so must not wait.
    #[must_use]
    pub fn ahead_of(mut self, other: Holder) -> Self {
        self.holder = Holder { nonce: other.nonce.saturating_sub(1), ..other };
        self
    }

    /// Returns the holder, which its reads and writes must name so that they do not wait for it.
    pub fn holder(&self) -> Holder {
        self.holder
    }

    /// Gives all further reservations the longest lease, and renews it until the holder is dropped. This is
    /// for work that takes seconds. A renewal leaves the time of held keys as it is.
    pub fn keep_alive(&mut self) {
        if self.renewals.is_none() {
            let dropped = self.renewals.insert(CancellationToken::new()).clone();
            self.shared.spawner.spawn(Arc::clone(&self.shared).renew_until(dropped, self.contender()));
        }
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
            // This is enough to wait for the slowest clock and to repeat all earlier attempts, so short
            // work needs no task that renews its lease.
            let lease_ms = to_ms(2 * (started.elapsed() + skew));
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
        let key_count = writable.len() + others.len();
        reserve_all(0, Duration::ZERO, pauses_clock).await;
        for _ in 0..ALIGNMENTS_MAX {
            // Each shard has held its keys at its own time.
            let times = take(&mut *self.shared.held_at_ms.lock());
            let (Some(&earliest_ms), Some(&latest_ms)) = (times.first(), times.last()) else { return };
            if key_count > 1 {
                let skew = Duration::from_millis(latest_ms - earliest_ms);
                let mut alignment = Box::pin(reserve_all(latest_ms, skew, true));
                // The holds of large work are far apart without any skew, and its writers wait long anyway.
                if skew <= RENEWAL_DELAY_MAX || self.renewals.is_some() {
                    alignment.await;
                } else if timeout(RENEWAL_DELAY_MAX, &mut alignment).await.is_err() {
                    let release_expiring_keys = reserve_all(latest_ms, skew, false);
                    join(alignment, release_expiring_keys).await;
                }
            }
        }
    }

    /// Reserves those of `keys` that it can get before `deadline`, with one request to each group, unless
    /// they do not fit into one. The requests take their lease and their flags from `terms`.
    pub fn reserve(&self, keys: Vec<Bytes>, terms: ReserveRequest, deadline: Instant) -> BoxFuture<'_, ()> {
        if !terms.may_write && !keys.is_empty() {
            self.uses_quota_since.lock().get_or_insert_with(Instant::now);
        }
        let lease_ms = if self.renewals.is_some() { to_ms(LONG_LEASE) } else { terms.lease_ms };
        let terms = ReserveRequest { contender: self.contender(), lease_ms, ..terms };
        Box::pin(self.shared.reserve(keys, terms, deadline))
    }

    /// Prepares another attempt. If other users no longer wait for keys that the holder may not write, this
    /// releases all keys, and waits for its user's next quota if that comes before `deadline`.
    pub async fn back_off(&mut self, deadline: Instant) {
        if self.uses_quota_since.get_mut().take_if(|at| at.elapsed() >= OTHER_USER_WAIT_MAX).is_none() {
            return;
        }
        self.shared.granted.lock().clear();
        let limit = Instant::now() + RELEASE_WAIT_MAX;
        let mut releases = Vec::new();
        for release in self.shared.releases(self.contender()) {
            releases.push(timeout_at(limit, release));
        }
        let responses = join_all(releases).await.into_iter().flatten().flatten();
        let backoff_ms = responses.map(|response| response.backoff_ms).max().unwrap_or(0);
        let retry_at = Instant::now() + Duration::from_millis(backoff_ms.into());
        if retry_at < deadline {
            sleep_until(retry_at).await;
        }
    }

    fn contender(&self) -> Contender {
        Contender { holder: Some(self.holder), account: self.shared.account, ..Contender::default() }
    }
}

impl Drop for Reserver {
    fn drop(&mut self) {
        self.renewals.iter().for_each(CancellationToken::cancel);
        self.shared.release_in_background(self.contender());
    }
}

impl Shared {
    async fn reserve(&self, keys: Vec<Bytes>, terms: ReserveRequest, deadline: Instant) {
        let send = |keys: Vec<Bytes>| self.send(ReserveRequest { keys, ..terms.clone() }, deadline);
        let parts = self.leaders.split_by_group(keys);
        let calls: Vec<_> = parts.into_iter().flat_map(into_requests).map(send).collect();
        let omitted = join_all(calls).await;
        // Each moving shard gets a request of its own, whose redirect names its group.
        let calls: Vec<_> = omitted.into_iter().flat_map(BTreeMap::into_values).map(send).collect();
        join_all(calls).await;
    }

    /// Sends the request for the keys of one group, and returns those of the shards that it does not serve.
    async fn send(&self, request: ReserveRequest, deadline: Instant) -> BTreeMap<ShardId, Vec<Bytes>> {
        let mut omitted = BTreeMap::<ShardId, Vec<Bytes>>::new();
        let shards = self.leaders.shard_count();
        let Some(first) = request.keys.first().filter(|_| shards > 0) else { return omitted };
        let first_shard = shard_of_key(first, shards);
        let Some(response) = self.leaders.reserve(first_shard, request.clone(), deadline).await else {
            return omitted;
        };
        // The key is copied, because it would keep its whole message in memory.
        self.granted.lock().insert(first_shard, (Bytes::copy_from_slice(first), request.may_write));
        self.latest_ms.fetch_max(response.latest_ms, Ordering::Relaxed);
        if response.held_at_ms != 0 {
            self.held_at_ms.lock().insert(response.held_at_ms);
        }
        for key in request.keys {
            let shard = shard_of_key(&key, shards);
            if response.omitted_shards.binary_search(&shard.get()).is_ok() {
                omitted.entry(shard).or_default().push(key);
            }
        }
        omitted
    }

    async fn renew_until(self: Arc<Self>, dropped: CancellationToken, contender: Contender) {
        while timeout(RENEW_INTERVAL, dropped.cancelled()).await.is_err() {
            let deadline = Instant::now() + LONG_LEASE / 2;
            let renew = |may_write: bool| {
                let granted = self.granted.lock();
                let keys = granted.values().filter(|it| it.1 == may_write).map(|it| it.0.clone()).collect();
                let lease_ms = to_ms(LONG_LEASE);
                let terms = ReserveRequest { contender, lease_ms, may_write, ..ReserveRequest::default() };
                self.reserve(keys, terms, deadline)
            };
            join(renew(true), renew(false)).await;
            if dropped.is_cancelled() {
                // The renewal may have arrived after the release.
                self.release_in_background(contender);
            }
        }
    }

    /// Returns a release for each node. If one is lost, the lease expires.
    fn releases(&self, contender: Contender) -> Vec<BoxFuture<'static, Option<ReserveResponse>>> {
        self.leaders.release(&ReserveRequest { contender, ..ReserveRequest::default() })
    }

    fn release_in_background(&self, contender: Contender) {
        if self.spawner.token().is_cancelled() || tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        for release in self.releases(contender) {
            self.spawner.spawn(async move {
                let _ = timeout(RELEASE_TIMEOUT, release).await;
            });
        }
    }
}

/// Splits the keys of one group into those of each request.
fn into_requests(keys: Vec<Bytes>) -> Vec<Vec<Bytes>> {
    let longest = keys.iter().map(Bytes::len).fold(1, usize::max);
    let count = (TXN_BYTES_MAX / longest).clamp(1, TXN_KEYS_MAX);
    if keys.len() <= count { vec![keys] } else { keys.chunks(count).map(<[Bytes]>::to_vec).collect() }
}

fn to_ms(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}
