//! Serves `ShardKvService.Reserve`, with which a holder reserves, holds and releases its keys.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::failpoint;
use flotilla_proto::kv_v1::{Reply, ReserveRequest, ReserveResponse, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::{GroupId, shard_of_key};
use tokio::time::{Instant, timeout_at};

use super::Scope;
use super::pause::Keys;
use crate::kv::command_handler::CommandHandler;
use crate::kv::reply::{commit, invalid, wrong_leader};
use crate::load::counters::Access;

/// How long a new holder waits for the queued requests on its keys. One of them may be waiting for it.
const QUEUED_WAIT_MAX: Duration = Duration::from_millis(25);
/// How long it waits for them and for the proposals in flight together.
const IN_FLIGHT_WAIT_MAX: Duration = Duration::from_millis(100);
/// How long a holder waits for the shards to track its prefixes.
const TRACKING_WAIT_MAX: Duration = Duration::from_millis(500);

impl CommandHandler {
    /// Serves `ShardKvService.Reserve`.
    pub(in crate::kv) async fn reserve(&self, mut request: ReserveRequest) -> Result<ReserveResponse, Reply> {
        let gid = GroupId(request.gid);
        let holder = request.contender.holder.ok_or_else(|| invalid(gid, "the reservation has no holder"))?;
        let reservations = self.context.transactions.reservations();
        if request.keys.is_empty() {
            reservations.release(holder);
            let backoff_ms = reservations.table.lock().quotas.get_mut().backoff_ms(request.contender.account);
            return Ok(ReserveResponse { backoff_ms, ..ReserveResponse::default() });
        }
        let group = self.group(gid)?;
        let omitted_shards = self.retain_served(&group, &mut request.keys)?;
        for key in &request.keys {
            let shard = shard_of_key(key, self.context.topology.shard_count());
            self.context.loads.counters.record_work(shard, Access::Read, key.len());
        }
        if request.advance_to_ms != 0 && !request.pauses_clock {
            Box::pin(self.release_expiring_keys(&group, holder, &request)).await;
            return Ok(ReserveResponse { omitted_shards, ..ReserveResponse::default() });
        }
        if request.advance_to_ms != 0
            && Box::pin(reservations.advance_holds(&group, holder, &request)).await == Keys::Kept
        {
            return Ok(ReserveResponse { omitted_shards, ..ReserveResponse::default() });
        }
        let scope = Scope::of(&request);
        if scope == Scope::Prefixes {
            Box::pin(self.track_prefixes(&group, &request)).await;
            request.keys.clone_from(&request.prefixes);
        }
        let new_keys = reservations.acquire(&self.context.env.memory, holder, &request).await?;
        let pauses_clock = scope == Scope::Keys
            && (request.pauses_clock || self.hooks.faults.fires(failpoint::NEEDLESS_HOLD));
        if pauses_clock {
            reservations.pause(&group, holder).await;
        }
        if !new_keys.is_empty() || pauses_clock {
            // The holder would read before these writes are applied, and then fail to commit.
            let now = Instant::now();
            let queued = self.context.transactions.locks().wait_for_tickets(&new_keys, scope);
            let _ = timeout_at(now + QUEUED_WAIT_MAX, queued).await;
            let _ = timeout_at(now + IN_FLIGHT_WAIT_MAX, group.wait_for_proposals()).await;
        }
        let held_at_ms = match pauses_clock {
            true => Box::pin(reservations.hold_expiry(&group, holder, &request)).await,
            false => 0,
        };
        if self.hooks.faults.fires(failpoint::LOST_RESERVATION) {
            reservations.release(holder);
        }
        let latest_ms = reservations.table.lock().latest_ms;
        Ok(ReserveResponse { refusal: None, omitted_shards, latest_ms, backoff_ms: 0, held_at_ms })
    }

    /// Makes the shards of `request` track its prefixes. If that fails, writes of other keys can cost the
    /// holder an attempt.
    async fn track_prefixes(&self, group: &Group<ShardKv>, request: &ReserveRequest) {
        let now_ms = group.command_timestamp().await;
        let shard_count = self.context.topology.shard_count();
        let shards: BTreeSet<_> = request.keys.iter().map(|key| shard_of_key(key, shard_count)).collect();
        let track =
            group.machine().tracking_command(shards, &request.prefixes, request.contender.account, now_ms);
        let Some(track) = track else { return };
        let deadline = Instant::now() + TRACKING_WAIT_MAX;
        let _ = timeout_at(deadline, commit(group, command::Kind::TrackPrefixes(track))).await;
    }

    /// Removes the keys that `group` does not serve, and returns their shards. It redirects like a get of the
    /// first key.
    fn retain_served(&self, group: &Group<ShardKv>, keys: &mut Vec<Bytes>) -> Result<Vec<u32>, Reply> {
        let shards = self.context.topology.shard_count();
        if !group.is_leader() || group.leader().is_none() || shards == 0 {
            return Err(wrong_leader(group.id().gid, group.leader()));
        }
        let machine = group.machine();
        let first_shard = keys.first().map(|key| shard_of_key(key, shards));
        if let Some(refusal) = first_shard.and_then(|shard| machine.refuse_unless_serving(shard)) {
            return Err(refusal);
        }
        let mut omitted = BTreeSet::new();
        keys.retain(|key| {
            let shard = shard_of_key(key, shards);
            let is_served = machine.serves(shard);
            omitted.extend((!is_served).then_some(shard.get()));
            is_served
        });
        Ok(omitted.into_iter().collect())
    }
}
