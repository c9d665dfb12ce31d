//! Open transactions during moves, freezes, restores and recoveries from a lost quorum.

use flotilla_shardkv::Action;
use flotilla_shardkv::api::command::{Kind, Write};
use flotilla_shardkv::api::freeze::Freeze;
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::recovery::{FinishRefill, Pause, RecoveryStep, Reset, StepKind};
use flotilla_shardkv::api::restore::{AbandonRestore, OpenRestore, PublishRestore, RestoreRows};
use flotilla_shardkv::api::txn::{Condition, Verdict};
use flotilla_shardkv::api::{Code, Query, QueryResult, ShardPhase, TransferReply};
use flotilla_shardkv_testkit::cluster::txn::{Attempt, compare, finish_command, txn};
use flotilla_shardkv_testkit::cluster::{Replica, append, get, put};
use flotilla_types::{GroupId, ShardConfig, ShardId, StateMachine};

use super::{A, A2, A3, Fixture, P, P2, append_to_all, ops};

const VERSION_FLOOR: u64 = 1 << 40;

impl Fixture {
    /// Installs the next chunk of a shard that group `gid` is pulling. Returns whether it is pulling the
    /// shard.
    fn pull(&mut self, gid: u64, shard: u32) -> bool {
        let action = self.cluster.pull_action(GroupId(gid), ShardId(shard));
        action.is_some_and(|action| self.cluster.step(GroupId(gid), &action))
    }

    /// Copies shard 0 from group 1 to group 2, up to the seal.
    fn seal(&mut self) {
        self.assign([2, 2, 3]);
        while self.group(1).leader.kv.phase(ShardId(0)) != ShardPhase::Sealed {
            let action = self.cluster.pull_action(GroupId(2), ShardId(0)).expect("the shard is moving");
            if matches!(action, Action::Pull { seal: true, .. }) {
                self.cluster.execute(&action);
            } else {
                self.pull(2, 0);
            }
        }
    }

    pub(super) fn freeze(&mut self, gid: u64) {
        let freeze = Freeze { freeze: 1, config: 1, lease_ms: 1, ..Freeze::default() };
        assert_eq!(self.group(gid).commit(Kind::Freeze(freeze)).code(), Code::Ok);
    }

    fn has_proof(&mut self, gid: u64) -> bool {
        self.group(gid).leader.query(Query::Freeze(1)) != QueryResult::Freeze(None)
    }

    /// Lets group `gid` forget all that it has applied since `survivor` was copied from it.
    fn force(&mut self, gid: u64, survivor: Replica) {
        let group = self.group(gid);
        group.follower = survivor.clone_from_rows();
        group.leader = survivor;
    }

    /// Recovers from the lost quorum of the group that first served `shard`, and gives the shard back to it.
    fn recover(&mut self, shard: u32, refill: Vec<u32>) {
        let recovery = self.cluster.configs.len() as u64;
        let config = Some(ShardConfig { num: recovery, shards: vec![1, 2, 3], cluster_version: 1 });
        let reset = Reset { config, damaged: vec![shard], refill, version_floor: VERSION_FLOOR };
        for gid in [1, 2, 3] {
            let lost_quorum = gid == u64::from(shard) + 1;
            let had_txns = self.group(gid).leader.kv.has_open_txns();
            for kind in [StepKind::Pause(Pause { lost_quorum }), StepKind::Reset(reset.clone())] {
                let is_paused = matches!(kind, StepKind::Pause(_));
                let step = RecoveryStep { recovery, now_ms: self.cluster.now_ms, kind: Some(kind) };
                assert_eq!(self.group(gid).commit(Kind::Recovery(step)).code(), Code::Ok);
                let resolves = self.group(gid).leader.kv.actions().contains(&Action::ResolveTxns);
                assert!(!is_paused || resolves == (had_txns && !lost_quorum), "group {gid}");
            }
            let finish = Some(StepKind::FinishRefill(FinishRefill {}));
            self.group(gid).commit(Kind::Recovery(RecoveryStep { recovery, now_ms: 0, kind: finish }));
        }
        self.cluster.now_ms += 1;
    }
}

#[test]
fn intents_decisions_numbers_and_epochs_move_with_their_shards() {
    let mut fixture = Fixture::new();
    let fenced = fixture.prepared(ops(vec![put(A2, b"fenced", 0), get(P)]));
    fixture.cluster.resolve_txns();
    fixture.committed(append_to_all("x"));
    let voted = fixture.prepared(ops(vec![put(A3, b"voted", 0), get(P2)]));
    for owners in [[2, 3, 1], [1, 2, 3]] {
        fixture.move_to(owners);
        fixture.cluster.groups.iter_mut().for_each(|group| _ = group.leader.collect_garbage());
        assert_eq!(fixture.write(put(A, b"", 0)).code(), Code::KeyLocked);
        assert_eq!(fixture.cluster.commit_attempt(&fenced).0.code(), Code::OutDated);
    }
    assert_eq!(fixture.cluster.commit_attempt(&voted).1, Verdict::Then);
    assert_eq!(fixture.prepared(ops(vec![get(A2), get(P)])).votes[0].intent.number, 4);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.values(), ["x"; 3]);
    assert_eq!([fixture.value(A2), fixture.value(A3)], ["-", "voted"]);
}

