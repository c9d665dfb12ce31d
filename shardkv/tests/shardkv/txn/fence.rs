//! The fence of a cutover to another cluster.

use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv::api::feed::{ChangesQuery, FeedPosition};
use flotilla_shardkv::api::freeze::{SetFence, Thaw};
use flotilla_shardkv::api::op::Kind as OpKind;
use flotilla_shardkv::api::{Code, LockMode, Query, QueryResult, ScanQuery};
use flotilla_shardkv_testkit::cluster::{get, put, to_bytes};
use flotilla_types::ShardId;

use super::{A, A2, A3, Fixture, P, P2, append_to_all, ops};

const FENCE: SetFence = SetFence { cutover: 5, lift: false, config: 1, now_ms: 0 };
const LIFT: SetFence = SetFence { lift: true, ..FENCE };

impl Fixture {
    #[track_caller]
    fn set_fences(&mut self, fence: SetFence, expected: Code) {
        for gid in [1, 2, 3] {
            assert_eq!(self.group(gid).commit(Kind::SetFence(fence)).code(), expected);
        }
    }
}

#[test]
fn fenced_group_refuses_every_read_and_write_also_after_a_thaw() {
    let mut fixture = Fixture::new();
    fixture.freeze(1);
    fixture.set_fences(FENCE, Code::Ok);
    for freeze in [1, FENCE.cutover] {
        fixture.group(1).commit(Kind::Thaw(Thaw { freeze, now_ms: 0 }));
    }
    for op in [put(A, b"v", 0), get(A), OpKind::Txn(ops(vec![get(A)]))] {
        assert_eq!(fixture.write(op).code(), Code::Fenced);
    }
    let shard = ShardId(0);
    let positions = vec![FeedPosition { shard: 0, after: None }];
    for query in [
        Query::Get { shard, key: to_bytes(A), now_ms: 0, locks: LockMode::Ignore },
        Query::Scan { scan: ScanQuery { shards: vec![shard], ..ScanQuery::default() }, now_ms: 0 },
        Query::ReadTxn { part: ops(vec![get(A)]), now_ms: 0 },
        Query::Changes(ChangesQuery { positions, ..ChangesQuery::default() }),
    ] {
        let refusal = match fixture.group(1).follower.query(query) {
            QueryResult::Reply(reply) => Some(reply),
            QueryResult::Changes(mut shards) => shards.remove(0).refusal,
            other => panic!("{other:?}"),
        };
        assert_eq!(refusal.map(|reply| reply.code()), Some(Code::Fenced));
    }
}

#[test]
fn fenced_groups_finish_and_acknowledge_only_the_committed_transactions() {
    let mut fixture = Fixture::new();
    let committed = fixture.committed(append_to_all("x"));
    let undecided = fixture.prepared(ops(vec![put(A2, b"", 0), get(P2)]));
    fixture.group(1).commit(Kind::SetFence(FENCE));
    assert_eq!(fixture.try_prepare(ops(vec![get(A3), put(P, b"", 0)])), Code::Fenced);
    fixture.set_fences(FENCE, Code::Ok);
    assert_eq!(fixture.cluster.commit_attempt(&committed).0.code(), Code::Ok);
    assert_eq!(fixture.cluster.commit_attempt(&undecided).0.code(), Code::Fenced);
    fixture.cluster.resolve_txns();
    fixture.set_fences(LIFT, Code::Ok);
    assert_eq!(fixture.values(), ["x"; 3]);
    assert_eq!(fixture.value(A2), "-");
}

#[test]
fn delayed_command_neither_sets_nor_lifts_the_fence() {
    let mut fixture = Fixture::new();
    fixture.set_fences(SetFence { config: 0, ..FENCE }, Code::OutDated);
    fixture.set_fences(LIFT, Code::Ok);
    fixture.set_fences(FENCE, Code::OutDated);
    assert_eq!(fixture.write(put(A, b"v", 0)).code(), Code::Ok);
    fixture.set_fences(SetFence { cutover: 6, ..FENCE }, Code::Ok);
    fixture.set_fences(LIFT, Code::OutDated);
    assert_eq!(fixture.write(put(A, b"v", 0)).code(), Code::Fenced);
}
