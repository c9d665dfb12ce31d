//! Forwarding: all nodes send the writes of a contended key to one node, the key's *home*.
//!
//! If several nodes commit one key, each commit carries only one node's clients, and makes the others load
//! the key again. At the home, all clients share each [commit](super::group_commit), and the clients that are
//! [blocked](super::blocking) on the key wait in one queue.
//!
//! A node regards a key as *contended* for [`CONTENTION_MEMORY`] after another writer has changed it during
//! an attempt, or after a load has shown that clients are blocked on it. The home is the node of those
//! clients, or else the leader of the key's group. Of several groups, the one with the lowest id counts.
//!
//! * A route is only a hint. The home compares versions like any node, so a wrong route costs a conflict.
//! * Work is forwarded at most once. The home executes it, and tells the sender where it belongs by now.
//! * Whatever the home has not executed, for any reason, the sender executes itself.
//!
//! # Exactly once
//!
//! Every forwarded window comes with a *receipt*: a hidden key with a TTL, in the shard of the contended key.
//!
//! ```text
//!   sender                         home                              receipt
//!     |-- window, version 7 -------->|                                 7
//!     |                              |-- commit: if it is still 7, --> 8: the replies
//!     |                              |   the writes and the replies
//!     |<- replies, version 8 --------|
//!   or, without an answer:
//!     |-- abort: if it is still 7, empty it, or else read it --------> 8
//! ```
//!
//! The home's commit and the sender's *abort* are writes of one key, so one of them is first. Either the
//! sender finds the replies, or the commit fails however late it arrives, and the sender executes the window.
//! No timeout or clock decides that. Both writes have write ids, so the client library resends them safely.
//!
//! The window's reply cannot be in a session itself. A session lies in the primary shard of its transaction,
//! which the sender cannot know of a shared commit, and it expires while a pop may still be blocked.
//!
//! A sender reuses its receipts, so forwarding usually costs no further commit. It keeps for itself what a
//! receipt cannot cover: work that publishes, has very large replies, or becomes a large request.
//!
//! [`sender`] and [`receiver`] are the two ends of the stream between two nodes, and [`wire`] has its
//! encoding. [`receipt`] and [`forwarded`] are the two sides of a receipt.

mod forwarded;
mod receipt;
pub(crate) mod receiver;
mod sender;
mod wire;

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::{Error, Gateway, Reason, TIMEOUT_DEFAULT};
use flotilla_proto::redis_v1::{ForwardResponse, ReceiptRow, Window};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::slot::Slot;
use flotilla_types::{GroupId, cluster_version, slot_of_key};
use futures::future::{FusedFuture, FutureExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

pub(crate) use self::forwarded::{Forwarded, Receipts, declined};
use self::receipt::{ABORT_TIMEOUT, Pool};
use self::sender::Sender;
pub use self::wire::reencode_outcome;
use crate::commands::table::Flags;
use crate::execution::batch::{self, Action, AtomicBatch, BatchOutcome};
use crate::execution::blocking::{Wait, may_block};
use crate::resp::parser::request_bytes;

/// How often a sender sends a heartbeat, which the receiver returns.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// After this silence, a sender sends no further work, and a receiver stops popping for the sender's clients.
const SUSPICION_TIMEOUT: Duration = Duration::from_millis(400);
/// After this time, a sender aborts a window that does not block, even if its home is not silent. That
/// leaves it time within the 5 s for which redis-py waits.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// For how long a key stays contended. If it still is afterwards, finding that out costs one conflict.
const CONTENTION_MEMORY: Duration = Duration::from_secs(30);
/// For how long a node remains the home after it was last seen with blocked clients.
const BLOCKED_MEMORY: Duration = Duration::from_secs(2);
/// The number of contended keys that a node remembers.
const CONTENDED_KEYS_MAX: usize = 4096;
/// The size of the commands that are forwarded at a time. Larger ones would delay the others in the stream.
const WINDOW_BYTES_MAX: usize = 1024 * 1024;

/// The routes and streams of one node.
pub(crate) struct Forwarding {
    gateway: Gateway,
    sender: Sender,
    receipts: Pool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    contended: HashMap<Bytes, Contention>,
    /// When the last of them stops being contended.
    contended_until: Option<Instant>,
    /// The leader of each group according to a home, and when it said so.
    leaders: BTreeMap<GroupId, (Instant, u64)>,
}

struct Contention {
    until: Instant,
    /// The node that has blocked clients, and when that was last seen.
    blocked: Option<(Instant, u64)>,
}

/// Where work is forwarded.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    node: u64,
    /// The group whose leader is the home unless clients are blocked.
    gid: GroupId,
    /// The slot of a key in that group.
    slot: Slot,
}

