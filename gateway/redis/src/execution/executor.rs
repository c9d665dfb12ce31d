//! [`Executor`]: chooses the path of a window, and holds what the executions of a node share.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_client::{Code, Op, Reply};
use flotilla_gateway::{Call, Error, Gateway, Memory, Reason};
use flotilla_proto::kv_v1::Txn;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Resource;
use flotilla_types::keys::is_page;
use flotilla_types::limits::TXN_OPS_MAX;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::batch::{self, AtomicBatch, BatchOutcome};
use super::blocking::{Blocking, Wait};
use super::direct::{self, LargeReplies};
use super::forwarding::{Forwarding, Route};
use super::group_commit::{Form, Place, Queues};
use super::local_replicas::LocalLoads;
use super::optimistic::Execution;
use super::pubsub::Outbox;
use super::retry::{self, Delay, Next, Waited};
use super::runner::Runner;
use super::stall;
use crate::overlay::limits::Limits;
use crate::overlay::page_cache::PageCache;
use crate::overlay::working_memory::Meter;
use crate::overlay::{Lookups, Overlay};
use crate::tree::Page;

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
    runner: Runner,
    /// Admits one [large](crate::overlay::limits) request at a time.
    large_requests: Resource,
    large_replies: LargeReplies,
    local_loads: LocalLoads,
    lookups: Mutex<Lookups>,
}

/// The path of a window.
impl Executor {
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
        Box::pin(self.execute_at(Place::Here, window, None)).await
    }

    /// Returns where `window` should be forwarded. One that needs no earlier read cannot conflict, and stays.
    pub fn route(&self, window: &[Arc<AtomicBatch>]) -> Option<Route> {
        let is_direct = |batch: &Arc<AtomicBatch>| {
            batch.actions.iter().all(|action| action.request.direct(batch.database, self.now_ms()).is_some())
        };
        self.0.forwarding.route(window).filter(|_| !window.iter().all(is_direct))
    }

    /// Like [`Self::execute`], on the node of `route`. There are no outcomes if this node must execute the
    /// window instead. A blocking command must come with its `wait`.
    pub async fn forward(
        &self,
        route: Route,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
    ) -> Vec<BatchOutcome> {
        self.count(Work::Forward);
        let started = Instant::now();
        let mut outcomes = self.0.forwarding.send(route, window, wait).await;
        // A blocking command has not spent its time on the failure.
        retry::drop_failures_of_home(&mut outcomes, wait.is_none().then(|| started.elapsed()));
        for (outcome, batch) in outcomes.iter_mut().zip(window) {
            outcome.track(&batch.call.quota);
        }
        outcomes
    }

    /// Like [`Self::execute`], on this node. With [`Place::Anywhere`], there are no outcomes if a load has
    /// shown that the window belongs on another node. A blocking command must come with its `wait`.
    pub async fn execute_at(
        &self,
        place: Place,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
    ) -> Vec<BatchOutcome> {
        // A batch with watches is a window of its own, because a failed watch fails a whole direct form.
        let end = window.iter().position(|batch| !batch.watches.is_empty());
        let window = &window[..end.map_or(window.len(), |index| index.max(1))];
        let Some(first) = window.first() else { return Vec::new() };
        let started = Instant::now();
        let mut period_started = started;
        let mut deadline = first.call.deadline();
        loop {
            let (result, was_stalled) = stall::detect(pin!(self.execute_once(place, window, deadline))).await;
            // A client that left during the stall may have made later writes through another node.
            let was_stalled = was_stalled && !first.has_client_left.load(Ordering::Relaxed);
            // A client that has left would lose the element, as it does if it leaves during the attempt that
            // succeeds. As in Redis, the command's own timeout does not end the wait for a script.
            let has_left = wait.is_some_and(|wait| wait.interrupted.is_cancelled());
            let may_extend = !has_left && first.call.deadline.is_none();
            match retry::after_execution(result, Waited { started, period_started, may_extend, was_stalled })
            {
                Next::Finish(outcomes) => return self.record(window, outcomes),
                Next::Resubmit => {}
                Next::Extend => {
                    period_started = Instant::now();
                    deadline = first.call.deadline();
                }
            }
        }
    }

    async fn execute_once(
        &self,
        place: Place,
        window: &[Arc<AtomicBatch>],
        deadline: Instant,
    ) -> Result<Vec<BatchOutcome>, Delay> {
        let mut form = self.form_of(window);
        if form == Form::DirectIfPossible && !self.gains_by_waiting(window) {
            let is_long = batch::actions(window).any(|action| action.request.args.len() > TXN_OPS_MAX);
            if let Some(outcomes) = poll_blocking_if(is_long, Box::pin(direct::execute(self, window))).await {
                return Ok(outcomes);
            }
            form = Form::Overlay;
        }
        if batch::may_write(window) {
            return Box::pin(self.0.queues.submit(self, window, form, place, deadline)).await;
        }
        // A window that only reads causes no conflict, so it shares no commit.
        Ok(Box::pin(async { Execution::new(self, window, deadline).finish().await }).await)
    }

    fn form_of(&self, window: &[Arc<AtomicBatch>]) -> Form {
        // The replies of a forwarded window are stored with its commit, so they must be known before.
        let needs_overlay = window[0].forwarded.is_some()
            || has_reads_and_writes(window) && self.0.large_replies.are_recent();
        if needs_overlay { Form::Overlay } else { Form::DirectIfPossible }
    }

    /// Returns whether the direct form of `window` should share a commit. Only one across groups takes locks.
    fn gains_by_waiting(&self, window: &[Arc<AtomicBatch>]) -> bool {
        batch::may_write(window)
            && window[0].watches.is_empty()
            && !batch::is_one_command(window)
            && self.groups_of(window).len() > 1
    }

    /// Adds the final `outcomes` of `window` to the statistics, and to the memory of its connection.
    fn record(&self, window: &[Arc<AtomicBatch>], mut outcomes: Vec<BatchOutcome>) -> Vec<BatchOutcome> {
        let is_mixed = has_reads_and_writes(window);
        for (batch, outcome) in window.iter().zip(&mut outcomes) {
            batch::report_limit(batch, outcome);
            if let BatchOutcome::Done(replies) = outcome {
                batch::count_lookups(&mut self.0.lookups.lock(), batch, replies);
                if is_mixed {
                    self.0.large_replies.record(replies);
                }
            }
            outcome.track(&batch.call.quota);
        }
        outcomes
    }
}

