//! Decides which request a watch sends to each group, and retries the shards that could not be read.
//!
//! Each shard is either *idle* or held by one request, and each group has at most one request. Requests start
//! only inside [`Poller::next`], so a watch whose consumer has stopped holds the responses of at most one
//! request per group. Each request runs in a task of its own. It therefore completes, and frees its
//! connection's flow-control window, while the consumer is busy.
//!
//! A shard that is refused, for example because it has moved, becomes idle and backs off, while the other
//! shards of its request go on. It then joins the next request to the group that the topology cache names. If
//! that group is in a long poll, the poll is cancelled and sent again with the shard.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_proto::kv_v1::feed::{FeedPosition, ShardChanges, SharedPoll};
use flotilla_proto::kv_v1::{ChangesRequest, Code, ScanRequest, ScanValidation};
use flotilla_types::ShardId;
use flotilla_types::cluster_version::THIRD;
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::feed::{Feed, NextPage};
use super::requests::{self, Call, Received, Response, to_wait_ms};
use crate::BACKOFF;
use crate::client::Client;
use crate::error::ClientError;
use crate::scan::ScanRange;

/// The time limit of one request, retries included. Its shards are then routed again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time that is worth another request before timing out, capped at a quarter of the time limit. A
/// request that is cut short would report its own timeout instead of the cause.
const LAST_REQUEST_TIME_MIN: Duration = Duration::from_millis(500);
/// The maximum number of pages that are read from a group between two polls of it.
const PAGES_PER_POLL_MAX: u32 = 16;
/// The maximum number of rows in a page of a list.
const PAGE_ROWS: u32 = 1000;
/// The maximum number of shards in the first page of their list, which is as many as a leader covers.
const FIRST_PAGE_SHARDS_MAX: usize = 1024;
/// The same for later pages. Their shards have many keys, and each page costs a seek in each shard.
const PAGE_SHARDS_MAX: usize = 64;
/// For how long restarts may keep a group from responding. Its next poll is then one that is not cancelled.
const RESTARTS_TIME_MAX: Duration = Duration::from_millis(50);

pub(super) type Feeds = BTreeMap<ShardId, Feed>;

/// What a watch requests, and for how long it tries.
#[derive(Clone, Debug)]
pub(super) struct PollOptions {
    pub range: ScanRange,
    /// The gaps in the range, if the watch is a shared one.
    pub shared: Option<SharedPoll>,
    pub keys_only: bool,
    /// How long a leader waits for an event.
    pub wait: Duration,
    /// For how long the requests for one shard may fail. `None` means without a limit.
    pub failure_time_max: Option<Duration>,
}

pub(super) struct Poller {
    client: Client,
    options: PollOptions,
    idle: Vec<ShardId>,
    /// By gid. Unassigned shards have the gid 0.
    requests: BTreeMap<u64, Request>,
    /// The group whose response was taken last. The groups take turns, so that a busy one starves no other.
    last_gid: u64,
    pages_since_poll: BTreeMap<u64, u32>,
    failures: BTreeMap<ShardId, Failures>,
    unavailable_shards: Vec<ShardId>,
    /// When a restart first cancelled a poll of each group that has not responded since.
    restarted_at: BTreeMap<u64, Instant>,
}

struct Request {
    shards: Vec<ShardId>,
    kind: RequestKind,
    /// The size of the responses in `completions`.
    response_bytes: Arc<AtomicUsize>,
    /// The leader bounds their number and size. The channel closes before the last one if the client was
    /// stopped. Dropping it cancels the request.
    completions: mpsc::UnboundedReceiver<Completion>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    LongPoll,
    /// A poll that does not wait for events.
    ShortPoll,
    /// A page, and the shard by which it is routed.
    Page(ShardId),
}

struct Completion {
    elapsed: Duration,
    bytes: usize,
    received: Received,
}

/// The consecutive failures to read one shard.
#[derive(Default)]
struct Failures {
    count: u32,
    /// The time spent on them and on their backoff. It excludes the pauses of the consumer.
    time: Duration,
    retry_at: Option<Instant>,
}

