//! The gateway acts as its node, so it must apply the user's permissions itself.

use flotilla_client::Client;
use flotilla_client::access::{Change, Grant, Permission, UserRole};
use flotilla_e2e::cluster::{Cluster, secure};
use flotilla_proto::v1::compare::Expected;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::{self, ErrorReason};

use super::watch::{Reader, prefix};
use super::{Kv, get, lock, ok, put, refused, txn};

#[tokio::test(flavor = "multi_thread")]
async fn user_of_a_secure_gateway_reaches_only_its_own_keys_and_idempotency_keys() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(4).secure().start().await;
    let client = cluster.client().await;
    // Node 1 serves one group in process, and the other over the peer port.
    cluster.join(&client, &[(1, &[1]), (2, &[2])]).await;
    let grants = vec![Grant::new(Permission::Read, "shop/"), Grant::new(Permission::Write, "shop/")];
    let token = secure::add_user(&client, "shop", grants).await;
    let mut shop = Kv::new(cluster.service_with_token(1, &token));
    let mut root = cluster.gateway(1);

    for key in (0..8).map(|index| format!("shop/{index}")) {
        let once =
            v1::IncrementRequest { key: key.into(), idempotency_key: "same".into(), ..Default::default() };
        assert_eq!(ok(root.increment(once.clone()).await).value, 1);
        assert_eq!(ok(shop.increment(once.clone()).await).value, 2, "another user's key is independent");
        assert_eq!(ok(shop.increment(once).await).value, 2);
    }
    let scan = |prefix: &'static str| v1::ScanRequest { prefix: prefix.into(), ..Default::default() };
    let page = ok(shop.scan(scan("shop/")).await).message().await.expect("a page");
    assert_eq!(page.map(|page| page.entries.len()), Some(8));
    ok(shop.lock(lock("shop/job", "shop", 0)).await);

    ok(root.put(put("bank/{t}", "secret")).await);
    let token = ok(root.lock(lock("bank/job", "root", 0)).await).token;
    let denied = ErrorReason::PermissionDenied;
    refused(shop.get(get("bank/{t}")).await, denied);
    refused(shop.put(put("bank/{t}", "stolen")).await, denied);
    refused(shop.expire(v1::ExpireRequest { key: "bank/{t}".into(), ..Default::default() }).await, denied);
    refused(shop.scan(scan("shop")).await, denied);
    refused(shop.scan(v1::ScanRequest { after: "shop/".into(), ..Default::default() }).await, denied);
    refused(shop.lock(lock("bank/job", "root", 0)).await, denied);
    refused(shop.unlock(v1::UnlockRequest { key: "bank/job".into(), token }).await, denied);
    let own = || vec![Request::Put(put("shop/0", ""))];
    let foreign = || vec![Request::Get(get("bank/{t}"))];
    // The denial does not depend on the branch that would run.
    for request in [
        txn("bank/{t}", Expected::ExpectedValue("secret".into()), own(), own()),
        txn("shop/0", Expected::ExpectedAbsent(true), foreign(), own()),
        txn("shop/0", Expected::ExpectedExists(true), own(), foreign()),
    ] {
        refused(shop.txn(request).await, denied);
    }
    assert!(ok(shop.txn(txn("shop/0", Expected::ExpectedValue("2".into()), own(), own())).await).succeeded);
    watches(&client, &mut shop, &mut root).await;
    cluster.finish().await;
}

async fn watches(admin: &Client, shop: &mut Kv, root: &mut Kv) {
    let denied = ErrorReason::PermissionDenied;
    for request in [prefix(""), prefix("shop"), v1::WatchRequest { key: "bank/{t}".into(), ..prefix("") }] {
        refused(shop.watch(request).await, denied);
    }
    let mut reader = Reader::open(shop, prefix("shop/")).await;
    ok(root.put(put("shop/1", "allowed")).await);
    assert_eq!(reader.take(1).await, ["PUT shop/1 allowed"]);
    let role = UserRole { user: "shop".into(), role: "shop".into() };
    secure::change_access(admin, Change::RevokeRole(role.clone())).await;
    ok(root.put(put("shop/1", "secret")).await);
    refused(reader.end().await, denied);

    secure::change_access(admin, Change::GrantRole(role)).await;
    let mut reader = Reader::open(shop, prefix("shop/")).await;
    secure::change_access(admin, Change::DeleteUser("shop".into())).await;
    ok(root.put(put("shop/1", "secret")).await);
    let status = reader.end().await.expect_err("the watch fails");
    assert!(status.message().contains("revoked"), "{status}");
}
