//! The change feeds of a fake cluster, and the `Changes` RPC that reads them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_proto::kv_v1::feed::{Event, EventKind, FeedPosition, ShardChanges};
use flotilla_proto::kv_v1::{ChangesRequest, ChangesResponse, Code, Hint, Reply};
use flotilla_types::{Bytes, ShardId, shard_of_key};
use tonic::Status;

use super::{FakeCluster, FakeNodeState, SHARDS, hinted, refuse};

/// The maximum number of events of one shard in a response.
const PAGE_EVENTS_MAX: usize = 5;

/// A fake node's reaction to a poll.
#[allow(clippy::large_enum_variant, reason = "it is returned and matched at once")]
pub enum PollBehavior {
    Serve,
    Respond(ChangesResponse),
    Stream(Vec<ChangesResponse>),
    Fail(Status),
    Hang,
}

impl PollBehavior {
    pub fn refuse(refusal: Reply) -> Self {
        Self::Respond(ChangesResponse { refusal: Some(refusal), ..ChangesResponse::default() })
    }
}

/// Chooses the reaction to a poll, given its zero-based index among those the node has received.
pub type PollHandler = Box<dyn Fn(usize) -> PollBehavior + Send + Sync>;

#[derive(Default)]
pub struct FakeShard {
    pub counter: u64,
    /// The version of each key that was written with [`FakeCluster::write`].
    pub versions: BTreeMap<Bytes, u64>,
    /// The version after which the feed has all events, or `None` if the feed is off.
    pub compacted: Option<u64>,
    pub events: Vec<Event>,
    /// The group that serves the shard, if that is not its owner in the config.
    pub served_by: Option<u64>,
    /// Whether a poll from now gets no position.
    pub has_intent: bool,
}

impl FakeCluster {
    /// Changes `key` as a shard does. An expiry takes no version while the feed is off.
    pub fn write(&self, kind: EventKind, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let key = key.into();
        let value = value.into();
        self.update_shard(shard_of_key(&key, SHARDS), |shard| {
            match kind {
                EventKind::Put => self.rows.lock().insert(key.clone(), value.clone()),
                _ => self.rows.lock().remove(&key),
            };
            shard.counter += u64::from(kind != EventKind::Expired || shard.compacted.is_some());
            shard.versions.insert(key.clone(), shard.counter);
            if shard.compacted.is_some() {
                let version = shard.counter;
                shard.events.push(Event { kind: kind.into(), key, value, version, ..Event::default() });
            }
        });
    }

    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.write(EventKind::Put, key, value);
    }

    /// Changes a shard and wakes the waiting polls.
    pub fn update_shard(&self, shard: ShardId, change: impl FnOnce(&mut FakeShard)) {
        self.shards.send_modify(|shards| change(&mut shards[shard.get() as usize]));
    }

    fn changes(&self, request: &ChangesRequest) -> Vec<ShardChanges> {
        let owners = self.topology.borrow().0.shards.clone();
        let mut found = Vec::new();
        self.shards.send_if_modified(|shards| {
            found.extend(request.positions.iter().filter_map(|position| {
                let index = position.shard as usize;
                shards[index].changes(owners[index], request, *position)
            }));
            false
        });
        found
    }
}

impl FakeShard {
    fn changes(&mut self, owner: u64, request: &ChangesRequest, at: FeedPosition) -> Option<ShardChanges> {
        let shard = at.shard;
        let latest = self.counter;
        let gid = self.served_by.unwrap_or(owner);
        let changes = ShardChanges { shard, through: latest, latest, ..ShardChanges::default() };
        let refused = |refusal| Some(ShardChanges { shard, refusal: Some(refusal), ..Default::default() });
        if gid != request.gid {
            return refused(hinted(Code::WrongGroup, request.gid, Hint { gid, ..Hint::default() }));
        }
        let compacted = *self.compacted.get_or_insert(latest);
        let Some(after) = at.after else { return (!self.has_intent).then_some(changes) };
        if after < compacted || after > latest {
            return refused(refuse(if after < compacted { Code::Compacted } else { Code::Invalid }, gid));
        }
        let is_in_range =
            |key: &Bytes| *key >= request.start && (request.end.is_empty() || *key < request.end);
        let mut matching =
            self.events.iter().filter(|event| event.version > after && is_in_range(&event.key));
        let mut events: Vec<Event> = matching.by_ref().take(PAGE_EVENTS_MAX).cloned().collect();
        if request.keys_only {
            events.iter_mut().for_each(|event| event.value.clear());
        }
        let through = matching.next().map_or(latest, |next| next.version - 1);
        (through > after).then_some(ShardChanges { events, through, ..changes })
    }
}

pub(super) async fn serve(
    state: &FakeNodeState,
    request: ChangesRequest,
) -> Result<Vec<ChangesResponse>, Status> {
    let behavior = {
        let mut polls = state.polls.lock();
        polls.push(request.clone());
        (state.poll_handler.lock())(polls.len() - 1)
    };
    match behavior {
        PollBehavior::Serve => {}
        PollBehavior::Respond(response) => return Ok(vec![response]),
        PollBehavior::Stream(responses) => return Ok(responses),
        PollBehavior::Fail(status) => return Err(status),
        PollBehavior::Hang => return std::future::pending().await,
    }
    let mut updates = state.cluster.shards.subscribe();
    let is_from_now = request.positions.iter().any(|position| position.after.is_none());
    let ends_wait = |changes: &ShardChanges| changes.refusal.is_some() || !changes.events.is_empty();
    let wait = async {
        while !is_from_now && !state.cluster.changes(&request).iter().any(ends_wait) {
            updates.changed().await.unwrap();
        }
    };
    let wait_time = Duration::from_millis(request.wait_ms.into());
    if !wait_time.is_zero() && tokio::time::timeout(wait_time, wait).await.is_err() {
        state.expired_waits.fetch_add(1, Ordering::SeqCst);
    }
    Ok(vec![ChangesResponse { shards: state.cluster.changes(&request), ..ChangesResponse::default() }])
}