impl Poller {
    pub fn new(client: Client, options: PollOptions, shards: Vec<ShardId>) -> Self {
        Self {
            client,
            options,
            idle: shards,
            requests: BTreeMap::new(),
            last_gid: 0,
            pages_since_poll: BTreeMap::new(),
            failures: BTreeMap::new(),
            unavailable_shards: Vec::new(),
            restarted_at: BTreeMap::new(),
        }
    }

    /// Returns a position in each of `shards` that follows every write acknowledged before the call. Fails if
    /// a shard cannot be read within the client's timeout.
    pub async fn current_positions(
        client: &Client,
        options: &PollOptions,
        shards: Vec<ShardId>,
    ) -> Result<BTreeMap<ShardId, u64>, ClientError> {
        let feeds = shards.into_iter().map(|shard| (shard, Feed::default())).collect();
        let changes = Self::poll_once(client, options, feeds).await?;
        Ok(changes.into_iter().map(|(shard, changes)| (shard, changes.through)).collect())
    }

    /// Returns the first result of each shard in `pending`, without its events. Fails if a shard cannot be
    /// read within the client's timeout.
    pub async fn poll_once(
        client: &Client,
        options: &PollOptions,
        mut pending: Feeds,
    ) -> Result<BTreeMap<ShardId, ShardChanges>, ClientError> {
        let range = options.range.clone();
        let failure_time_max = Some(client.timeout());
        let wait = Duration::ZERO;
        let options = PollOptions { range, shared: None, keys_only: true, wait, failure_time_max };
        let mut poller = Self::new(client.clone(), options, pending.keys().copied().collect());
        let mut results = BTreeMap::new();
        while !pending.is_empty() {
            let Response::Changes(changes) = poller.next(&pending).await? else { continue };
            for (shard, changes) in changes {
                pending.remove(&shard);
                results.insert(shard, ShardChanges { events: Vec::new(), ..changes });
            }
        }
        Ok(results)
    }

    /// Returns the next response, without the shards that will be retried. The only refusal that it can hold
    /// is `Compacted`, for a shard that has a position. Shards that are missing from `feeds` are no longer
    /// polled.
    ///
    /// The caller must apply each response to `feeds` before it calls again. The method is cancel-safe.
    pub fn next<'a>(&'a mut self, feeds: &'a Feeds) -> BoxFuture<'a, Result<Response, ClientError>> {
        Box::pin(async move {
            loop {
                let retry_at = self.schedule(feeds);
                let completed = poll_fn(|cx| self.poll_requests(cx));
                let (gid, completion) = match retry_at {
                    None => completed.await,
                    Some(retry_at) => match timeout_at(retry_at, completed).await {
                        Ok(completed) => completed,
                        Err(_) => continue,
                    },
                };
                if let Some(response) = self.complete(gid, completion, feeds)? {
                    return Ok(response);
                }
            }
        })
    }

    /// Cancels the long polls of the groups in which a shard is behind, so that they are sent without a wait.
    pub fn interrupt(&mut self, feeds: &Feeds) {
        let is_late = |_: &u64, request: &mut Request| {
            request.is_waiting() && request.shards.iter().any(|shard| feeds[shard].is_behind())
        };
        self.idle.extend(self.requests.extract_if(.., is_late).flat_map(|(_, request)| request.shards));
    }

    /// Returns whether all requests are long polls, which [`Poller::restart`] may cancel.
    pub fn can_restart(&self) -> bool {
        self.requests.values().all(|request| request.kind == RequestKind::LongPoll)
    }

    /// Discards all requests and their responses. The next ones are for `options` and the shards of `feeds`.
    pub fn restart(&mut self, options: PollOptions, feeds: &Feeds) {
        for gid in std::mem::take(&mut self.requests).into_keys() {
            self.restarted_at.entry(gid).or_insert_with(Instant::now);
        }
        self.options = options;
        self.idle = feeds.keys().copied().collect();
        self.failures.retain(|shard, _| feeds.contains_key(shard));
    }

    /// Returns the shards of the request that has exhausted `failure_time_max`, if one has.
    pub fn unavailable_shards(&self) -> &[ShardId] {
        &self.unavailable_shards
    }

