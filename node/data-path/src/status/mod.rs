//! The status of the node and its replicas, for `GetStatus`, `ListLeaders`, `GetDigest` and `/metrics`.

mod readiness;
pub mod redact;
pub(crate) mod refusals;
mod shares;

use std::time::Duration;

use flotilla_proto::kv_v1::{
    GetDigestResponse, GetStatusResponse, GroupStatus, ListLeadersResponse, MemberStatus, MoveProgress,
    ReplicaStatus, ShardPhase,
};
use flotilla_raft_store::{Group, ReplicaId, Role};
use flotilla_resources::memory::Pressure;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine};
use tonic::Status;

use crate::NodeContext;
use crate::replica::{HostedReplica, ReplicaError};

impl NodeContext {
    /// Returns the status of the node and all its replicas, or only of the replica of `gid` if given.
    pub fn full_status(&self, gid: Option<u64>) -> GetStatusResponse {
        let setup = self.setup.borrow().clone();
        GetStatusResponse {
            memory_bytes: flotilla_env::pausable_process::Process::current().resident_bytes().unwrap_or(0),
            cpu_percent: self.cpu.percent(),
            busy_keys: self.loads.counters.busy_keys(),
            budgets: flotilla_node_base::limits::by_name(&self.options.settings),
            storage_bytes: self.store.recent_directory_bytes(),
            shares: self.share_usages(),
            oversized_requests: self.quota.oversized_requests(),
            write_refusals: self.write_refusals(),
            setup,
            memory_critical: self.store.memory().pressure() == Pressure::Critical,
            // Each replica's size may block. One hand-off of the worker thread serves them all, whereas one
            // for each would start dozens of threads.
            ..flotilla_raft_store::blocking(|| self.status(gid))
        }
    }

