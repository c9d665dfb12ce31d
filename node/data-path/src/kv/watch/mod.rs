//! Serves `ShardKvService.Changes`, the long poll by which a watcher reads the change feeds of a group's
//! shards.
//!
//! The node keeps nothing for a watcher between its polls, so a slow one costs nothing. `poll` runs one
//! request: it reads the events after the watcher's positions, and waits if none matches. `tail` reads a
//! group's new events once for all waiting polls. `lease` starts, renews and ends the feeds. A poll may
//! go on after it has returned events, within the limits in `responses`.
//!
//! Applied events are committed, so the leader returns them without a ReadIndex round. It needs one before it
//! reports anything else: a position for "now", a refusal of a position, or that nothing has happened.
//!
//! `key` serves a simpler poll, for the version of one key.

mod key;
mod lease;
mod poll;
mod responses;
mod tail;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::feed::{ChangesQuery, ShardChanges};
use flotilla_proto::kv_v1::{ChangesRequest, ChangesResponse, Code, Reply};
use flotilla_resources::memory::Share;
use flotilla_server::auth::Permission;
use flotilla_server::quota::Work;
use flotilla_types::GroupId;
use flotilla_types::limits::{KEY_BYTES_MAX, SCAN_BYTES_MAX};
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::time::timeout;

pub use self::lease::end_lapsed_feeds;
use self::poll::Poll;
use self::responses::Responses;
use self::tail::Tail;
use super::REQUEST_BYTES_MIN;
use super::command_handler::{CommandHandler, TIMEOUT_MAX};
use super::reply::{complete_for_client, denied, invalid, wrong_leader};
use super::shares::pool_refusal;

/// The memory that a poll takes for each of its positions. A poll counts as at least 16 KiB in all.
const POSITION_BYTES: usize = 64;
/// How long a poll may wait for one of its connection's other polls to end.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// The retry delay suggested to a client whose poll exceeds a limit.
const RETRY_AFTER_MS: u64 = 200;

/// The polls of one node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Watches(Arc<Shared>);

#[derive(Default)]
struct Shared {
    groups: Mutex<BTreeMap<GroupId, Arc<WatchedGroup>>>,
    events: AtomicU64,
    compacted: AtomicU64,
    /// Each `PollKey` that wakes at every apply holds a clone, which counts them.
    key_polls: Arc<()>,
    polling_nodes: Mutex<key::PollingNodes>,
}

/// What the polls of one group share.
#[derive(Default)]
struct WatchedGroup {
    tail: Arc<Tail>,
    /// Held while a renewal of feeds is proposed, so that concurrent polls propose only one.
    renewal: tokio::sync::Mutex<()>,
}

impl Watches {
    fn group(&self, gid: GroupId) -> Arc<WatchedGroup> {
        self.0.groups.lock().entry(gid).or_default().clone()
    }

    /// Returns the number of polls that are waiting for an event.
    pub fn waiting_polls(&self) -> usize {
        self.0.groups.lock().values().map(|group| group.tail.waiters()).sum()
    }

    /// Returns the number of events that this node has sent to watchers.
    pub fn events_sent(&self) -> u64 {
        self.0.events.load(Ordering::Relaxed)
    }

    /// Returns how often this node has refused a position as `Compacted`.
    pub fn positions_compacted(&self) -> u64 {
        self.0.compacted.load(Ordering::Relaxed)
    }