    /// Cancels all requests.
    pub fn stop(&mut self) {
        self.requests.clear();
    }

    pub fn client(&self) -> &Client {
        &self.client
    }

    pub fn options(&self) -> &PollOptions {
        &self.options
    }

    /// Returns the size of the responses that have arrived and were not taken yet.
    pub fn buffered_bytes(&self) -> usize {
        self.requests.values().map(|request| request.response_bytes.load(Ordering::Relaxed)).sum()
    }

    /// Starts requests for the idle shards that are due. Returns when the next backoff ends, if there is one.
    fn schedule(&mut self, feeds: &Feeds) -> Option<Instant> {
        let now = Instant::now();
        let mut next_retry_at = None::<Instant>;
        let mut due: BTreeMap<u64, Vec<ShardId>> = BTreeMap::new();
        for shard in std::mem::take(&mut self.idle).into_iter().filter(|shard| feeds.contains_key(shard)) {
            match self.failures.get(&shard).and_then(|failures| failures.retry_at) {
                Some(retry_at) if retry_at > now => {
                    next_retry_at = Some(next_retry_at.map_or(retry_at, |next| next.min(retry_at)));
                    self.idle.push(shard);
                }
                _ => {
                    let gid = self.client.context().topology.owner(shard).unwrap_or_default();
                    due.entry(gid).or_default().push(shard);
                }
            }
        }
        for (gid, mut shards) in due {
            if self.requests.get(&gid).is_some_and(|request| !request.is_waiting()) {
                self.idle.append(&mut shards);
            } else {
                shards.extend(self.requests.remove(&gid).into_iter().flat_map(|request| request.shards));
                self.start_request(gid, shards, feeds);
            }
        }
        next_retry_at
    }

    fn start_request(&mut self, gid: u64, mut shards: Vec<ShardId>, feeds: &Feeds) {
        // The first shard routes the request. It is chosen at random, so that no single shard can block it.
        let first = self.client.context().env.random.below(shards.len() as u64);
        shards.rotate_left(usize::try_from(first).unwrap_or(0));
        let page = shards.iter().find_map(|shard| Some((*shard, feeds[shard].page_to_read()?)));
        let is_starved = self.restarted_at.get(&gid).is_some_and(|at| at.elapsed() >= RESTARTS_TIME_MAX);
        let needs_poll = is_starved || shards.iter().any(|shard| feeds[shard].needs_short_poll());
        let pages = self.pages_since_poll.remove(&gid).unwrap_or(0);
        let deadline = self.deadline(&shards);
        let (kind, call) = match page {
            Some((shard, next)) if pages == 0 || (pages < PAGES_PER_POLL_MAX && !needs_poll) => {
                self.pages_since_poll.insert(gid, pages + 1);
                let listed = self.page_shards(shard, next, &shards, feeds);
                (RequestKind::Page(listed[0]), self.page_call(&listed, next, deadline))
            }
            None if !needs_poll => {
                (RequestKind::LongPoll, self.poll_call(gid, &shards, feeds, self.options.wait, deadline))
            }
            _ => (RequestKind::ShortPoll, self.poll_call(gid, &shards, feeds, Duration::ZERO, deadline)),
        };
        let response_bytes = Arc::new(AtomicUsize::new(0));
        let (sender, completions) = mpsc::unbounded_channel();
        self.client.context().env.spawner.spawn(run(call, sender, response_bytes.clone()));
        self.requests.insert(gid, Request { shards, kind, response_bytes, completions });
    }

    fn deadline(&self, shards: &[ShardId]) -> Instant {
        let spent = shards.iter().filter_map(|shard| Some(self.failures.get(shard)?.time)).max();
        let left = self.options.failure_time_max.map(|max| max.saturating_sub(spent.unwrap_or_default()));
        Instant::now() + left.map_or(REQUEST_TIMEOUT, |left| left.min(REQUEST_TIMEOUT))
    }