/// What the executions of a node share.
impl Executor {
    pub fn new(gateway: Gateway) -> Self {
        Self(Arc::new(Inner {
            pages: Arc::new(PageCache::new(gateway.env().memory.pool(Share::PageCache).clone())),
            outbox: Outbox::new(gateway.clone()),
            forwarding: Forwarding::new(gateway.clone()),
            runner: Runner::new(gateway.clone()),
            counts: Default::default(),
            gateway,
            queues: Queues::default(),
            blocking: Blocking::default(),
            large_requests: Resource::new(1),
            large_replies: LargeReplies::default(),
            local_loads: LocalLoads::default(),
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

    pub fn local_loads(&self) -> &LocalLoads {
        &self.0.local_loads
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

    pub(super) fn runner(&self) -> &Runner {
        &self.0.runner
    }

    /// Calls [`Meter::acquire_large`] for the user of `call`.
    pub async fn admit_large_request(&self, call: &Call) -> Result<Meter, Error> {
        Box::pin(Meter::acquire_large(self.working_memory(), &self.0.large_requests, call.caller.account()))
            .await
    }

    pub fn new_overlay(&self) -> Overlay {
        let seed = self.gateway().env().random.next_u64();
        Overlay::with_cache(self.now_ms(), Arc::clone(&self.0.pages), seed, Limits::ordinary(self.gateway()))
    }

    /// Returns the node's Unix time in milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.gateway().env().clock.now_ms()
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

    /// Sends the transaction of an overlay, and caches the pages that it has written. Returns the results of
    /// its operations if its comparisons held.
    pub async fn commit(&self, call: &Call, txn: Txn) -> Result<Option<Vec<Reply>>, Error> {
        let writes = txn.then_ops.iter().filter_map(|op| match &op.kind {
            Some(Kind::Put(put)) => Some((&put.key, Some(&put.value))),
            Some(Kind::Delete(delete)) => Some((&delete.key, None)),
            _ => None,
        });
        let pages = writes.filter(|(key, _)| is_page(key));
        let pages: Vec<_> = pages.map(|(key, row)| (key.clone(), row.cloned())).collect();
        let reply = self.send_txn(call, txn).await?;
        if reply.code() != Code::Ok {
            return Ok(None);
        }
        for (key, row) in pages {
            self.0.pages.set(key, row.and_then(|row| Page::decode(row).ok()));
        }
        Ok(Some(reply.results))
    }

    /// Sends a transaction.
    ///
    /// # Errors
    /// Fails like [`Gateway::execute`], but the outcome of one that only reads is never unknown.
    pub async fn send_txn(&self, call: &Call, txn: Txn) -> Result<Reply, Error> {
        let is_read_only = txn.is_read_only();
        let op = Op { kind: Some(Kind::Txn(txn)) };
        Box::pin(self.gateway().execute(call, op, Memory::Preferred)).await.map_err(|error| {
            let has_no_effect = is_read_only && error.is_outcome_unknown();
            if has_no_effect { Error { reason: Reason::Unavailable, ..error } } else { error }
        })
    }
}

fn has_reads_and_writes(window: &[Arc<AtomicBatch>]) -> bool {
    batch::may_write(window) && !window.chunks(1).all(batch::may_write)
}

/// Returns the shard of each key that `batches` declare or watch, in a cluster with `shards` shards.
fn shards_of(batches: &[Arc<AtomicBatch>], shards: u32) -> impl Iterator<Item = ShardId> {
    let keys = batch::actions(batches).flat_map(|action| action.request.keys());
    let keys = keys.chain(batches.iter().flat_map(|batch| &batch.watches).map(|watch| &watch.key));
    keys.map(move |key| shard_of_key(key, shards.max(1)))
}

/// The steps of the requests that cannot be [direct](crate::commands::table::Direct).
#[derive(Clone, Copy)]
pub(crate) enum Work {
    /// A read, at their leaders, of the keys or pages that a run has missed.
    Load,
    /// Such a read of the node's own replicas.
    LocalLoad,
    /// An attempt that had to start again.
    Conflict,
    /// A run after the first of its attempt.
    Rerun,
    /// A window or a blocking command that was offered to another node.
    Forward,
}

impl Work {
    /// Their labels, in the order of their declaration.
    pub const NAMES: [&str; 5] = ["load", "local_load", "conflict", "rerun", "forward"];
}
