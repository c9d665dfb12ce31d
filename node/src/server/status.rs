//! The status of the node and its replicas, for `GetStatus`, `GetLed`, `GetDigest` and `/metrics`.

use std::sync::Arc;

use flotilla_proto::kv_v1::{
    GetDigestResponse, GetLedResponse, GetStatusResponse, GroupStatus, MemberStatus, MoveProgress,
    ReplicaStatus, ShardPhase,
};
use flotilla_raft_store::{Group, ReplicaId, Role, Store};
use flotilla_shardkv::api::{Answer, Query};
use flotilla_types::{ConfigNum, GroupId, ShardId, StateMachine};
use tokio::time::Instant;
use tonic::Status;

use crate::controller::topology::Topology;
use crate::options::NodeIdentity;
use crate::replica::{Hosted, Replicas};
use crate::shard_move::{MoveTracker, WriteThrottle};

/// Assembles status responses. Cheap to clone.
#[derive(Clone)]
pub struct NodeStatus {
    pub identity: NodeIdentity,
    pub started: Instant,
    pub store: Arc<Store>,
    pub topology: Topology,
    pub replicas: Replicas,
    pub moves: MoveTracker,
    pub write_throttle: WriteThrottle,
}

impl NodeStatus {
    /// Everything about this node; with `gid`, only that group's replica.
    pub fn node(&self, gid: Option<u64>) -> GetStatusResponse {
        GetStatusResponse {
            memory_bytes: memory_bytes(),
            storage_bytes: self.store.directory_bytes(),
            ..self.report(gid)
        }
    }

    /// The same without what the operating system would have to be asked.
    pub fn report(&self, gid: Option<u64>) -> GetStatusResponse {
        let known = self.topology.now();
        let mut problems = self.replicas.problems();
        let all =
            self.replicas.openings().into_iter().filter(|(id, ..)| gid.is_none_or(|gid| id.gid.get() == gid));
        let mut statuses: Vec<ReplicaStatus> = all
            .map(|(id, hosted, opening)| {
                let problem = problems.remove(&id.gid).unwrap_or_default();
                ReplicaStatus { opening, ..self.replica(id, &hosted, problem) }
            })
            .collect();
        let unopened = problems.into_iter().filter(|(problem, _)| gid.is_none_or(|gid| problem.get() == gid));
        statuses.extend(unopened.map(|(gid, problem)| stopped(gid, problem)));
        GetStatusResponse {
            cluster: self.identity.cluster.to_string(),
            node: self.identity.node.get(),
            address: self.identity.address.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            disk: self.identity.disk.get(),
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            replicas: statuses,
            config: known.config.num,
            revision: known.directory.revision,
            ..GetStatusResponse::default()
        }
    }

    /// The groups that this node leads, as far as it has lately heard from most members: a leader that is cut off goes on believing.
    pub fn led(&self) -> GetLedResponse {
        let leads =
            |id: ReplicaId, hosted: &Hosted| hosted.leader().is_some_and(|(member, _)| member == id.member);
        let led = self.replicas.openings().into_iter().filter(|(id, hosted, _)| leads(*id, hosted));
        GetLedResponse { gids: led.map(|(id, ..)| id.gid.get()).collect() }
    }

    /// A digest of the local replica's rows, with the applied index it belongs to.
    pub fn digest(&self, gid: GroupId) -> Result<GetDigestResponse, Status> {
        let failed = |error: flotilla_raft_store::ReadError| Status::unavailable(error.to_string());
        if let Some(group) = self.replicas.shards(gid) {
            let (applied, answer) = group.read_local_at(Query::Digest).map_err(failed)?;
            if let Answer::Digest(digest) = answer {
                return Ok(GetDigestResponse { found: true, applied, digest });
            }
        }
        if gid == GroupId::CONTROLLER
            && let Some(group) = self.replicas.controller()
        {
            let query = flotilla_shardctrler::Query::Digest;
            let (applied, answer) = group.read_local_at(query).map_err(failed)?;
            if let flotilla_shardctrler::Answer::Digest(digest) = answer {
                return Ok(GetDigestResponse { found: true, applied, digest });
            }
        }
        Ok(GetDigestResponse::default())
    }

