//! Tests that an error names the cause of a failure, and not merely the last attempt.

use std::time::Duration;

use flotilla_client::{ClientError, Code};
use flotilla_proto::kv_v1::{RefusalCause, Reply};

use crate::fake::{Behavior, FakeCluster, connect, hinted, refuse};

const TIMEOUT: Duration = Duration::from_secs(2);

#[tokio::test]
async fn groups_that_redirect_to_each_other_are_a_stuck_move() {
    let (cluster, source, target) = FakeCluster::pair().await;
    cluster.assign_all_shards(2);
    let to_source = source.hint(1);
    let to_target = target.hint(2);
    source.on_command(move |_, _| Behavior::Reply(hinted(Code::WrongGroup, 1, to_target.clone())));
    target.on_command(move |_, _| Behavior::Reply(hinted(Code::NotReady, 2, to_source.clone())));
    let error = connect(&[&source]).await.with_timeout(TIMEOUT).get("k").await.unwrap_err().to_string();
    assert!(error.contains("moving between groups 1 and 2") && error.contains("flotilla status"), "{error}");
}

#[tokio::test]
async fn missing_quorum_does_not_hide_an_unknown_outcome() {
    for (code, is_indeterminate) in [(Code::Timeout, true), (Code::WrongLeader, false)] {
        let (_cluster, node) = FakeCluster::single().await;
        let reply = Reply { no_quorum: true, message: "nodes are missing".to_owned(), ..refuse(code, 1) };
        // A refusal ends the call, so its result does not depend on when the deadline falls.
        node.on_command(move |attempt, _| match attempt {
            0 => Behavior::Reply(reply.clone()),
            _ => Behavior::Reply(refuse(Code::DiskFull, 1)),
        });
        let error = connect(&[&node]).await.put("k", "v").await.unwrap_err();
        assert_eq!(error.is_indeterminate(), is_indeterminate, "{error}");
        assert_eq!(matches!(error, ClientError::Refused { .. }), !is_indeterminate, "{error}");
    }
}

#[tokio::test]
async fn held_key_is_a_timeout_for_an_application() {
    let (_cluster, node) = FakeCluster::single().await;
    let cause = RefusalCause::KeyHeld.into();
    let reply = Reply { cause, message: "the key is held".to_owned(), ..refuse(Code::Overloaded, 1) };
    node.on_command(move |_, _| Behavior::Reply(reply.clone()));
    let error = connect(&[&node]).await.with_timeout(TIMEOUT).get("k").await.unwrap_err();
    assert!(matches!(error, ClientError::Timeout { .. }) && error.to_string().contains("is held"), "{error}");
}
