//! Follows `wiki/Undo-a-mistake.md`, with an outage of the bucket before the mistake.

use std::time::Duration;

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::migration_fixture::{TIMEOUT, TestStore};
use flotilla_e2e::raw_requests::now_ms;
use flotilla_e2e::rows::{assert_scan, make_rows, put_all, scan_all};

use super::how_to::HowTo;

const PAGE: &str = include_str!("../../../../../../wiki/Undo-a-mistake.md");
/// A hash with an expiry time.
const CARTS: &str = "# flotilla export, format 1\n\
    orders/cart\tdb=0\tDEL\n\
    orders/cart\tdb=0\tHSET\tpears\t2\tapples\t1\n\
    orders/cart\tdb=0\tPEXPIREAT\t4102444800000\n\
    # end of flotilla export\n";

/// Waits until a point that is later than this call can be restored.
async fn wait_for_point(page: &HowTo, cluster: &Cluster) {
    let now_ms = now_ms();
    page.wait_for(cluster, "there is a new point", |it| it["continuous"]["taken_at"].as_u64() > Some(now_ms))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_deleted_by_mistake_are_restored_with_the_writes_of_a_bucket_outage() {
    let mut store = TestStore::seaweed();
    let mut page = HowTo::new(PAGE, &store, TIMEOUT);
    let (cluster, client) =
        page.cluster().nodes(2).controllers(1).redis().start_with_groups(&[(1, &[1]), (2, &[2])]).await;
    put_all(&client, &make_rows("orders/", 100, 100)).await;
    put_all(&client, &make_rows("customers/", 100, 100)).await;
    let carts = page.dir().join("carts.tsv").display().to_string();
    std::fs::write(&carts, CARTS).expect("the file is written");
    cluster.flotilla(&["import", &carts]).await.expect(0, &[]);
    page.run(&cluster, "schedule").await.expect(0, &[]);
    page.run_until(&cluster, "status", "the last restorable point is").await;

    store.kill();
    let orders = make_rows("orders/", 200, 200);
    put_all(&client, &orders).await;
    let ttl = Duration::from_secs(86_400);
    client.expire("orders/000007", ttl).await.expect("the TTL is set");
    page.run_until(&cluster, "status", "the last attempt failed").await;
    client.delete("customers/000007").await.expect("writes go on");
    store.restart();
    wait_for_point(&page, &cluster).await;

    let before = scan_all(&client, "").await;
    page.set("TIME", now_ms().to_string());
    let deletes = orders.keys().map(|key| client.delete(key.clone()));
    futures::future::try_join_all(deletes).await.expect("the orders are deleted");
    client.delete("orders/cart").await.expect("the hash is deleted");
    let later = make_rows("later/", 10, 10);
    put_all(&client, &later).await;
    wait_for_point(&page, &cluster).await;

    page.run(&cluster, "list").await.expect(0, &[]);
    page.run(&cluster, "verify").await.expect(0, &["valid"]);
    let restored = page.cluster().nodes(1).controllers(1).shards(64).start_uninitialised().await;
    page.run(&restored, "init").await.expect(0, &[]);
    page.run(&restored, "--at").await.expect(0, &["restored the state of"]);
    assert_scan(&restored.client().await, "", &before).await;
    page.run(&restored, "export").await.expect(0, &[]);
    page.run(&cluster, "import").await.expect(0, &[]);
    assert_scan(&client, "", &before.into_iter().chain(later).collect()).await;
    let order = client.read("orders/000007").await.expect("the read succeeds");
    assert!(order.ttl.is_some_and(|left| left < ttl), "{order:?}");
    let exported = cluster.flotilla(&["export", "--prefix", "orders/cart", "-"]).await.expect(0, &[]);
    assert_eq!(exported.stdout, CARTS);
    page.finish();
    restored.finish().await;
    cluster.finish().await;
}
