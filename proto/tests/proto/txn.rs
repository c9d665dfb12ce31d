//! Checks the handwritten messages of transactions against `kv.proto` and `txn.proto`.

use flotilla_proto::kv_v1::txn::{
    AttemptId, Condition, Evaluation, Finish, Inquire, IntentId, Prepare, ReadVote, Resolution, Verdict, Vote,
};
use flotilla_proto::kv_v1::{Compare, Get, Op, Reply, Txn, op};
use prost::Message;
use prost_reflect::DynamicMessage;

use super::{assert_enum_matches_proto, assert_matches_proto, bytes, pool};

fn compare(condition: Condition) -> Compare {
    Compare { key: bytes("k"), condition: Some(condition) }
}

pub fn sample() -> Txn {
    let get = |key| Op { kind: Some(op::Kind::Get(Get { key: bytes(key) })) };
    Txn { then_ops: vec![get("a")], compares: vec![compare(Condition::Version(1))], else_ops: vec![get("b")] }
}

#[test]
fn transactions_match_proto() {
    assert_matches_proto("flotilla.kv.v1.Txn", &sample());
    // Two conditions have the same type, so only their names show that the tags agree.
    let conditions = [
        ("value", Condition::Value(bytes("v"))),
        ("version", Condition::Version(1)),
        ("exists", Condition::Exists(true)),
        ("absent_since", Condition::AbsentSince(1)),
    ];
    let descriptor = pool().get_message_by_name("flotilla.kv.v1.Compare").expect("in the .proto");
    assert_eq!(descriptor.fields().len(), 1 + conditions.len());
    for (name, condition) in conditions {
        let compare = compare(condition);
        assert_matches_proto(descriptor.full_name(), &compare);
        let decoded = DynamicMessage::decode(descriptor.clone(), &compare.encode_to_vec()[..]).expect(name);
        assert!(decoded.has_field_by_name(name), "{name}");
    }
}

#[test]
fn two_phase_commit_messages_match_proto() {
    let (attempt, intent) = (AttemptId { primary: 1, epoch: 2, nonce: 3 }, IntentId { shard: 1, number: 2 });
    assert_matches_proto("flotilla.kv.v1.AttemptId", &attempt);
    assert_matches_proto("flotilla.kv.v1.IntentId", &intent);
    assert_matches_proto("flotilla.kv.v1.Prepare", &Prepare { shard: 1, attempt, part: sample(), now_ms: 2 });
    let evaluation = Evaluation { compares_hold: true, then_reply: Reply::ok(), else_reply: Reply::ok() };
    assert_matches_proto("flotilla.kv.v1.Evaluation", &evaluation);
    assert_matches_proto("flotilla.kv.v1.Vote", &Vote { intent, evaluation: evaluation.clone() });
    assert_matches_proto("flotilla.kv.v1.ReadVote", &ReadVote { evaluation, unchanged: sample().compares });
    let resolution = Resolution { number: 1, attempt, verdict: Verdict::Then.into() };
    assert_matches_proto("flotilla.kv.v1.Resolution", &resolution);
    let finish = Finish { resolutions: vec![resolution], forget: vec![attempt], shard: 1 };
    assert_matches_proto("flotilla.kv.v1.Finish", &finish);
    assert_matches_proto("flotilla.kv.v1.Inquire", &Inquire { attempt, intent });
    assert_enum_matches_proto::<Verdict>("flotilla.kv.v1.Verdict");
}