/// The final response of a home.
#[derive(Default)]
struct Answer {
    outcomes: Vec<BatchOutcome>,
    receipt_version: Option<u64>,
}

/// Returns the stored keys that `window` declares and may write.
fn written_keys(window: &[Arc<AtomicBatch>]) -> impl Iterator<Item = Bytes> {
    batch::stored_keys(window, |action| action.request.command.may_write())
}

impl Forwarding {
    pub fn new(gateway: Gateway) -> Self {
        let receipts = Pool::new(gateway.clone());
        Self { sender: Sender::new(gateway.clone()), receipts, gateway, state: Mutex::default() }
    }

    /// Records that `key` is contended. `polling_node` is that of the reply to its load.
    pub fn mark(&self, key: &Bytes, polling_node: u64) {
        let now = Instant::now();
        let blocked = (!matches!(polling_node, 0 | u64::MAX)).then_some((now, polling_node));
        let contention = Contention { until: now + CONTENTION_MEMORY, blocked };
        let State { contended, contended_until, .. } = &mut *self.state.lock();
        *contended_until = Some(contention.until);
        if let Some(earlier) = contended.get_mut(key) {
            *earlier = contention;
            return;
        }
        if contended.len() == CONTENDED_KEYS_MAX {
            // The keys that are still contended soon come back.
            contended.clear();
        }
        contended.insert(Bytes::copy_from_slice(key), contention);
    }

    /// Returns the route of `window` if it may write a contended key whose home is another node.
    pub fn route(&self, window: &[Arc<AtomicBatch>]) -> Option<Route> {
        let (mut keys, blocked_node) = self.contention(window);
        if keys.is_empty() || forwardable_prefix(&window[..1]).is_empty() {
            return None;
        }
        // Otherwise a steady supply of new waiters would keep a former leader the home.
        let blocked_node = blocked_node.filter(|_| !batch::actions(window).any(|it| may_block(&it.request)));
        // The scripts of a job queue change different keys, but declare nearly the same.
        let is_whole = |action: &Action| action.script.is_some() || may_block(&action.request);
        keys.extend(batch::stored_keys(window, is_whole));
        self.route_to(keys.into_iter(), blocked_node)
    }

    /// Returns the route of a command that has blocked, if it takes elements and should wait on another node.
    pub fn route_of_blocked(&self, batch: &Arc<AtomicBatch>) -> Option<Route> {
        self.route_to(written_keys(std::slice::from_ref(batch)), None)
    }

    /// Returns the contended keys of `window`, and a node that has blocked clients on one of them.
    fn contention(&self, window: &[Arc<AtomicBatch>]) -> (Vec<Bytes>, Option<u64>) {
        if self.state.lock().contended.is_empty() {
            return Default::default();
        }
        let now = Instant::now();
        let mut keys: Vec<Bytes> = written_keys(window).collect();
        let mut blocked = None;
        let State { contended, contended_until, .. } = &mut *self.state.lock();
        if contended_until.is_some_and(|until| until <= now) {
            contended.clear();
        }
        keys.retain(|key| {
            let contention = contended.get(key).filter(|contention| now < contention.until);
            blocked = blocked.max(contention.and_then(|contention| contention.blocked));
            contention.is_some()
        });
        (keys, blocked.filter(|(at, _)| now < *at + BLOCKED_MEMORY).map(|(_, node)| node))
    }

    fn route_to(&self, keys: impl Iterator<Item = Bytes>, blocked_node: Option<u64>) -> Option<Route> {
        let view = self.gateway.topology();
        let slots = keys.map(|key| slot_of_key(&key));
        let (gid, slot) =
            slots.map(|it| (view.config.owner(it.shard(view.registry.shards.max(1))), it)).min()?;
        let node = blocked_node.or_else(|| self.leader(gid))?;
        // A home of an earlier release would ignore the receipt.
        let is_possible = view.config.cluster_version >= cluster_version::THIRD;
        (is_possible && node != self.gateway.node().get()).then_some(Route { node, gid, slot })
    }

    fn leader(&self, gid: GroupId) -> Option<u64> {
        let reported = self.state.lock().leaders.get(&gid).copied();
        self.gateway.leader(gid).max(reported).map(|(_, node)| node)
    }

