//! What refuses writes, and how many failures a cluster survives.

use flotilla_proto::kv_v1::WriteRefusal;
use flotilla_proto::kv_v1::write_refusal::Cause;

use super::{cluster, expect, kill, node};
use crate::health::{ProblemKind, assess};

#[test]
fn each_cause_of_refused_writes_is_a_problem() {
    for (cause, kind, text, is_healthy) in [
        (Cause::Clock, ProblemKind::ClockSkew, "so group 1 refuses writes with a TTL", false),
        (Cause::IdempotencyKeys, ProblemKind::IdempotencyKeysFull, "of shard 0 of group 1 are at", false),
        (Cause::Limit, ProblemKind::WritesRefused, "recently with: too many", true),
    ] {
        let mut view = cluster(1);
        let error = "too many".to_owned();
        let refusal = WriteRefusal { gid: 1, cause: cause.into(), shards: vec![0], error, age_ms: 9000 };
        node(&mut view, 1).write_refusals.push(refusal);
        assert_eq!(expect(&view, &[(kind, text)]).is_healthy(), is_healthy);
    }
}

#[test]
fn only_nodes_with_a_replica_count_towards_the_failures_survived() {
    let mut view = cluster(2);
    for (failed, survived) in [(&[][..], Some(1)), (&[4], Some(1)), (&[3], Some(0)), (&[2], None)] {
        kill(&mut view, failed);
        assert_eq!(assess(&view).failures_survived(), survived, "after the failure of {failed:?}");
    }
}