#[test]
fn finish_at_any_step_of_a_move_is_applied_once() {
    for steps in 0..8 {
        let mut fixture = Fixture::new();
        fixture.cluster.chunk_bytes = 1;
        fixture.write(put(A, b"a", 0));
        fixture.write(put(A2, b"", 0));
        let attempt = fixture.committed(ops(vec![append(A, b"x"), get(P)]));
        fixture.assign([2, 2, 3]);
        (0..steps).for_each(|_| _ = fixture.pull(2, 0));
        for gid in [1, 2] {
            fixture.group(gid).commit(finish_command(attempt.intent(0), Verdict::Then));
        }
        fixture.cluster.settle();
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.value(A), "ax", "after {steps} steps");
    }
}

#[test]
fn neither_side_of_a_handoff_answers_for_the_shard() {
    let mut fixture = Fixture::new();
    let attempt = fixture.committed(ops(vec![append(A, b"x"), get(P)]));
    fixture.seal();
    let mut inquire = attempt.intent(0);
    inquire.attempt.primary = 0;
    let prepare = fixture.cluster.prepare_command(&attempt, 0);
    for kind in [finish_command(attempt.intent(0), Verdict::Then), Kind::Inquire(inquire), prepare] {
        for gid in [1, 2] {
            let response = fixture.group(gid).respond(kind.clone());
            let code = response.reply.map(|reply| reply.code());
            assert!(
                matches!(code, Some(Code::WrongGroup | Code::NotReady)) && response.txn.is_none(),
                "{code:?}"
            );
        }
    }
    assert_eq!(fixture.cluster.open_intents(), []);
    fixture.cluster.settle();
    assert_eq!(fixture.cluster.open_intents(), [attempt.intent(0)]);
}

#[test]
fn source_keeps_its_intents_when_a_move_is_rolled_back() {
    let mut fixture = Fixture::new();
    fixture.assign([2, 2, 3]);
    fixture.committed(append_to_all("x"));
    assert!(fixture.pull(2, 0));
    fixture.move_to([1, 2, 3]);
    assert_eq!(fixture.group(1).leader.kv.open_intents().count(), 1);
    fixture.cluster.resolve_txns();
    assert_eq!(fixture.values(), ["x"; 3]);
}

#[test]
fn frozen_groups_have_proofs_only_once_every_transaction_is_whole() {
    let mut fixture = Fixture::new();
    let committed = fixture.committed(append_to_all("x"));
    let undecided = fixture.prepared(ops(vec![put(A2, b"", 0), get(P2)]));
    let reading = fixture.prepared(ops(vec![get(A3), get(P2)]));
    fixture.freeze(1);
    assert_eq!(fixture.try_prepare(ops(vec![get(A3), put(P, b"", 0)])), Code::ReadOnly);
    fixture.freeze(2);
    fixture.freeze(3);
    assert_eq!([1, 2, 3].map(|gid| fixture.has_proof(gid)), [false, false, true]);
    assert_eq!(fixture.group(1).leader.kv.active_freezes().len(), 1, "the status must show the freeze");
    assert!(fixture.cluster.groups.iter().all(|it| it.leader.kv.actions().contains(&Action::ResolveTxns)));
    assert_eq!(fixture.write(OpKind::Txn(ops(vec![get(A)]))).code(), Code::KeyLocked);
    for (attempt, code) in [(&undecided, Code::ReadOnly), (&reading, Code::ReadOnly), (&committed, Code::Ok)]
    {
        let write = Write { commit: None, ..fixture.cluster.commit_command(attempt) };
        let begun = fixture.group(3).leader.query(Query::BeginTxn(write));
        assert!(matches!(&begun, QueryResult::Reply(reply) if reply.code() == code), "{begun:?}");
        assert_eq!(fixture.cluster.commit_attempt(attempt).0.code(), code);
    }

    fixture.cluster.resolve_txns();
    assert_eq!([1, 2, 3].map(|gid| fixture.has_proof(gid)), [true; 3]);
    assert_eq!((fixture.values(), fixture.value(A2)), (["x"; 3].map(String::from), "-".to_owned()));
}