    /// Returns `shard` and those of `shards` that can share its `next` page, in ascending order. A shard that
    /// has failed is read alone, so that it blocks no other.
    fn page_shards(
        &self,
        shard: ShardId,
        next: &NextPage,
        shards: &[ShardId],
        feeds: &Feeds,
    ) -> Vec<ShardId> {
        if self.failures.contains_key(&shard) || self.client.config().cluster_version < THIRD {
            return vec![shard];
        }
        let can_share = |other: &ShardId| {
            feeds[other].page_to_read().is_some_and(|page| page.cursor == next.cursor)
                && !self.failures.contains_key(other)
        };
        let count = if next.cursor.is_empty() { FIRST_PAGE_SHARDS_MAX } else { PAGE_SHARDS_MAX };
        let mut listed: Vec<_> = shards.iter().copied().filter(can_share).take(count).collect();
        listed.sort_unstable();
        listed
    }

    fn page_call(&self, shards: &[ShardId], next: &NextPage, deadline: Instant) -> Call {
        let request = ScanRequest {
            shards: shards.iter().map(|shard| shard.get()).collect(),
            // The summary has the write counter of each shard.
            validation: (shards.len() > 1).then(ScanValidation::default),
            limit: PAGE_ROWS,
            keys_only: self.options.keys_only,
            cursor: next.cursor.clone(),
            ..self.options.range.to_request()
        };
        let client = self.client.clone();
        let page = async move {
            Received { result: requests::read_page(&client, request, deadline).await, is_last: true }
        };
        stream::once(page).boxed()
    }

    fn poll_call(
        &self,
        gid: u64,
        shards: &[ShardId],
        feeds: &Feeds,
        wait: Duration,
        deadline: Instant,
    ) -> Call {
        let position = |shard: &ShardId| FeedPosition { shard: shard.get(), after: feeds[shard].position };
        let positions = shards.iter().map(position).collect();
        let (start, end) = self.options.range.bounds();
        let keys_only = self.options.keys_only;
        let wait_ms = to_wait_ms(wait);
        let account = self.client.account;
        let follow = !wait.is_zero();
        // An older node sends the events of the gaps too.
        let shared = self.options.shared.clone().filter(|_| self.client.config().cluster_version >= THIRD);
        let request =
            ChangesRequest { gid, positions, start, end, keys_only, wait_ms, account, follow, shared };
        requests::poll(self.client.clone(), request, deadline)
    }

    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<(u64, Option<Completion>)> {
        let last = Bound::Included(self.last_gid);
        for gids in [(Bound::Excluded(self.last_gid), Bound::Unbounded), (Bound::Unbounded, last)] {
            for (gid, request) in self.requests.range_mut(gids) {
                if let Poll::Ready(completion) = request.completions.poll_recv(cx) {
                    self.last_gid = *gid;
                    return Poll::Ready((*gid, completion));
                }
            }
        }
        Poll::Pending
    }

