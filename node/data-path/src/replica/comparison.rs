//! Compares the data of replicas in the background, with the digest that `flotilla check` uses.
//!
//! Each voter compares itself with the voter that has the next member id, and the last with the first. That
//! covers all voters under any leader, and one that differs from all others appears in two reports.
//!
//! A pass hashes the data in slices, each at an applied index of its own, so that no read snapshot is held
//! for long. Only digests of the same slice at the same index are compared. Anything else, such as a timeout,
//! interrupts the pass, and the next round continues it. A replica that has applied nothing since a pass
//! found it equal is skipped.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::{DigestMismatch, DigestSlice, GetDigestRequest, GetDigestResponse};
use flotilla_raft_store::{RaftState, ReplicaId, Slice, StoreError};
use flotilla_resources::RateLimiter;
use flotilla_shardctrler as ctrler;
use flotilla_shardkv::api as kv;
use flotilla_types::{GroupId, MemberId, NodeId};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tracing::error;

use super::{HostedReplica, Replicas};
use crate::NodeContext;

/// The wait for the first round over the node's replicas, and the shortest pause between two rounds.
const PAUSE_MIN: Duration = Duration::from_secs(60);
/// The pause after a round grows by a second for this many bytes that it has read, up to the scrub interval.
const BYTES_PER_PAUSE_SECOND: u64 = 64 << 10;
/// The timeout for one digest, which includes the wait for its index.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How often in a row the two replicas may miss the chosen index before the pass is interrupted.
const ATTEMPTS_MAX: usize = 12;

/// The comparison of one node's replicas.
pub struct Comparison {
    context: Arc<NodeContext>,
    /// The longest pause between two rounds. Zero disables the comparison.
    interval: Duration,
    limiter: RateLimiter,
}

/// The progress of comparing one replica with another member.
struct Pass {
    member: MemberId,
    node: NodeId,
    /// The replica's applied index when the pass began.
    began_at: Option<u64>,
    /// The start of the next slice, or `None` once all slices were equal.
    next: Option<Bytes>,
    /// How far ahead of the applied index a slice is requested, so that the request arrives in time.
    lead: u64,
    /// The bytes that the current round has read.
    bytes: u64,
}

impl Comparison {
    pub fn new(context: Arc<NodeContext>) -> Self {
        let interval = Duration::from_millis(context.options.settings.scrub_interval_ms);
        let limiter = RateLimiter::new(context.options.settings.scrub_bytes_per_second);
        Self { context, interval, limiter }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let mut passes: BTreeMap<ReplicaId, Pass> = BTreeMap::new();
        let mut bytes = 0;
        while !self.interval.is_zero() {
            sleep(self.interval.min(PAUSE_MIN + Duration::from_secs(bytes / BYTES_PER_PAUSE_SECOND))).await;
            bytes = 0;
            let mut earlier = std::mem::take(&mut passes);
            for (id, hosted) in self.context.replicas.all() {
                let Some((member, node)) = next_voter(&hosted, id.member) else { continue };
                let applied = hosted.watch().borrow().applied;
                let mut pass = match earlier.remove(&id) {
                    Some(pass)
                        if pass.member == member && (pass.next.is_some() || pass.began_at == applied) =>
                    {
                        pass
                    }
                    _ => {
                        Pass { member, node, began_at: applied, next: Some(Bytes::new()), lead: 0, bytes: 0 }
                    }
                };
                self.continue_pass(id, &hosted, &mut pass).await;
                bytes += std::mem::take(&mut pass.bytes);
                passes.insert(id, pass);
            }
            self.context.replicas.mismatches.write().retain(|id, _| passes.contains_key(id));
        }
    }

    /// Compares slices until one differs or cannot be compared. The next round begins with that slice.
    async fn continue_pass(&self, id: ReplicaId, hosted: &HostedReplica, pass: &mut Pass) {
        while let Some(start) = pass.next.clone() {
            let Some((own, other)) = self.fetch_digests(id, hosted, pass, start).await else { return };
            if own != other {
                self.report(
                    id,
                    DigestMismatch { member: pass.member.get(), node: pass.node.get(), index: own.applied },
                );
                return;
            }
            pass.next = Some(own.next).filter(|next| !next.is_empty());
        }
        self.context.replicas.mismatches.write().remove(&id);
    }