    fn replica(&self, id: ReplicaId, hosted: &Hosted, problem: String) -> ReplicaStatus {
        let mut status = match hosted {
            Hosted::Controller(group) => raft(group, id),
            Hosted::Shards(group) => {
                let shards = group.read_local(Query::Status);
                let group_status: Option<GroupStatus> = match shards {
                    Ok(Answer::Status(status)) => Some(status),
                    _ => None,
                };
                let moves = moves(self, id, group.is_leader(), group_status.as_ref());
                ReplicaStatus { group: group_status, moves, ..raft(group, id) }
            }
        };
        if !problem.is_empty() {
            "stopped".clone_into(&mut status.role);
            status.problem = problem;
        }
        status
    }
}

fn stopped(gid: GroupId, problem: String) -> ReplicaStatus {
    ReplicaStatus { gid: gid.get(), role: "stopped".to_owned(), problem, ..ReplicaStatus::default() }
}

/// What this node did of moves into the group, and how it slowed writers for moves away from it.
fn moves(status: &NodeStatus, id: ReplicaId, leads: bool, group: Option<&GroupStatus>) -> Vec<MoveProgress> {
    let phase = |shard: ShardId| {
        let shards = group.into_iter().flat_map(|group| &group.shards);
        shards
            .filter(|status| status.shard == shard.get())
            .find_map(|status| Some((status.phase(), status.moving.as_ref()?.config)))
    };
    let phase_at = |shard, config: ConfigNum| {
        phase(shard).filter(|(_, at)| *at == config.get()).map_or(ShardPhase::Absent, |(phase, _)| phase)
    };
    if !leads {
        status.moves.forget(id.gid);
    }
    let mut moves = status.moves.of(id.gid, phase_at);
    let leaves = |shard| matches!(phase(shard), Some((ShardPhase::BePulling | ShardPhase::Sealed, _)));
    status.write_throttle.forget(id.gid, leaves);
    moves.extend(status.write_throttle.of(id.gid).into_iter().map(|(shard, config, slowed)| MoveProgress {
        shard: shard.get(),
        config: config.get(),
        from: id.gid.get(),
        slowed_ms: u64::try_from(slowed.as_millis()).unwrap_or(u64::MAX),
        ..MoveProgress::default()
    }));
    moves
}

fn raft<M: StateMachine>(group: &Group<M>, id: ReplicaId) -> ReplicaStatus {
    let raft = group.status();
    let member = |voter: bool| {
        move |(member, peer): (&flotilla_types::MemberId, &flotilla_raft_store::Peer)| MemberStatus {
            member: member.get(),
            node: peer.node.get(),
            address: peer.address.clone(),
            voter,
        }
    };
    let voters = raft.members.voters.iter().map(member(true));
    let learners = raft.members.learners.iter().map(member(false));
    let (leader_member, leader_node) =
        raft.progress.leader.as_ref().map_or((0, 0), |(member, peer)| (member.get(), peer.node.get()));
    ReplicaStatus {
        gid: id.gid.get(),
        incarnation: id.incarnation.get(),
        member: id.member.get(),
        role: role_name(raft.progress.role).to_owned(),
        term: raft.progress.term,
        leader_member,
        leader_node,
        applied: raft.progress.applied.unwrap_or(0),
        committed: raft.progress.committed.unwrap_or(0),
        last_log: raft.last_log.unwrap_or(0),
        snapshot: raft.snapshot.unwrap_or(0),
        purged: raft.purged.unwrap_or(0),
        storage_bytes: raft.data_bytes,
        members: voters.chain(learners).collect(),
        ..ReplicaStatus::default()
    }
}

/// A role, as `GetStatus` names it.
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

/// Returns the resident memory of this process in bytes, or 0 if the operating system does not report it.
fn memory_bytes() -> u64 {
    let Ok(status) = std::fs::read_to_string("/proc/self/status") else { return 0 };
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.trim().trim_end_matches(" kB").trim().parse::<u64>().ok());
    kib.unwrap_or(0) * 1024
}