    /// Takes a result of the request to group `gid`. Returns `None` if it has failed and will be retried.
    fn complete(
        &mut self,
        gid: u64,
        completion: Option<Completion>,
        feeds: &Feeds,
    ) -> Result<Option<Response>, ClientError> {
        let Completion { elapsed, bytes, received } = completion.ok_or(ClientError::Stopped)?;
        let Received { result, is_last } = received;
        self.restarted_at.remove(&gid);
        let request = &self.requests[&gid];
        request.response_bytes.fetch_sub(bytes, Ordering::Relaxed);
        let kind = request.kind;
        let mut shards = request.shards.clone();
        if is_last {
            self.requests.remove(&gid);
            self.idle.extend(&shards);
        }
        match result {
            Ok(Response::Changes(mut changes)) => {
                self.retry_unread_shards(&shards, &mut changes, elapsed, feeds)?;
                Ok((!changes.is_empty()).then_some(Response::Changes(changes)))
            }
            Ok(Response::Page { versions, rows, next }) => {
                self.failures.retain(|shard, _| !versions.contains_key(shard));
                Ok(Some(Response::Page { versions, rows, next }))
            }
            Err(mut error) if error.is_retryable() => {
                tracing::debug!(%error, "a request of a watch failed; retrying");
                if let RequestKind::Page(shard) = kind {
                    self.pages_since_poll.insert(gid, PAGES_PER_POLL_MAX);
                    shards = vec![shard];
                }
                let Some((_, total)) = self.back_off(&shards, elapsed) else { return Ok(None) };
                if let ClientError::Timeout { after, .. } = &mut error {
                    *after = total;
                }
                Err(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the shards that a poll could not read from `changes`, and makes them back off.
    fn retry_unread_shards(
        &mut self,
        shards: &[ShardId],
        changes: &mut BTreeMap<ShardId, ShardChanges>,
        elapsed: Duration,
        feeds: &Feeds,
    ) -> Result<(), ClientError> {
        let mut unread = Vec::new();
        for shard in shards {
            let is_read = changes.get(shard).is_some_and(|changes| match &changes.refusal {
                Some(refusal) => refusal.code() == Code::Compacted && feeds[shard].position.is_some(),
                None => true,
            });
            if !is_read {
                unread.push(*shard);
            } else if feeds[shard].page_to_read().is_none() {
                // Otherwise the failures may be those of the page, which a poll does not disprove.
                self.failures.remove(shard);
            }
        }
        if let Some((shard, after)) = self.back_off(&unread, elapsed) {
            let last_error = match changes.remove(&shard).and_then(|changes| changes.refusal) {
                Some(refusal) => crate::attempt::describe_refusal(&refusal),
                None => "a transaction in the shard has not finished; see `flotilla status`".to_owned(),
            };
            let operation = format!("the watch of shard {shard}");
            return Err(ClientError::Timeout { operation, after, last_error, no_quorum: false });
        }
        for shard in unread {
            changes.remove(&shard);
        }
        Ok(())
    }

    /// Counts a failure of `shards` that took `elapsed`. Returns a shard that has exhausted
    /// `failure_time_max`, if there is one, and the time for which it has failed.
    fn back_off(&mut self, shards: &[ShardId], elapsed: Duration) -> Option<(ShardId, Duration)> {
        // The first failure is usually a redirect, which is followed at once. The shards share one delay, so
        // that one request retries them all.
        let earlier = shards.iter().filter_map(|shard| Some(self.failures.get(shard)?.count)).max();
        let random = &*self.client.context().env.random;
        let delay = earlier.map_or(Duration::ZERO, |count| BACKOFF.delay_after(count, random));
        let time_max = self.options.failure_time_max.map(|max| max - LAST_REQUEST_TIME_MIN.min(max / 4));
        // The process may have been stopped during the request, so one request alone never ends a watch.
        let elapsed = match self.options.failure_time_max {
            Some(max) if !self.options.wait.is_zero() => elapsed.min(max / 3 * 2),
            _ => elapsed,
        };
        let retry_at = Instant::now() + delay;
        for shard in shards {
            let failures = self.failures.entry(*shard).or_default();
            let time = failures.time + elapsed;
            if time_max.is_some_and(|max| time + delay >= max) {
                self.unavailable_shards = shards.to_vec();
                return Some((*shard, time));
            }
            let count = failures.count.saturating_add(1);
            *failures = Failures { count, time: time + delay, retry_at: Some(retry_at) };
        }
        None
    }
}

/// Passes on the results of `call` until it ends or is cancelled, and adds their size to `response_bytes`.
async fn run(mut call: Call, sender: mpsc::UnboundedSender<Completion>, response_bytes: Arc<AtomicUsize>) {
    loop {
        let started = Instant::now();
        let received = tokio::select! {
            biased;
            () = sender.closed() => None,
            received = call.next() => received,
        };
        let Some(received) = received else { return };
        let bytes = received.result.as_ref().map_or(0, Response::bytes);
        response_bytes.fetch_add(bytes, Ordering::Relaxed);
        // If the request was cancelled, the next iteration returns.
        let _ = sender.send(Completion { elapsed: started.elapsed(), bytes, received });
    }
}

impl Request {
    fn is_waiting(&self) -> bool {
        self.kind == RequestKind::LongPoll && !self.completions.is_closed()
    }
}