    /// Has the home execute the first batches of `window`, and returns their outcomes. There are none if that
    /// had no effect. With `wait`, the window is one blocking command, which waits at the home.
    pub async fn send(
        &self,
        route: Route,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
    ) -> Vec<BatchOutcome> {
        let window = forwardable_prefix(window);
        let Some(first) = window.first() else { return Vec::new() };
        // A shutdown must wait for the response, which may hold popped elements.
        let Ok(_in_flight) = self.gateway.begin(first.call.deadline()).await else { return Vec::new() };
        let receipt = self.receipts.take(&first.call, route.slot);
        let receipt = match wait {
            Some(wait) => wait.interrupted.run_until_cancelled(receipt).await.flatten(),
            None => receipt.await,
        };
        let Some(mut receipt) = receipt else { return Vec::new() };
        let mut exchange = pin!(self.exchange(route, window, wait, receipt.row()).fuse());
        let answer = tokio::select! {
            biased;
            answer = &mut exchange => answer,
            never = receipt.keep_alive(), if wait.is_some() => never,
            () = sleep(ANSWER_TIMEOUT), if wait.is_none() => None,
        };
        if let Some(answer) = answer {
            receipt.release(answer.receipt_version);
            return answer.outcomes;
        }
        // As on its own node, a blocked client outlasts an outage of the group.
        let limit = if wait.is_some() { ABORT_TIMEOUT } else { TIMEOUT_DEFAULT };
        tokio::select! {
            biased;
            Ok(Ok(outcomes)) = timeout(limit, receipt.abort()) => outcomes,
            // While the group is unavailable or frozen, only the home can tell. Its own time limits, or the
            // failure of its stream, end this wait.
            Some(answer) = &mut exchange, if !exchange.is_terminated() => answer.outcomes,
            else => {
                let node = route.node;
                let message = format!("the request was forwarded to node {node}, which has not answered");
                vec![BatchOutcome::Failed(Error::new(Reason::OutcomeUnknown, message))]
            }
        }
    }

    /// Sends `window` to its home. Returns `None` if the home may have committed it, or may still.
    async fn exchange(
        &self,
        route: Route,
        window: &[Arc<AtomicBatch>],
        wait: Option<&Wait>,
        receipt: ReceiptRow,
    ) -> Option<Answer> {
        let request = |with_scripts| Window {
            gid: route.gid.get(),
            receipt: Some(receipt.clone()),
            ..wire::encode_window(window, wait, with_scripts)
        };
        let mut response = self.sender.call(route.node, request(false), wait).await?;
        if response.needs_scripts {
            let request = request(true);
            if window_bytes(&request) > MESSAGE_BYTES_MAX / 2 {
                return Some(Answer::default());
            }
            response = self.sender.call(route.node, request, wait).await?;
        }
        self.update_routes(route, window, &response);
        let outcomes = response.outcomes.into_iter().take(window.len()).map(wire::decode_outcome);
        let outcomes: Vec<_> = outcomes.collect::<Option<_>>()?;
        let is_unknown = outcomes.iter().filter_map(BatchOutcome::error).any(Error::is_outcome_unknown);
        (!is_unknown).then_some(Answer { outcomes, receipt_version: response.receipt_version })
    }

    fn update_routes(&self, route: Route, window: &[Arc<AtomicBatch>], response: &ForwardResponse) {
        if response.leader == 0 {
            return;
        }
        let now = Instant::now();
        let blocked = (response.blocked_node != 0).then_some((now, response.blocked_node));
        let mut state = self.state.lock();
        state.leaders.insert(route.gid, (now, response.leader));
        for key in written_keys(window) {
            state.contended.get_mut(&key).into_iter().for_each(|contention| contention.blocked = blocked);
        }
    }
}

fn window_bytes(window: &Window) -> usize {
    window.batches.iter().flat_map(|batch| &batch.commands).map(|command| request_bytes(&command.args)).sum()
}

/// Returns the first batches of `window` that fit into one request, and are not known to publish.
fn forwardable_prefix(window: &[Arc<AtomicBatch>]) -> &[Arc<AtomicBatch>] {
    let publishes = |Action { request, script }: &Action| {
        request.command.flags.contains(Flags::PUBSUB) || script.as_ref().is_some_and(|it| it.names_publish())
    };
    let mut bytes = 0;
    let fitting = window.iter().take_while(|batch| {
        bytes += batch::argument_bytes(std::slice::from_ref(batch));
        bytes += batch.watches.iter().map(|it| request_bytes(std::slice::from_ref(&it.key))).sum::<usize>();
        bytes <= WINDOW_BYTES_MAX && !batch.actions.iter().any(publishes)
    });
    &window[..fitting.count()]
}