#[test]
fn restore_needs_a_group_without_intents_and_knows_no_history() {
    let mut fixture = Fixture::new();
    let open = |restore| Kind::OpenRestore(OpenRestore { restore, config: 1 });
    let rows =
        |restore| Kind::RestoreRows(RestoreRows { restore, counter: 7, last: true, ..Default::default() });
    let holds = |fixture: &mut Fixture, version| {
        let absent = txn(vec![compare(A, Condition::AbsentSince(version))], Vec::new(), Vec::new());
        fixture.write(OpKind::Txn(absent)).code() == Code::Ok
    };
    fixture.prepared(ops(vec![get(A), append(P, b"x")]));
    assert_eq!(fixture.group(1).commit(open(1)).code(), Code::Invalid);
    fixture.cluster.resolve_txns();

    for kind in [open(1), rows(1), Kind::AbandonRestore(AbandonRestore { restore: 1, fresh_config: 2 })] {
        assert_eq!(fixture.group(1).commit(kind).code(), Code::Ok);
    }
    assert!(holds(&mut fixture, 0));
    for kind in
        [open(2), rows(2), Kind::PublishRestore(PublishRestore { restore: 2, ..PublishRestore::default() })]
    {
        assert_eq!(fixture.group(1).commit(kind).code(), Code::Ok);
    }
    let raised = flotilla_types::clock::raised_counter(7, 0);
    assert_eq!([raised - 1, raised].map(|version| holds(&mut fixture, version)), [false, true]);
    assert_eq!(fixture.key_set().version, raised);
}

#[test]
fn recovery_that_loses_nothing_keeps_transactions_atomic() {
    for (shard, is_sealed) in [(0, false), (2, false), (0, true)] {
        let mut fixture = Fixture::new();
        fixture.committed(append_to_all("x"));
        fixture.prepared(ops(vec![put(A2, b"", 0), put(P2, b"", 0)]));
        if is_sealed {
            fixture.seal();
        }
        fixture.recover(shard, Vec::new());
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.values(), ["x"; 3]);
        assert_eq!([fixture.value(A2), fixture.value(P2)], ["-"; 2]);
    }
}

#[test]
fn primary_that_forgot_an_abort_does_not_commit_the_attempt() {
    let mut fixture = Fixture::new();
    let attempt = fixture.prepared(append_to_all("x"));
    let survivor = fixture.group(3).leader.clone_from_rows();
    fixture.cluster.resolve_txns();
    fixture.force(3, survivor);
    fixture.recover(2, Vec::new());
    // The recovery also expires the write id, which must not be what refuses the commit.
    let attempt = Attempt { write_id: fixture.cluster.fresh_id(), ..attempt };
    assert_eq!(fixture.cluster.commit_attempt(&attempt).0.code(), Code::OutDated);
    assert_eq!(fixture.run(append_to_all("y")).code(), Code::Ok);
}

#[test]
fn participant_that_forgot_commands_reuses_no_number_and_releases_its_locks() {
    for refill in [vec![], vec![0]] {
        let mut fixture = Fixture::new();
        fixture.prepared(ops(vec![put(A2, b"", 0), get(P)]));
        let survivor = fixture.group(1).leader.clone_from_rows();
        fixture.committed(append_to_all("x"));
        fixture.force(1, survivor);
        fixture.recover(0, refill);
        assert!(fixture.key_set().version >= VERSION_FLOOR);
        let absent = txn(vec![compare(A3, Condition::AbsentSince(0))], vec![get(P)], Vec::new());
        let vote = fixture.prepared(absent).votes.remove(0);
        assert_eq!((vote.intent.number, vote.evaluation.compares_hold), (VERSION_FLOOR + 1, false));
        fixture.cluster.resolve_txns();
        assert_eq!(fixture.values(), ["-", "x", "x"], "the part in the damaged shard is lost");
        assert_eq!(fixture.write(put(A2, b"", 0)).code(), Code::Ok);
    }
}

#[test]
fn large_intents_move_in_a_chunk_without_rows() {
    let mut fixture = Fixture::new();
    let value = "v".repeat(flotilla_types::limits::CHUNK_BYTES);
    fixture.committed(ops(vec![put(A, value.as_bytes(), 0), get(P)]));
    fixture.cluster.chunk_bytes = 1000;
    fixture.assign([2, 2, 3]);
    fixture.pull(2, 0);
    assert_eq!(fixture.write(put(A2, b"late", 0)).code(), Code::Ok);
    while let Some(action) = fixture.cluster.pull_action(GroupId(2), ShardId(0)) {
        let reply = fixture.cluster.serve_transfer(GroupId(1), &action);
        assert!(
            matches!(reply, TransferReply::Chunk(chunk) if chunk.last.is_none() || chunk.rows.is_empty())
        );
        fixture.pull(2, 0);
    }
    fixture.cluster.resolve_txns();
    assert!(fixture.value(A) == value && fixture.value(A2) == "late");
}
