//! [`Executor`]: executes commands on the store, with strict serializability.
//!
//! Its input is a *window*: consecutive batches of one connection, which must take effect in their order. A
//! window is committed as one transaction, or else only a prefix of it is.
//!
//! * If all of its commands have a [`Direct`](crate::commands::table::Direct) form, they need no earlier
//!   read.
//! * Any other window runs on an overlay. See [`optimistic`](super::optimistic).
//! * Windows that would conflict share their loads and commits. See [`group_commit`](super::group_commit).
//! * Those of different nodes meet on one node. See [`forwarding`](super::forwarding).

use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_client::{Code, Op, Reply};
use flotilla_env::pausable_process::Process;
use flotilla_gateway::{Call, Error, Gateway, Memory, Reason, TIMEOUT_DEFAULT};
use flotilla_proto::kv_v1::Txn;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Resource;
use flotilla_server::quota::SCRIPT_THREADS;
use flotilla_types::keys::split_database;
use flotilla_types::limits::{TXN_OPS_MAX, TxnLimits};
use flotilla_types::shares::ResourceKind;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::batch::{self, Action, AtomicBatch, BatchOutcome};
use super::blocking::{Blocking, Served, Wait};
use super::forwarding::{Forwarding, Route};
use super::group_commit::{Form, Place, Queues};
use super::optimistic::Execution;
use super::pubsub::Outbox;
use crate::overlay::limits::{LARGE_TIME_MAX, Limits};
use crate::overlay::page_cache::PageCache;
use crate::overlay::working_memory::Meter;
use crate::overlay::{Lookups, Overlay, txn};
use crate::tree::Page;

/// How long a script must have run before it is reported as its user's use of a thread.
const SLOW_SCRIPT: Duration = Duration::from_millis(100);
/// The commands, their arguments and their collections that may run at once on an async worker thread. Longer
/// runs get a blocking thread.
const INLINE_COMMANDS_MAX: usize = 32;
const INLINE_ARGUMENTS_MAX: usize = 2048;
const INLINE_COLLECTION_BYTES_MAX: usize = 128 * 1024;
/// The gets of a direct transaction. Every replica stores their values in the session of the write.
const DIRECT_GETS_MAX: usize = 32;
/// After a window with writes has had a reply of this size, pipelined reads stay out of direct transactions
/// for this long. Small values cost less in the session than in a load, which can also cause a conflict.
const LARGE_REPLY_BYTES: usize = 16 * 1024;
const LARGE_REPLY_MEMORY: Duration = Duration::from_secs(60);

/// Executes commands. A node has one, which is cheap to clone. Dropping the future of a write leaves its
/// outcome unknown.
#[derive(Clone)]
pub(crate) struct Executor(Arc<Inner>);

struct Inner {
    gateway: Gateway,
    queues: Queues,
    blocking: Blocking,
    forwarding: Forwarding,
    counts: [AtomicU64; Work::NAMES.len()],
    outbox: Outbox,
    pages: Arc<PageCache>,
    script_threads: Resource,
    /// Admits one [large](limits) request at a time.
    large_requests: Resource,
    large_request_at: Mutex<Option<Instant>>,
    large_reply_at: Mutex<Option<Instant>>,
    lookups: Mutex<Lookups>,
}

impl Executor {
    pub fn new(gateway: Gateway) -> Self {
        Self(Arc::new(Inner {
            pages: Arc::new(PageCache::new(gateway.env().memory.pool(Share::PageCache).clone())),
            outbox: Outbox::new(gateway.clone()),
            forwarding: Forwarding::new(gateway.clone()),
            counts: Default::default(),
            gateway,
            queues: Queues::default(),
            blocking: Blocking::default(),
            script_threads: Resource::new(SCRIPT_THREADS),
            large_requests: Resource::new(1),
            large_request_at: Mutex::default(),
            large_reply_at: Mutex::default(),
            lookups: Mutex::default(),
        }))
    }

    pub fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    pub fn outbox(&self) -> &Outbox {
        &self.0.outbox
    }

    pub fn blocking(&self) -> &Blocking {
        &self.0.blocking
    }

    /// Returns the counts of the batches that this node has executed.
    pub fn lookups(&self) -> &Mutex<Lookups> {
        &self.0.lookups
    }

    pub fn forwarding(&self) -> &Forwarding {
        &self.0.forwarding
    }

