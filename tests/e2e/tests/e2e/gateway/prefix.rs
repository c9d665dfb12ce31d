//! Counts and deletions by prefix, through the gateway and the command line.

use flotilla_client::access::{Grant, Permission};
use flotilla_client::{Client, Ops};
use flotilla_e2e::cluster::{Cluster, secure};
use flotilla_proto::v1::{self, ErrorReason};

use super::{Kv, ok, refused};

fn count(prefix: &'static str) -> v1::CountRequest {
    v1::CountRequest { prefix: prefix.into() }
}

fn delete(prefix: &'static str) -> v1::DeletePrefixRequest {
    v1::DeletePrefixRequest { prefix: prefix.into() }
}

/// Writes more keys with the prefix `p/` than fit into a page, and their two neighbours.
async fn fill(client: &Client) {
    let neighbours = Ops::new().put("p", "").put("p0", "");
    let puts = (0..1100).fold(neighbours, |ops, index| ops.put(format!("p/{index}"), ""));
    client.txn(puts).await.expect("the keys are written");
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_by_prefix_removes_exactly_its_keys_and_needs_permission_for_all() {
    let (cluster, client) =
        Cluster::single_node().shards(4).secure().start_with_groups(&[(1, &[1]), (2, &[1])]).await;
    let grants = vec![Grant::new(Permission::Read, "p/"), Grant::new(Permission::Write, "p/9")];
    let token = secure::add_user(&client, "user", grants).await;
    let mut user = Kv::new(cluster.service_with_token(1, &token));
    let mut root = cluster.gateway(1);

    fill(&client).await;
    refused(root.delete_prefix(delete("")).await, ErrorReason::InvalidArgument);
    refused(user.delete_prefix(delete("p/")).await, ErrorReason::PermissionDenied);
    refused(user.count(count("p")).await, ErrorReason::PermissionDenied);
    assert_eq!(ok(user.count(count("p/")).await).count, 1100);
    assert_eq!(ok(user.delete_prefix(delete("p/99")).await).deleted, 11);
    assert_eq!(ok(root.delete_prefix(delete("p/")).await).deleted, 1089);
    assert_eq!(ok(root.count(count("")).await).count, 2);

    fill(&client).await;
    cluster.flotilla(&["delete", "--prefix", ""]).await.expect(2, &["the prefix is empty"]);
    assert_eq!(cluster.flotilla(&["scan", "p/", "--count-only"]).await.stdout, "1100\n");
    assert_eq!(cluster.flotilla(&["delete", "--prefix", "p/"]).await.stdout, "1100\n");
    assert_eq!(cluster.flotilla(&["delete", "p/", "--prefix", "--json"]).await.json()["deleted"], 0);
    assert_eq!(cluster.flotilla(&["scan", "--count-only", "--json"]).await.json()["count"], 2);
    cluster.finish().await;
}
