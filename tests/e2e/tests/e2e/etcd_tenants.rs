//! The tenants of a secure cluster's etcd port, with certificates and tokens.

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_env::tls::Tls;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

const DENIED: i32 = 5;
const WAIT: std::time::Duration = std::time::Duration::from_secs(60);

/// Starts a cluster with the keyspaces `shop` and `blog`. The user `shop` has no token. Returns that of
/// `blog`.
async fn start() -> (Cluster, String) {
    let (cluster, _) = Cluster::single_node().shards(4).etcd().secure().start_with_groups(&[(1, &[1])]).await;
    for command in ["etcd create shop", "etcd create blog", "user add shop --keyspace shop --no-token"] {
        run(&cluster, command).await;
    }
    let token = run(&cluster, "user add blog --keyspace blog").await;
    (cluster, token)
}

async fn run(cluster: &Cluster, command: &str) -> String {
    cluster.flotilla(&command.split(' ').collect::<Vec<_>>()).await.expect(0, &[]).stdout.trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_or_token_reaches_one_keyspace_and_nothing_else() {
    let (cluster, blog_token) = start().await;
    run(&cluster, "role add keys --read-write= --script").await;
    run(&cluster, "role add reader --read-keyspace shop").await;
    let keys_token = run(&cluster, "user add keys --role keys").await;
    let reader_token = run(&cluster, "user add reader --role reader").await;
    cluster.flotilla(&["user", "grant", "blog", "reader"]).await.expect(1, &["keyspaces blog and shop"]);
    assert!(run(&cluster, "role list").await.contains("read and write keyspace blog"));

    let shop_tls = cluster.user_tls("shop").await;
    let anonymous = cluster.anonymous_tls();
    let shop = (&shop_tls, None);
    let root = (cluster.credentials().tls.as_ref().unwrap(), None);
    let [blog, keys, reader] =
        [&blog_token, &keys_token, &reader_token].map(|it| (&anonymous, Some(it.as_str())));
    let call = async |(tls, token): (&Tls, Option<&str>), path: &str, request: Value| {
        cluster.etcd_json(1, Some(tls), token, path, &request).await
    };
    let everything = json!({ "key": "AA==", "range_end": "AA==" });
    let values = async |user| {
        let (status, body) = call(user, "kv/range", everything.clone()).await;
        assert_eq!(status, 200, "{body}");
        body["kvs"].as_array().into_iter().flatten().map(|kv| kv["value"].clone()).collect::<Vec<_>>()
    };

    // Keys and values are base64, of which every four letters are valid.
    assert_eq!(call(shop, "kv/put", json!({ "key": "name", "value": "shop" })).await.0, 200);
    assert_eq!(call(blog, "kv/put", json!({ "key": "name", "value": "blog" })).await.0, 200);
    assert_eq!(call(shop, "lease/grant", json!({ "ID": 7, "TTL": 600 })).await.0, 200);
    assert_eq!(call(blog, "lease/revoke", json!({ "ID": 7 })).await.0, 404);
    for (path, request) in [
        ("kv/put", json!({ "key": "name" })),
        ("kv/deleterange", everything.clone()),
        (
            "kv/txn",
            json!({ "failure": [{ "request_txn": { "success": [{ "request_put": { "key": "name" } }] } }] }),
        ),
        ("kv/compaction", json!({ "revision": 2 })),
        ("lease/grant", json!({ "TTL": 5 })),
        ("lease/revoke", json!({ "ID": 7 })),
        ("lock/lock", json!({ "name": "lock", "lease": 7 })),
        ("lock/unlock", json!({ "key": "name" })),
        ("election/campaign", json!({ "name": "vote", "lease": 7 })),
    ] {
        let (status, body) = call(reader, path, request).await;
        assert_eq!((status, &body["error"]), (403, &json!("etcdserver: permission denied")), "{path}");
    }
    assert_eq!(
        [values(shop).await, values(reader).await, values(blog).await],
        [["shop"], ["shop"], ["blog"]]
    );
    assert!(values(root).await.is_empty());
    assert_eq!(call(keys, "kv/range", everything.clone()).await.0, 403);
    assert_eq!(
        call((&anonymous, None), "kv/range", everything.clone()).await.1["error"],
        "etcdserver: user name is empty"
    );
    let members = call(shop, "cluster/member/list", json!({})).await.1;
    assert_eq!(members["members"][0]["clientURLs"], json!([format!("https://{}", cluster.etcd_address(1))]));

    // The other APIs show no rows of a keyspace, and a tenant can use none of them.
    assert_eq!(cluster.flotilla_as(&["--token", &keys_token], &["scan"]).await.expect(0, &[]).stdout, "");
    for command in ["get name", "put name x", "scan", "etcd list", "etcd quota blog 1TiB", "etcd delete shop"]
    {
        let arguments: Vec<_> = command.split(' ').collect();
        cluster.flotilla_as(&["--token", &blog_token], &arguments).await.expect(DENIED, &["access denied"]);
    }

    let mut watch = cluster
        .etcd_json_stream(1, Some(&shop_tls), None, "watch", &json!({ "create_request": everything }))
        .await;
    let mut text = String::new();
    while !text.contains("\"created\":true") {
        text.push(watch.read_u8().await.expect("the watch starts").into());
    }
    run(&cluster, "user revoke shop keyspace.shop").await;
    assert_eq!(call(shop, "kv/range", everything.clone()).await.0, 403);
    tokio::time::timeout(WAIT, watch.read_to_string(&mut text)).await.expect("the watch ends").unwrap();
    assert!(text.contains("etcdserver: permission denied"), "{text}");

    let audited =
        ["create the keyspace shop", "no role of user reader allows it", "no role of user keys allows it"];
    eventually("the audit log has the change and the denials", WAIT, async || {
        let log = cluster.node(1).log_text();
        audited.iter().all(|text| log.contains(text)).then_some(()).ok_or(log)
    })
    .await;
}

mod interop {
    use std::process::Stdio;

    use flotilla_e2e::cluster::binary::run_program;
    use flotilla_test_support::tools;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn etcdctl_logs_in_with_a_certificate_or_a_password_and_learns_of_a_wrong_port() {
        let program = tools::pinned("etcdctl");
        let (cluster, token) = start().await;
        cluster.user_tls("shop").await;
        let certs = cluster.certs_dir().display().to_string();
        let etcdctl = async |address: &str, command: &str| {
            let line = format!(
                "--endpoints https://{address} --cacert {certs}/ca.crt --command-timeout 60s \
                 --dial-timeout 60s {command}"
            );
            run_program(&program, &line.split(' ').collect::<Vec<_>>(), Stdio::null(), &[]).await
        };
        let address = &cluster.etcd_address(1);
        let shop = format!("--cert {certs}/client-shop.crt --key {certs}/client-shop.key");
        let blog = format!("--user blog:{token}");
        etcdctl(address, &format!("{shop} put name shop")).await.expect(0, &["OK"]);
        etcdctl(address, &format!("{blog} put name blog")).await.expect(0, &["OK"]);
        assert_eq!(etcdctl(address, &format!("{shop} get name")).await.expect(0, &[]).stdout, "name\nshop\n");
        assert_eq!(etcdctl(address, &format!("{blog} get name")).await.expect(0, &[]).stdout, "name\nblog\n");
        etcdctl(address, &format!("{shop} endpoint health --cluster")).await.expect(0, &["is healthy"]);
        etcdctl(address, &format!("{shop} auth status")).await.expect(0, &["Status: true"]);
        etcdctl(address, &format!("{shop} user list")).await.expect(1, &["`flotilla user`"]);
        let other_name = etcdctl(address, &format!("--user shop:{token} get name")).await;
        assert!(
            other_name.exit_code != 0 && other_name.stderr.contains("authentication failed"),
            "{other_name:?}"
        );
        let advice = format!("serves the etcd API on port {}", address.rsplit(':').next().unwrap());
        etcdctl(&cluster.node(1).spec().listen, &format!("{shop} get name")).await.expect(1, &[&advice]);
    }
}