    pub fn count(&self, work: Work) {
        self.0.counts[work as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns how often each [`Work`] was counted.
    pub fn counts(&self) -> [u64; Work::NAMES.len()] {
        self.0.counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    pub fn queues(&self) -> &Queues {
        &self.0.queues
    }

    /// Returns the node's memory for large runs. They share it with the scripts' VMs.
    pub fn working_memory(&self) -> &Resource {
        self.gateway().env().memory.pool(Share::Scripts)
    }

    /// Calls [`Meter::acquire_large`] for the user of `call`.
    pub async fn admit_large_request(&self, call: &Call) -> Result<Meter, Error> {
        let acquire =
            Meter::acquire_large(self.working_memory(), &self.0.large_requests, call.caller.account());
        let meter = Box::pin(acquire).await?;
        *self.0.large_request_at.lock() = Some(Instant::now());
        Ok(meter)
    }

    /// Returns whether a batch that has failed with `error` had no effect, and may have run out of time
    /// behind a large request. One on another node shows only by its reservations.
    fn may_have_waited_for_large_request(&self, error: &Error) -> bool {
        let mut seen_at = self.0.large_request_at.lock();
        // The windows that queue behind this batch run out of time too, with another error.
        if error.is_key_held() {
            *seen_at = Some(Instant::now());
        }
        matches!(error.reason, Reason::Unavailable | Reason::Overloaded)
            && seen_at.is_some_and(|at| at.elapsed() < LARGE_TIME_MAX)
    }

    pub fn new_overlay(&self) -> Overlay {
        let seed = self.gateway().env().random.next_u64();
        Overlay::with_cache(self.now_ms(), Arc::clone(&self.0.pages), seed, Limits::ordinary(self.gateway()))
    }

    /// Returns the node's Unix time in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.gateway().env().clock.now_ms()
    }

    /// Executes the first batches of `window` in their order, and checks their caller's permissions. Returns
    /// their outcomes, of which there is at least one. The other batches have had no effect.
    ///
    /// No batch takes effect behind one that has failed or was aborted.
    pub async fn execute(&self, window: &[Arc<AtomicBatch>]) -> Vec<BatchOutcome> {
        let mut route = self.route(window);
        if route.is_none() {
            let outcomes = self.execute_at(Place::Anywhere, window, None).await;
            if !outcomes.is_empty() {
                return outcomes;
            }
            route = self.route(window);
        }
        if let Some(route) = route {
            let outcomes = Box::pin(self.forward(route, window, None)).await;
            if !outcomes.is_empty() {
                return outcomes;
            }
        }
        Box::pin(self.execute_here(window)).await
    }

    /// Returns where `window` should be forwarded. One that needs no earlier read cannot conflict, and stays.
    pub fn route(&self, window: &[Arc<AtomicBatch>]) -> Option<Route> {
        let is_direct = |batch: &Arc<AtomicBatch>| {
            batch.actions.iter().all(|action| action.request.direct(batch.database, self.now_ms()).is_some())
        };
        self.0.forwarding.route(window).filter(|_| !window.iter().all(is_direct))
    }

    /// Calls [`Forwarding::send`], and counts the replies against their connection.
    pub async fn forward(
        &self,
        route: Route,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
    ) -> Vec<BatchOutcome> {
        self.count(Work::Forward);
        let mut outcomes = self.0.forwarding.send(route, window, wait).await;
        for (outcome, batch) in outcomes.iter_mut().zip(window) {
            outcome.track(&batch.call.quota);
        }
        outcomes
    }

    /// Like [`Self::execute`], but never forwards.
    pub async fn execute_here(&self, window: &[Arc<AtomicBatch>]) -> Vec<BatchOutcome> {
        self.execute_at(Place::Here, window, None).await
    }

    /// Like [`Self::execute_here`]. With [`Place::Anywhere`], there are no outcomes if a load has shown that
    /// the window belongs on another node. A blocking command must come with its `wait`.
    pub async fn execute_at(
        &self,
        place: Place,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
    ) -> Vec<BatchOutcome> {
        let started = Instant::now();
        loop {
            let attempt_started = Instant::now();
            let outcomes = self.execute_once(place, window).await;
            let Some(BatchOutcome::Failed(error)) = outcomes.first() else { return outcomes };
            let has_timed_out = attempt_started.elapsed() >= TIMEOUT_DEFAULT / 2;
            // A client that has left would lose the element, as it does if it leaves during the attempt that
            // succeeds. As in Redis, the command's own timeout does not end the wait for a script.
            let has_left = wait.is_some_and(|wait| wait.interrupted.is_cancelled());
            let may_wait =
                !has_left && window[0].call.deadline.is_none() && started.elapsed() < LARGE_TIME_MAX;
            if !(has_timed_out && may_wait && self.may_have_waited_for_large_request(error)) {
                return outcomes;
            }
        }
    }

    async fn execute_once(&self, place: Place, window: &[Arc<AtomicBatch>]) -> Vec<BatchOutcome> {
        // A batch with watches is a window of its own, because a failed watch fails a whole direct form.
        let end = window.iter().position(|batch| !batch.watches.is_empty());
        let window = &window[..end.map_or(window.len(), |index| index.max(1))];
        let Some(first) = window.first() else { return Vec::new() };
        // A window that only reads causes no conflict.
        let may_share = batch::may_write(window);
        let is_mixed = may_share && !window.chunks(1).all(batch::may_write);
        let mut form = Form::DirectIfPossible;
        let mut direct = None;
        if is_mixed && self.has_recent_large_reply() {
            form = Form::Overlay;
        } else if !may_share
            || !first.watches.is_empty()
            || is_one_command(window)
            || self.groups_of(window).len() <= 1
        {
            // A direct transaction within one group takes no locks, so it gains nothing by waiting.
            let is_long = batch::actions(window).any(|action| action.request.args.len() > TXN_OPS_MAX);
            direct = poll_blocking_if(is_long, Box::pin(self.execute_directly(window))).await;
            form = Form::Overlay;
        }
        let mut outcomes = match direct {
            Some(outcomes) => outcomes,
            None if may_share => Box::pin(self.0.queues.submit(self, window, form, place)).await,
            None => Execution::new(self, window, first.call.deadline()).finish().await,
        };
        for (batch, outcome) in window.iter().zip(&mut outcomes) {
            batch::report_limit(batch, outcome);
            if let BatchOutcome::Done(replies) = outcome {
                batch::count_lookups(&mut self.0.lookups.lock(), batch, replies);
                if is_mixed && replies.iter().any(|reply| batch::reply_bytes(reply) >= LARGE_REPLY_BYTES) {
                    *self.0.large_reply_at.lock() = Some(Instant::now());
                }
            }
            outcome.track(&first.call.quota);
        }
        outcomes
    }

    fn has_recent_large_reply(&self) -> bool {
        self.0.large_reply_at.lock().is_some_and(|at| at.elapsed() < LARGE_REPLY_MEMORY)
    }

    /// Returns the groups of the keys that `batches` declare or watch, according to the cached topology.
    fn groups_of(&self, batches: &[Arc<AtomicBatch>]) -> BTreeSet<GroupId> {
        let view = self.gateway().topology();
        shards_of(batches, view.registry.shards).map(|shard| view.config.owner(shard)).collect()
    }

    /// Returns what `batches` need that can be unavailable on its own: each of their groups, or each of their
    /// shards in a group with unfinished moves. The topology does not say which of those is moving.
    pub fn failure_domains(&self, batches: &[Arc<AtomicBatch>]) -> BTreeSet<(GroupId, Option<ShardId>)> {
        let view = self.gateway().topology();
        let domain = |shard: ShardId| {
            let gid = view.config.owner(shard);
            let has_moves = view.registry.group(gid.get()).is_some_and(|it| it.settled < view.config.num);
            (gid, has_moves.then_some(shard))
        };
        shards_of(batches, view.registry.shards).map(domain).collect()
    }

    /// Executes all `batches` as one transaction without an earlier read, or returns `None` and writes
    /// nothing. Only a batch that is alone may have watches.
    pub async fn execute_directly(&self, batches: &[Arc<AtomicBatch>]) -> Option<Vec<BatchOutcome>> {
        // Repeated reads of a key cost less on an overlay.
        if !batch::may_write(batches) && !is_one_command(batches) {
            return None;
        }
        let first = batches.first()?;
        let now_ms = self.now_ms();
        let mut ops = Vec::new();
        let mut parts = Vec::new();
        for batch in batches {
            for Action { request, .. } in &batch.actions {
                let direct = request.direct(batch.database, now_ms)?;
                request.check(&batch.call.caller, batch.database).ok()?;
                parts.push((direct.ops.len(), direct.reply));
                ops.extend(direct.ops);
            }
        }
        let _memory = match is_large(batches, &ops) {
            false => None,
            true if batches.len() > 1 || !suits_transaction(&ops) => return None,
            true => match self.admit_large_request(&first.call).await {
                Ok(memory) => Some(memory),
                Err(error) => return Some(vec![BatchOutcome::Failed(error)]),
            },
        };
        let started = Instant::now();
        let result = if first.watches.is_empty() && ops.len() == 1 {
            self.send_ops(&first.call, ops).await
        } else if suits_transaction(&ops) {
            self.send_txn(&first.call, txn(first.watches.clone(), ops)).await
        } else {
            return None;
        };
        match result {
            Ok(reply) if !first.watches.is_empty() && reply.code() == Code::CompareFailed => {
                Some(vec![BatchOutcome::WatchFailed])
            }
            Ok(reply) => {
                let mut rest = results(&reply);
                let mut replies = parts
                    .into_iter()
                    .map(|(count, reply)| reply(rest.split_off(..count).unwrap_or_default()));
                let counts = batches.iter().map(|batch| batch.actions.len());
                Some(counts.map(|count| BatchOutcome::Done(replies.by_ref().take(count).collect())).collect())
            }
            Err(error) if is_refusal_of_direct_form(&error) => None,
            Err(error) if batches.len() > 1 && is_worth_splitting(&error, started) => None,
            Err(error) => Some(vec![BatchOutcome::Failed(error); batches.len()]),
        }
    }

    /// Calls [`batch::run`], on a blocking thread if it may take long.
    ///
    /// # Errors
    /// Fails if no thread for scripts is free by `deadline`.
    pub async fn run_batches(
        &self,
        mut overlay: Overlay,
        mut served: Served,
        batches: &[Arc<AtomicBatch>],
        deadline: Instant,
    ) -> Result<(Overlay, Served, Option<Vec<BatchOutcome>>), Error> {
        let with_script = batches.first().filter(|_| batch::has_script(batches));
        let commands = batch::actions(batches).count();
        let arguments: usize = batch::actions(batches).map(|action| action.request.args.len()).sum();
        let is_short = commands <= INLINE_COMMANDS_MAX
            && arguments <= INLINE_ARGUMENTS_MAX
            && !overlay.meter.has_permit()
            && overlay.collection_bytes() <= INLINE_COLLECTION_BYTES_MAX;
        let batches = batches.to_vec();
        let executor = self.clone();
        let run = move || {
            overlay.begin_run(executor.now_ms());
            let outcomes = batch::run(&mut overlay, &mut served, &batches, deadline);
            (overlay, served, outcomes)
        };
        if with_script.is_none() && is_short {
            return Ok(run());
        }
        let mut permit = None;
        if let Some(batch) = with_script {
            let acquire = self.0.script_threads.acquire(batch.call.caller.account(), 1);
            permit = Some(timeout_at(deadline, acquire).await.map_err(|_| {
                let message = format!(
                    "the script waited too long, because a node runs {SCRIPT_THREADS} scripts at a time, of \
                     which a user has only its share: retry, and look for slow scripts"
                );
                Error::new(Reason::Overloaded, message)
            })?);
        }
        // The thread keeps the permit, because it goes on if this future is dropped.
        let mut thread = Process::current().spawn_blocking(move || {
            let _permit = permit;
            run()
        });
        let result = match timeout(SLOW_SCRIPT, &mut thread).await {
            Ok(result) => result,
            Err(_) => {
                // This resource only reports slow scripts. `script_threads` limits all of them.
                let _reported = with_script.map(|batch| {
                    let account = batch.call.caller.account();
                    batch.call.quota.resource(ResourceKind::ScriptThreads).force_acquire(account, 1)
                });
                thread.await
            }
        };
        result.map_err(|_| Error::shutting_down())
    }

    /// Sends `ops` as a transaction, unless there is only one.
    async fn send_ops(&self, call: &Call, ops: Vec<Kind>) -> Result<Reply, Error> {
        match <[Kind; 1]>::try_from(ops) {
            Ok([Kind::Get(get)]) => self.gateway().load_key(call, get).await,
            Ok([kind]) => {
                self.gateway().execute(call, Op { kind: Some(kind) }, String::new(), Memory::Preferred).await
            }
            Err(ops) => self.send_txn(call, txn(Vec::new(), ops)).await,
        }
    }

    /// Sends the transaction of an overlay, and caches the pages that it has written. Returns whether its
    /// comparisons held.
    pub async fn commit(&self, call: &Call, txn: Txn) -> Result<bool, Error> {
        let writes = txn.then_ops.iter().filter_map(|op| match &op.kind {
            Some(Kind::Put(put)) => Some((&put.key, Some(&put.value))),
            Some(Kind::Delete(delete)) => Some((&delete.key, None)),
            _ => None,
        });
        let pages = writes.filter(|(key, _)| split_database(key).is_none());
        let pages: Vec<_> = pages.map(|(key, row)| (key.clone(), row.cloned())).collect();
        if self.send_txn(call, txn).await?.code() != Code::Ok {
            return Ok(false);
        }
        for (key, row) in pages {
            self.0.pages.set(key, row.and_then(|row| Page::decode(row).ok()));
        }
        Ok(true)
    }

    /// Sends a transaction.
    ///
    /// # Errors
    /// Fails like [`Gateway::execute`], but the outcome of one that only reads is never unknown.
    pub async fn send_txn(&self, call: &Call, txn: Txn) -> Result<Reply, Error> {
        let is_read_only = txn.is_read_only();
        let op = Op { kind: Some(Kind::Txn(txn)) };
        Box::pin(self.gateway().execute(call, op, String::new(), Memory::Preferred)).await.map_err(|error| {
            let has_no_effect = is_read_only && error.is_outcome_unknown();
            if has_no_effect { Error { reason: Reason::Unavailable, ..error } } else { error }
        })
    }
}

/// Returns the shard of each key that `batches` declare or watch, in a cluster with `shards` shards.
fn shards_of(batches: &[Arc<AtomicBatch>], shards: u32) -> impl Iterator<Item = ShardId> {
    let keys = batch::actions(batches).flat_map(|action| action.request.keys());
    let keys = keys.chain(batches.iter().flat_map(|batch| &batch.watches).map(|watch| &watch.key));
    keys.map(move |key| shard_of_key(key, shards.max(1)))
}

fn is_one_command(batches: &[Arc<AtomicBatch>]) -> bool {
    matches!(batches, [batch] if batch.actions.len() == 1)
}

/// Returns whether `ops`, the direct form of `batches`, exceed the ordinary limits.
fn is_large(batches: &[Arc<AtomicBatch>], ops: &[Kind]) -> bool {
    ops.len() > TxnLimits::PUBLIC.ops() || batch::argument_bytes(batches) > TxnLimits::PUBLIC.bytes
}

/// Returns whether `ops` should be one transaction, which cannot contain a compare-and-set.
fn suits_transaction(ops: &[Kind]) -> bool {
    let gets = ops.iter().filter(|op| matches!(op, Kind::Get(_))).count();
    gets <= DIRECT_GETS_MAX && !ops.iter().any(|op| matches!(op, Kind::CompareAndSet(_)))
}

/// Returns the result of each operation of a transaction, or that of a single operation.
fn results(reply: &Reply) -> &[Reply] {
    if reply.results.is_empty() { slice::from_ref(reply) } else { &reply.results }
}

/// Returns whether an overlay may succeed where the store has refused a direct form. If not, it at least
/// finds the error reply of Redis, and limits the error to the command that caused it.
fn is_refusal_of_direct_form(error: &Error) -> bool {
    matches!(
        error.reason,
        Reason::NotAnInteger | Reason::WrongType | Reason::TooLarge | Reason::InvalidArgument
    )
}

/// Returns whether work that failed together with `error` had no effect, and may succeed in smaller parts.
pub(crate) fn may_be_caused_by_one_part(error: &Error) -> bool {
    matches!(error.reason, Reason::TooLarge | Reason::InvalidArgument | Reason::ReadOnly | Reason::DiskFull)
}

/// Returns whether to retry in parts an attempt that began at `started`. If it has waited in vain for a
/// freeze to end, each part would wait as long again.
pub(crate) fn is_worth_splitting(error: &Error, started: Instant) -> bool {
    let has_waited = error.reason == Reason::ReadOnly && started.elapsed() >= TIMEOUT_DEFAULT / 2;
    may_be_caused_by_one_part(error) && !has_waited
}

/// Returns the error of a batch that has run out of time for further attempts.
pub(crate) fn contended() -> Error {
    let message = "the keys were busy for 10 seconds, and the request had no effect: retry";
    Error::new(Reason::Overloaded, message)
}

/// The steps of the requests that cannot be [direct](crate::commands::table::Direct).
#[derive(Clone, Copy)]
pub(crate) enum Work {
    /// A read of the keys or pages that a run has missed.
    Load,
    /// An attempt that had to start again.
    Conflict,
    /// A run after the first of its attempt.
    Rerun,
    /// A window or a blocking command that was offered to another node.
    Forward,
}

impl Work {
    /// Their labels, in the order of their declaration.
    pub const NAMES: [&str; 4] = ["load", "conflict", "rerun", "forward"];
}