    fn report(&self, id: ReplicaId, mismatch: DigestMismatch) {
        if self.context.replicas.mismatches.write().insert(id, mismatch).is_none() {
            let DigestMismatch { node, index, .. } = mismatch;
            let gid = id.gid.get();
            let group = flotilla_proto::format::group(gid);
            error!(
                event = "digest_mismatch",
                gid, "this node's replica of {group} differs from that on node {node} at index {index}"
            );
        }
    }

    /// Returns this replica's and the other member's digest of the slice at `start`, at one applied index.
    async fn fetch_digests(
        &self,
        id: ReplicaId,
        hosted: &HostedReplica,
        pass: &mut Pass,
        start: Bytes,
    ) -> Option<(GetDigestResponse, GetDigestResponse)> {
        let address = self.context.topology.current().peer_address(pass.node)?.to_owned();
        for _ in 0..ATTEMPTS_MAX {
            let RaftState { term, applied, .. } = *hosted.watch().borrow();
            let index = applied?.saturating_add(pass.lead);
            let slice = DigestSlice { member: id.member.get(), term, index, start: start.clone() };
            let other_slice = DigestSlice { member: pass.member.get(), ..slice.clone() };
            let request = GetDigestRequest { gid: id.gid.get(), slice: Some(other_slice) };
            let peer = self.context.peers.connect(&address).ok()?;
            let both =
                futures::future::join(peer.call(request), self.context.replicas.digest_slice(id.gid, slice));
            let (other, own) = timeout(DIGEST_TIMEOUT, both).await.ok()?;
            let own = own.ok().filter(|own| own.found)?;
            pass.bytes += own.bytes;
            // The node reads as much again for the members that compare themselves with its replicas.
            self.limiter.acquire(2 * own.bytes).await;
            let other = other.ok().filter(|other| other.found)?;
            if [own.applied, other.applied] == [index; 2] {
                return Some((own, other));
            }
            pass.lead = match own.applied.max(other.applied).saturating_sub(index) {
                0 => pass.lead / 4,
                missed_by => pass.lead.saturating_mul(2).saturating_add(missed_by),
            };
        }
        None
    }
}

/// Returns the voter with which `own` compares itself, if it is a running voter and not the only one.
fn next_voter(hosted: &HostedReplica, own: MemberId) -> Option<(MemberId, NodeId)> {
    let mut voters = match hosted {
        _ if hosted.has_stopped() => return None,
        HostedReplica::Controller(group) => group.members().voters,
        HostedReplica::Shards(group) => group.members().voters,
    };
    voters.remove(&own)?;
    let (member, peer) = voters.range(own..).next().or_else(|| voters.first_key_value())?;
    Some((*member, peer.node))
}

impl Replicas {
    /// Returns the difference that the comparison has found between the replica `id` and another member.
    pub fn mismatch(&self, id: ReplicaId) -> Option<DigestMismatch> {
        self.mismatches.read().get(&id).copied()
    }

    /// Returns the digest of a slice of the local replica of `gid`, or `Unavailable` if it cannot be read.
    pub(crate) async fn digest_slice(
        &self,
        gid: GroupId,
        slice: DigestSlice,
    ) -> Result<GetDigestResponse, Status> {
        let DigestSlice { member, term, index, start } = slice;
        let found = self.running.read().get(&gid).map(|running| (running.replica, running.hosted.clone()));
        let found =
            found.filter(|(id, hosted)| id.member.get() == member && hosted.watch().borrow().term == term);
        let failed = |error: StoreError| Status::unavailable(error.to_string());
        Ok(match found {
            Some((_, HostedReplica::Controller(group))) => {
                let slice = group.read_slice(index, start, ctrler::Query::Digest).await.map_err(failed)?;
                let digest =
                    if let Some(ctrler::QueryResult::Digest(digest)) = slice.result { digest } else { 0 };
                to_response(slice, digest)
            }
            Some((_, HostedReplica::Shards(group))) => {
                let slice = group.read_slice(index, start, kv::Query::Digest).await.map_err(failed)?;
                let digest =
                    if let Some(kv::QueryResult::Digest(digest)) = slice.result { digest } else { 0 };
                to_response(slice, digest)
            }
            None => GetDigestResponse::default(),
        })
    }
}

fn to_response<T>(slice: Slice<T>, digest: u64) -> GetDigestResponse {
    let Slice { applied, bytes, next, .. } = slice;
    GetDigestResponse { found: true, applied, digest, bytes, next: next.unwrap_or_default() }
}
