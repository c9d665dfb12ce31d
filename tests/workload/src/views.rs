//! What nodes say of themselves, in the words of the record.

use flotilla_checker::history::{FreezeView, JobView, ReplicaView, ShardView};
use flotilla_proto::kv_v1::{FreezeProof, ReplicaStatus, ShardPhase, ShardStatus};
use flotilla_proto::migration_v1::Record;

/// A replica. `known` is the newest configuration that its node has heard of. The status does not tell migrations ([`job`]), nor whether a
/// freeze was thawed for good: only the machine itself knows.
pub fn replica(status: &ReplicaStatus, known: u64) -> ReplicaView {
    let group = status.group.clone().unwrap_or_default();
    ReplicaView {
        gid: status.gid,
        incarnation: status.incarnation,
        member: status.member,
        role: status.role.clone(),
        term: status.term,
        applied: status.applied,
        committed: status.committed,
        opening: status.opening,
        snapshot: status.snapshot,
        voters: status.members.iter().filter(|member| member.voter).map(|member| member.member).collect(),
        digest: None,
        config: if status.gid == 0 { known } else { group.config },
        debts: group.debts,
        shards: group.shards.iter().map(shard).collect(),
        freezes: group.freezes.iter().map(|proof| freeze(proof, false)).collect(),
        jobs: Vec::new(),
        problem: status.problem.clone(),
    }
}

/// A freeze; `over`: it was thawed for good.
pub fn freeze(proof: &FreezeProof, over: bool) -> FreezeView {
    FreezeView { freeze: proof.freeze, migration: proof.migration, writes: proof.writes, over }
}

/// A cloud migration.
pub fn job(record: &Record) -> JobView {
    JobView {
        id: record.id,
        state: record.state().name().to_owned(),
        revision: record.revision,
        freeze: record.freeze.map_or(0, |freeze| freeze.id),
        frozen: record.holds_freeze(),
        owed: record.compensations.len() as u64,
        epoch: record.epoch(),
        code: record.error.as_ref().map(|error| error.code.clone()).unwrap_or_default(),
    }
}

fn shard(status: &ShardStatus) -> ShardView {
    ShardView {
        shard: status.shard,
        phase: phase(status.phase()).to_owned(),
        config: status.config,
        version: status.version,
        keys: status.keys,
        bytes: status.bytes,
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
