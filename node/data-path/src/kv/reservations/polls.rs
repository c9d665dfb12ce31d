//! The `PollKey` requests of nodes whose blocked clients take elements.
//!
//! When a write wakes such a poll, the key is reserved for its holder. The holder is as old as the node's
//! oldest blocked client, so the nodes take turns in that order, and later writes wait for them. A node that
//! has died delays them once, by the shortest lease.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_env::memory::MemoryBudget;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Contender, Holder, Op, PollKeyRequest, Reply, ReserveRequest};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{LEASE_MIN, Reservations};

/// The number of woken polls that are remembered.
const WOKEN_MAX: usize = 256;

/// The waiting polls that have a holder.
#[derive(Default)]
pub(super) struct Polls {
    by_holder: BTreeMap<Holder, Arc<Poll>>,
    by_key: BTreeSet<(Bytes, Holder)>,
    /// When the poll of a key by a node was last woken. The node may still have clients, and poll again.
    woken: BTreeMap<(Bytes, u64), Instant>,
}

struct Poll {
    request: PollKeyRequest,
    is_shared: AtomicBool,
    activity: Notify,
}

/// The place of a poll in [`Polls`], which ends when this is dropped or its holder is released.
pub(in crate::kv) struct Registration<'a> {
    reservations: &'a Reservations,
    poll: Arc<Poll>,
}

impl Polls {
    fn of_key(&self, key: &Bytes) -> impl Iterator<Item = &Arc<Poll>> {
        let youngest = Holder { time_ms: u64::MAX, nonce: u64::MAX };
        let range = self.by_key.range((key.clone(), Holder::default())..=(key.clone(), youngest));
        range.filter_map(|(_, holder)| self.by_holder.get(holder))
    }

    fn polling_node(&self, key: &Bytes) -> u64 {
        let woken = self.woken.range((key.clone(), 0)..=(key.clone(), u64::MAX));
        let woken = woken.filter(|(_, at)| at.elapsed() < LEASE_MIN).map(|((_, node), _)| *node);
        let nodes = self.of_key(key).map(|poll| poll.request.node).chain(woken);
        nodes.reduce(|first, other| if first == other { first } else { u64::MAX }).unwrap_or(0)
    }

    fn record_woken(&mut self, request: &PollKeyRequest) {
        self.woken.insert((Bytes::copy_from_slice(&request.key), request.node), Instant::now());
        if self.woken.len() > WOKEN_MAX
            && let Some(oldest) = self.woken.iter().min_by_key(|(_, at)| **at).map(|(poll, _)| poll.clone())
        {
            self.woken.remove(&oldest);
        }
    }

    /// Tells the polls of `key` that a write of it has arrived.
    pub fn announce_write(&self, key: &Bytes) {
        self.of_key(key).for_each(|poll| poll.activity.notify_one());
    }

    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    pub fn remove(&mut self, holder: Holder) {
        if let Some(poll) = self.by_holder.remove(&holder) {
            self.by_key.remove(&(poll.request.key.clone(), holder));
        }
    }
}

impl Reservations {
    /// Sets [`Reply::polling_node`] in the replies to the gets by which a gateway loads keys.
    pub fn report_polls(&self, op: &Op, reply: &mut Reply) {
        let (ops, replies) = match &op.kind {
            Some(Kind::Txn(txn)) if txn.compares.is_empty() => (&txn.then_ops[..], &mut reply.results[..]),
            _ => (slice::from_ref(op), slice::from_mut(reply)),
        };
        // A load locks the table once, and any other read never does.
        let mut table = None;
        for (op, reply) in ops.iter().zip(replies) {
            if let Some(Kind::Get(get)) = &op.kind
                && get.any_type
            {
                let polls = &table.get_or_insert_with(|| self.table.lock()).polls;
                if polls.is_empty() && polls.woken.is_empty() {
                    return;
                }
                reply.polling_node = polls.polling_node(&get.key);
            }
        }
    }

    /// Registers a poll. Without a holder, that has no effect.
    pub fn register(&self, request: &PollKeyRequest) -> Registration<'_> {
        let poll =
            Arc::new(Poll { request: request.clone(), is_shared: false.into(), activity: Notify::new() });
        if let Some(holder) = request.holder {
            let polls = &mut self.table.lock().polls;
            polls.remove(holder);
            for other in polls.of_key(&request.key).filter(|other| other.request.node != request.node) {
                poll.is_shared.store(true, Ordering::Relaxed);
                other.is_shared.store(true, Ordering::Relaxed);
                if !other.request.is_shared {
                    other.activity.notify_one();
                }
            }
            polls.by_key.insert((request.key.clone(), holder));
            polls.by_holder.insert(holder, poll.clone());
        }
        Registration { reservations: self, poll }
    }
}

impl Registration<'_> {
    /// Returns whether another node has had a poll of the key at the same time.
    pub fn is_shared(&self) -> bool {
        self.poll.is_shared.load(Ordering::Relaxed)
    }

    /// Waits until a write of the key arrives, or the key becomes shared.
    pub async fn activity(&self) {
        self.poll.activity.notified().await;
    }

    /// Reserves the key for the poll's holder, unless that has been released.
    pub fn reserve(&self, memory: &MemoryBudget) {
        let mut table = self.reservations.table.lock();
        let Some(holder) = self.holder_in(&table.polls) else { return };
        let request = ReserveRequest {
            contender: Contender { account: self.poll.request.account, ..Contender::default() },
            keys: vec![self.poll.request.key.clone()],
            may_write: true,
            ..ReserveRequest::default()
        };
        self.reservations.enqueue(&mut table, memory, holder, &request);
        table.grant(holder, &request);
        table.polls.record_woken(&self.poll.request);
    }

    /// Returns the holder if this poll is still registered. A retry has the same holder, and replaces it.
    fn holder_in(&self, polls: &Polls) -> Option<Holder> {
        let holder = self.poll.request.holder?;
        Arc::ptr_eq(polls.by_holder.get(&holder)?, &self.poll).then_some(holder)
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let polls = &mut self.reservations.table.lock().polls;
        if let Some(holder) = self.holder_in(polls) {
            polls.remove(holder);
        }
    }
}