    /// Starts a poll for the caller of `handler`, and returns its responses. Dropping them cancels it.
    ///
    /// The poll runs in a task of its own. A stream is not polled while its client does not read, and so must
    /// not hold permits or the lock for renewals.
    pub(super) fn serve(
        &self,
        handler: CommandHandler,
        request: ChangesRequest,
    ) -> BoxStream<'static, ChangesResponse> {
        let (mut responses, stream) = Responses::channel(handler.quota.clone());
        let in_flight = handler.context.replicas.in_flight_calls().token();
        let spawner = handler.context.env.spawner.clone();
        let watches = self.clone();
        let cancelled = responses.closed();
        spawner.spawn(async move {
            let _in_flight = in_flight;
            let result = tokio::select! {
                biased;
                () = cancelled => return,
                result = watches.poll(&handler, request, &mut responses) => result,
            };
            let mut last = match result {
                Ok(shards) => ChangesResponse { shards, ..ChangesResponse::default() },
                Err(refusal) => ChangesResponse { refusal: Some(refusal), ..ChangesResponse::default() },
            };
            let of_shards = last.shards.iter_mut().filter_map(|changes| changes.refusal.as_mut());
            for refusal in last.refusal.iter_mut().chain(of_shards) {
                complete_for_client(refusal, &handler.context.topology, &handler.context.replicas);
            }
            responses.finish(last);
        });
        stream
    }

    /// Sends all responses of a poll but the last. Returns the shards that have events, progress or a refusal
    /// in the last.
    ///
    /// # Errors
    /// Returns the refusal of the whole poll, such as `WrongLeader`.
    async fn poll(
        &self,
        handler: &CommandHandler,
        mut request: ChangesRequest,
        responses: &mut Responses,
    ) -> Result<Vec<ShardChanges>, Reply> {
        let gid = GroupId(request.gid);
        let account = handler.caller.account_for(request.account);
        let wait = Duration::from_millis(request.wait_ms.into());
        let follows = request.follow && request.positions.iter().all(|position| position.after.is_some());
        request.shared.take_if(|_| !handler.caller.is_node());
        let query = parse(request, handler.context.topology.shard_count())
            .map_err(|message| invalid(gid, &message))?;
        let start = query.start.clone();
        let end = query.end.clone();
        let authorize = || {
            handler.caller.check_range(Permission::Read, &start, &end).map_err(|status| denied(gid, &status))
        };
        authorize()?;
        let group = handler.group(gid)?;
        // A node polls for all users of its gateway, which has limits of its own.
        let _permit = match handler.caller.is_node() {
            true => None,
            false => {
                let permit = timeout(PERMIT_TIMEOUT, handler.quota.permit(Work::Poll)).await;
                Some(permit.map_err(|_| too_many_polls(gid, "connection"))?)
            }
        };
        let gap_bytes: usize = query.shared.iter().flat_map(|shared| &shared.gaps).map(Bytes::len).sum();
        let bytes = (POSITION_BYTES * query.positions.len() + gap_bytes).max(REQUEST_BYTES_MIN);
        let pool = handler.context.env.memory.pool(Share::Polls);
        let _admitted = pool.try_acquire(account, bytes).map_err(|exhausted| Reply {
            gid: gid.get(),
            ..pool_refusal(&exhausted, || too_many_polls(gid, "node"))
        })?;
        let watched = self.group(gid);
        let mut poll = Poll { handler, group, watched: &watched, query };
        loop {
            let shards = tokio::select! {
                biased;
                () = handler.context.replicas.shutdown_token().cancelled() => {
                    return Err(wrong_leader(gid, handler.context.replicas.last_leader(gid)));
                }
                shards = poll.next(wait.min(TIMEOUT_MAX)) => shards?,
            };
            // The caller may have lost the permission during the wait.
            authorize()?;
            self.count(&shards);
            poll.record_load(&shards);
            let has_events = shards.iter().any(|changes| !changes.events.is_empty());
            if !follows || !has_events || shards.iter().any(|changes| changes.refusal.is_some()) {
                return Ok(shards);
            }
            poll.advance(&shards);
            if let Err(last) = responses.try_send(shards) {
                return Ok(last);
            }
        }
    }

    fn count(&self, shards: &[ShardChanges]) {
        let events: usize = shards.iter().map(|changes| changes.events.len()).sum();
        let refusals = shards.iter().filter_map(|changes| changes.refusal.as_ref());
        let compacted = refusals.filter(|refusal| refusal.code() == Code::Compacted).count();
        self.0.events.fetch_add(events as u64, Ordering::Relaxed);
        self.0.compacted.fetch_add(compacted as u64, Ordering::Relaxed);
    }
}

/// Validates a request, and returns its query with the positions in the order of their shards. `shards` is
/// the number of shards, or 0 on a node that has not joined a cluster and hosts no group.
fn parse(request: ChangesRequest, shards: u32) -> Result<ChangesQuery, String> {
    const BOUND_BYTES_MAX: usize = KEY_BYTES_MAX + 1;
    let ChangesRequest { mut positions, start, end, keys_only, shared, .. } = request;
    if start.len().max(end.len()) > BOUND_BYTES_MAX {
        return Err(format!("a bound of the watched range exceeds {BOUND_BYTES_MAX} bytes: shorten it"));
    }
    if positions.is_empty() || (shards != 0 && positions.len() > shards as usize) {
        return Err(format!("the poll has {} positions: give one for each shard to read", positions.len()));
    }
    positions.sort_unstable_by_key(|position| position.shard);
    if let Some(pair) = positions.windows(2).find(|pair| pair[0].shard == pair[1].shard) {
        return Err(format!("the poll has two positions in shard {}: give only one", pair[0].shard));
    }
    if shared.as_ref().is_some_and(|shared| !shared.gaps.len().is_multiple_of(2) || !shared.gaps.is_sorted())
    {
        return Err("the gaps of the poll must be pairs of bounds, in ascending order".to_owned());
    }
    // Copied, because the bounds share their memory with the whole request, which may be large.
    let start = Bytes::copy_from_slice(&start);
    let end = Bytes::copy_from_slice(&end);
    let shared = shared.map(Arc::new);
    Ok(ChangesQuery { positions, start, end, shared, keys_only, bytes_max: SCAN_BYTES_MAX })
}

fn too_many_polls(gid: GroupId, holder: &str) -> Reply {
    let message = format!(
        "the {holder} has reached its limit on open polls of watchers: retry, or watch one prefix instead of \
         many keys"
    );
    Reply { gid: gid.get(), retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}
