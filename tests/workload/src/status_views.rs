//! Converts node status reports into the view types of a history.

use flotilla_checker::history::{FreezeView, JobView, ReplicaView, ShardView};
use flotilla_proto::kv_v1::{FreezeProof, ReplicaStatus, ShardPhase, ShardStatus};
use flotilla_proto::migration_v1::Job;

/// Converts a replica's status. `known_config` is the newest config that its node knows, and is reported for
/// controller replicas.
///
/// The status contains neither migration jobs (see [`job_view`]) nor thawed freezes. A caller with access to
/// the state machine can add them.
pub fn replica_view(status: &ReplicaStatus, known_config: u64) -> ReplicaView {
    let group = status.group.clone().unwrap_or_default();
    ReplicaView {
        gid: status.gid,
        incarnation: status.incarnation,
        member: status.member,
        // The invariants are about Raft's roles, in which a leader without a quorum is still a leader.
        role: if status.role == "isolated" { "leader".to_owned() } else { status.role.clone() },
        has_quorum: status.has_quorum,
        term: status.term,
        applied: status.applied,
        committed: status.committed,
        open_id: status.open_id,
        snapshot: status.snapshot,
        voters: status.members.iter().filter(|member| member.voter).map(|member| member.member).collect(),
        digest: None,
        is_state_unknown: status.gid != 0 && status.group.is_none(),
        config: if status.gid == 0 { known_config } else { group.config },
        pending_source_gcs: group.pending_source_gcs,
        shards: group.shards.iter().map(shard_view).collect(),
        freezes: group.freezes.iter().map(|proof| freeze_view(proof, false)).collect(),
        jobs: Vec::new(),
        problem: status.last_error.clone(),
    }
}

/// Converts a freeze. `thawed` is whether the group has permanently thawed it.
pub fn freeze_view(proof: &FreezeProof, thawed: bool) -> FreezeView {
    FreezeView { freeze: proof.freeze, migration: proof.migration, writes: proof.writes, thawed }
}

/// Converts a cloud migration job.
pub fn job_view(job: &Job) -> JobView {
    JobView {
        id: job.id,
        state: job.state().name().to_owned(),
        revision: job.revision,
        freeze: job.freeze.map_or(0, |freeze| freeze.id),
        frozen: job.holds_freeze(),
        pending_cleanups: job.compensations.len() as u64,
        epoch: job.epoch(),
        code: job.error.as_ref().map(|error| error.code.clone()).unwrap_or_default(),
    }
}

fn shard_view(status: &ShardStatus) -> ShardView {
    ShardView {
        shard: status.shard,
        phase: phase(status.phase()).to_owned(),
        config: status.config,
        version: status.version,
        keys: status.keys,
        bytes: status.bytes,
        intents: status.intents,
        decisions: status.decisions,
    }
}

fn phase(phase: ShardPhase) -> &'static str {
    match phase {
        ShardPhase::Absent => "absent",
        ShardPhase::Serving => "serving",
        ShardPhase::Pulling => "pulling",
        ShardPhase::BePulling => "be_pulling",
        ShardPhase::Sealed => "sealed",
        ShardPhase::Gcing => "gcing",
    }
}
