//! Increments, TTL changes and idempotency keys, through the CLI and the client.

use flotilla_client::proto::ctrl_v1::access::{Grant, Permission};
use flotilla_client::{Client, ClientOptions, Environment, OpResult, Ops};
use flotilla_e2e::cluster::{Cluster, secure};

#[tokio::test(flavor = "multi_thread")]
async fn cli_counts_changes_ttls_and_repeats_a_write_once_across_a_restart() {
    let (cluster, _) = Cluster::single_node().shards(2).start_with_groups(&[(1, &[1])]).await;
    let run = async |line: &str| cluster.flotilla(&line.split(' ').collect::<Vec<_>>()).await;
    let prints = async |line: &str, expected: &str| {
        assert_eq!(run(line).await.expect(0, &[]).stdout.trim_end(), expected, "{line}");
    };
    let ttl_hours = async |key: &str| {
        let output = run(&format!("ttl {key} --json")).await.expect(0, &[]);
        output.json()["ttl_ms"].as_u64().map(|ms| ms.div_ceil(3_600_000))
    };
    prints("increment n --ttl 2h", "1").await;
    prints("increment n -5 --ttl 9h --idempotency-key first", "-4").await;
    assert_eq!(ttl_hours("n").await, Some(2));
    prints("expire n 5h", "ok").await;
    assert_eq!(ttl_hours("n").await, Some(5));
    run("expire n 6h --keep-alive").await.expect(0, &[]);
    run("expire n 7h --keep-alive --if-version 1").await.expect(1, &["no such key with version 1"]);
    assert_eq!(ttl_hours("n").await, Some(6));
    prints("expire n none", "ok").await;
    prints("ttl n", "none").await;
    prints("put text word --if-absent --ttl 3h", "ok").await;
    assert_eq!(ttl_hours("text").await, Some(3));
    prints("put text other --if-value word --ttl 4h", "ok").await;
    assert_eq!(ttl_hours("text").await, Some(4));

    cluster.kill9(&[1]);
    cluster.restart(&[1]);
    cluster.wait_leader(1).await;
    prints("increment n -5 --ttl 9h --idempotency-key first", "-4").await;
    run("delete n --idempotency-key first").await.expect(1, &["already used for a different write"]);
    run("increment n -9223372036854775808").await.expect(1, &["would leave the range"]);
    run("increment text").await.expect(1, &["not a signed 64-bit integer"]);
    run("increment n 1.5").await.expect(2, &[]);
    for line in ["expire missing 1h", "expire missing none", "ttl missing"] {
        run(line).await.expect(1, &["no such key"]);
    }
    let results = cluster.client().await.txn(Ops::new().increment("n", 0)).await.unwrap().results;
    assert!(matches!(results[..], [OpResult::Incremented(result)] if result.value == -4), "{results:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn user_cannot_reach_the_idempotency_key_of_another() {
    let cluster = Cluster::single_node().shards(2).secure().start().await;
    let root = cluster.client().await;
    cluster.join(&root, &[(1, &[1])]).await;
    let grants = vec![Grant::new(Permission::Read, "n"), Grant::new(Permission::Write, "n")];
    let connect = async |user: &str| {
        let token = secure::add_user(&root, user, grants.clone()).await;
        let options = ClientOptions::new(cluster.endpoints()).tls(cluster.anonymous_tls());
        Client::connect_with(options.token(token.parse().unwrap()), &Environment::real()).await.unwrap()
    };
    let ada = connect("ada").await;
    let eve = connect("eve").await;
    let count = async |client: Client| client.increment("n", 1).await.unwrap().value;
    assert_eq!(count(eve.with_idempotency_key_of("ada", "order-1")).await, 1);
    assert_eq!(count(ada.with_idempotency_key("order-1")).await, 2, "another user took the key");
    assert_eq!(count(ada.with_idempotency_key("order-1")).await, 2);
    assert_eq!(count(eve.with_idempotency_key("order-1")).await, 1);
}