    /// Like [`Self::full_status`], without the memory and disk usage, which need system calls.
    pub fn status(&self, gid: Option<u64>) -> GetStatusResponse {
        let cached = self.topology.current();
        let tls = self.env.tls.as_ref();
        let mut errors = self.replicas.errors();
        let is_wanted = |other: GroupId| gid.is_none_or(|gid| other.get() == gid);
        let all = self.replicas.all_with_open_seq().into_iter().filter(|(id, ..)| is_wanted(id.gid));
        let mut statuses: Vec<ReplicaStatus> = all
            .map(|(id, hosted, open_seq)| {
                let error = errors.remove(&id.gid);
                ReplicaStatus { open_id: open_seq, ..self.replica_status(id, &hosted, error) }
            })
            .collect();
        let unopened = errors.into_iter().filter(|(gid, _)| is_wanted(*gid));
        statuses.extend(unopened.map(|(gid, error)| stopped_status(gid, error)));
        GetStatusResponse {
            cluster: self.identity.cluster.to_string(),
            node: self.identity.node.get(),
            address: self.identity.address.clone(),
            version: self.identity.version.to_owned(),
            disk: self.identity.disk.get(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            clock_ms: self.store.clock_ms(),
            replicas: statuses,
            disk_status: Some(self.disk.status()),
            ca_expires_ms: tls.and_then(flotilla_env::tls::Tls::ca_not_after_ms),
            certificate_expires_ms: tls.and_then(|tls| Some(tls.certificate()?.not_after_ms)),
            config: cached.config.num,
            broken_links_ms: self.links.broken_ms(),
            revision: cached.registry.revision,
            bootstrap: self.topology.bootstrap().id(),
            waiting_reason: self.topology.waiting_reason().unwrap_or_default(),
            ..GetStatusResponse::default()
        }
    }

    /// Returns the groups that this node leads and in which it has recently heard from a quorum. The Raft
    /// role alone is not enough, because a partitioned leader keeps it.
    pub fn list_leaders(&self) -> ListLeadersResponse {
        let mut led = self.replicas.all();
        led.retain(|(id, hosted)| hosted.leader().is_some_and(|(member, _)| member == id.member));
        ListLeadersResponse { gids: led.iter().map(|(id, _)| id.gid.get()).collect() }
    }

    /// Returns a digest of the local replica's rows and the applied index at which it was computed. `found`
    /// is false if this node hosts no replica of `gid`.
    ///
    /// # Errors
    /// Returns `Unavailable` if the replica cannot be read.
    pub fn digest(&self, gid: GroupId) -> Result<GetDigestResponse, Status> {
        let failed = |error: flotilla_raft_store::ReadError| Status::unavailable(error.to_string());
        if let Some(group) = self.replicas.shard_group(gid) {
            let (applied, result) = group.read_local_at(Query::Digest).map_err(failed)?;
            if let QueryResult::Digest(digest) = result {
                return Ok(GetDigestResponse { found: true, applied, digest, ..Default::default() });
            }
        }
        if gid == GroupId::CONTROLLER
            && let Some(group) = self.replicas.controller()
        {
            let query = flotilla_shardctrler::Query::Digest;
            let (applied, result) = group.read_local_at(query).map_err(failed)?;
            if let flotilla_shardctrler::QueryResult::Digest(digest) = result {
                return Ok(GetDigestResponse { found: true, applied, digest, ..Default::default() });
            }
        }
        Ok(GetDigestResponse::default())
    }

    fn replica_status(
        &self,
        id: ReplicaId,
        hosted: &HostedReplica,
        error: Option<ReplicaError>,
    ) -> ReplicaStatus {
        let mut status = match hosted {
            HostedReplica::Controller(group) if group.is_read_blocked() => raft_status(group),
            HostedReplica::Shards(group) if group.is_read_blocked() => raft_status(group),
            HostedReplica::Controller(group) => {
                ReplicaStatus { controller_time_ms: group.machine().time_ms(), ..raft_status(group) }
            }
            HostedReplica::Shards(group) => {
                let shards = group.read_local(Query::Status);
                let group_status: Option<GroupStatus> = match shards {
                    Ok(QueryResult::Status(status)) => Some(status),
                    _ => None,
                };
                let moves = move_progress(self, id, group.is_leader(), group_status.as_ref());
                ReplicaStatus { group: group_status, moves, ..raft_status(group) }
            }
        };
        let mismatch = self.replicas.mismatch(id);
        status.mismatch = mismatch.filter(|other| status.members.iter().any(|it| it.member == other.member));
        status.change_ms = self.topology.change_ms(id.gid.get());
        if let Some(error) = error {
            "stopped".clone_into(&mut status.role);
            status.diverged = error.diverged;
            status.last_error = error.reason;
        }
        status
    }
}

fn stopped_status(gid: GroupId, error: ReplicaError) -> ReplicaStatus {
    ReplicaStatus {
        gid: gid.get(),
        role: "stopped".to_owned(),
        diverged: error.diverged,
        last_error: error.reason,
        ..ReplicaStatus::default()
    }
}

/// Returns the progress of moves into the group, and the write throttling of moves out of it. Also drops the
/// statistics that no longer apply.
fn move_progress(
    context: &NodeContext,
    id: ReplicaId,
    is_leader: bool,
    group: Option<&GroupStatus>,
) -> Vec<MoveProgress> {
    let phase = |shard: ShardId| {
        let shards = group.into_iter().flat_map(|group| &group.shards);
        shards
            .filter(|status| status.shard == shard.get())
            .find_map(|status| Some((status.phase(), status.moving.as_ref()?.config)))
    };
    let phase_at = |shard, config: ConfigNum| {
        phase(shard).filter(|(_, at)| *at == config.get()).map_or(ShardPhase::Absent, |(phase, _)| phase)
    };
    if !is_leader {
        context.moves.progress.remove_group(id.gid);
    }
    let mut moves = context.moves.progress.moves_into(id.gid, phase_at);
    let is_outgoing = |shard| matches!(phase(shard), Some((ShardPhase::BePulling | ShardPhase::Sealed, _)));
    context.moves.write_throttle.retain_moving(id.gid, is_outgoing);
    moves.extend(context.moves.write_throttle.delays(id.gid).into_iter().map(
        |(shard, config, throttled)| MoveProgress {
            shard: shard.get(),
            config: config.get(),
            from: id.gid.get(),
            throttled_ms: u64::try_from(throttled.as_millis()).unwrap_or(u64::MAX),
            ..MoveProgress::default()
        },
    ));
    moves
}

fn raft_status<M: StateMachine>(group: &Group<M>) -> ReplicaStatus {
    let id = group.id();
    let raft = group.status();
    let quorum_missing_for = group.quorum_missing_for();
    let contacts = &group.contacts();
    let lags = &group.lag();
    let stall = group.stall();
    let to_ms = |time: Option<Duration>| time.map_or(0, |it| it.as_millis().try_into().unwrap_or(u64::MAX));
    let member = |voter: bool| {
        move |(member, peer): (&flotilla_types::MemberId, &flotilla_raft_store::Peer)| MemberStatus {
            member: member.get(),
            node: peer.node.get(),
            address: peer.address.clone(),
            voter,
            silent_ms: to_ms(contacts.iter().find(|it| it.member == *member).and_then(|it| it.silent_for)),
            lag: lags.get(member).copied().flatten(),
            reverted: group.is_reverted_voter(*member),
            delay_ms: to_ms(group.replication_delay(*member).filter(|_| lags.get(member) != Some(&Some(0)))),
        }
    };
    let voters = raft.members.voters.iter().map(member(true));
    let learners = raft.members.learners.iter().map(member(false));
    let has_quorum = quorum_missing_for.is_none();
    let leader = raft.raft_state.leader.as_ref().filter(|_| has_quorum);
    let (leader_member, leader_node) =
        leader.map_or((0, 0), |(member, peer)| (member.get(), peer.node.get()));
    let role = match raft.raft_state.role {
        Role::Leader if !has_quorum => "isolated",
        role => role_name(role),
    };
    ReplicaStatus {
        gid: id.gid.get(),
        incarnation: id.incarnation.get(),
        member: id.member.get(),
        role: role.to_owned(),
        has_quorum,
        quorum_missing_ms: to_ms(quorum_missing_for),
        hibernating: has_quorum && group.is_hibernating(),
        stall: stall.map_or("", |stall| stall.cause.name()).to_owned(),
        stalled_ms: to_ms(stall.map(|stall| stall.since.elapsed())),
        term: raft.raft_state.term,
        leader_member,
        leader_node,
        applied: raft.raft_state.applied.unwrap_or(0),
        committed: raft.raft_state.committed.unwrap_or(0),
        last_log: raft.last_log.unwrap_or(0),
        snapshot: raft.snapshot.unwrap_or(0),
        purged: raft.purged.unwrap_or(0),
        storage_bytes: raft.data_bytes,
        members: voters.chain(learners).collect(),
        ..ReplicaStatus::default()
    }
}

/// Returns the name of a role in `GetStatus` responses.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Starting => "starting",
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Candidate => "candidate",
        Role::Learner => "learner",
        Role::Stopped => "stopped",
    }
}
