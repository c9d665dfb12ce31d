//! A participant applies a Unix expiry time as it did when it voted.

use flotilla_shardkv::api::ResetClock;
use flotilla_shardkv::api::command::Kind;
use flotilla_shardkv_testkit::cluster::{get, increment, put, put_until};

use super::*;

const DAY_MS: u64 = 24 * 3600 * 1000;

#[test]
fn clock_reset_between_the_vote_and_the_finish_does_not_change_the_outcome() {
    let mut fixture = Fixture::new();
    let now_ms = fixture.cluster.now_ms;
    fixture.cluster.now_ms += DAY_MS;
    // The expiry time has passed for the vote. If it had not for the finish, the increment would be refused.
    let then = vec![put_until(A, b"text", now_ms + 1000), increment(A, 1, 0), put(A2, b"v", 0), get(P)];
    fixture.committed(ops(then));
    fixture.cluster.now_ms = now_ms;
    let reset = Kind::ResetClock(ResetClock { shard: 0, now_ms, clock_ms: now_ms });
    assert_eq!(fixture.serving(0).commit(reset).code(), Code::Ok);
    fixture.cluster.resolve_txns();
    assert_eq!([fixture.value(A), fixture.value(A2)], ["1", "v"]);
}
