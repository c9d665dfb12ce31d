//! Who may use the HTTP port: browsers on behalf of other sites may not, and users within their prefixes.

use flotilla_client::access::{Change, Grant, Permission};
use flotilla_e2e::cluster::{Cluster, secure};

use super::curl::Curl;
use super::start;
use super::watch::EventStream;

#[tokio::test(flavor = "multi_thread")]
async fn web_pages_can_neither_call_an_open_node_nor_be_served_by_it() {
    let (cluster, _client) = start(Cluster::builder().setting("http_hosts", r#"["db.example"]"#), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    let page = "<!doctype html><script>alert(1)</script>";
    curl.header("Content-Type", "text/html").send_body("PUT /v1/kv/page.html", page).await.expect(201);
    let read = curl.header("Accept", "text/html").send("GET /v1/kv/page.html").await.expect(200);
    assert_eq!(read.header("content-type"), "application/octet-stream");
    assert_eq!(read.header("content-disposition"), "attachment");
    for response in [read, curl.send("GET /v1/kv").await.expect(200)] {
        assert_eq!(response.header("x-content-type-options"), "nosniff");
        assert_eq!(response.header("cross-origin-resource-policy"), "same-origin");
        assert!(response.header("content-security-policy").contains("sandbox"));
    }

    let rebound = curl.header("Host", "evil.example:7201").header("Origin", "http://evil.example:7201");
    let attacks = [
        (curl.header("Origin", "http://evil.example"), "CROSS_SITE_REQUEST"),
        (curl.header("Origin", "http://127.0.0.1:1"), "CROSS_SITE_REQUEST"),
        (curl.header("Origin", "null"), "CROSS_SITE_REQUEST"),
        (curl.header("Sec-Fetch-Site", "cross-site"), "CROSS_SITE_REQUEST"),
        (curl.header("Sec-Fetch-Site", "same-site"), "CROSS_SITE_REQUEST"),
        (rebound.header("Sec-Fetch-Site", "same-origin"), "HOST_NOT_ALLOWED"),
        (curl.header("Host", "127.0.0.1.evil.example"), "HOST_NOT_ALLOWED"),
        (curl.header("Host", "localhost.evil.example"), "HOST_NOT_ALLOWED"),
    ];
    for (attacker, code) in attacks {
        for request in [
            "POST /v1/increment/n",
            "GET /v1/kv/page.html",
            "POST /api/cloud-migration",
            "GET /api/overview",
            "POST /api/drain",
            "POST /v1/txn",
            "GET /v1/watch",
        ] {
            attacker.send(request).await.expect_error(403, code);
        }
    }
    rebound.send("GET /healthz").await.expect(200);
    rebound.send("GET /").await.expect_error(403, "HOST_NOT_ALLOWED");
    let linked = curl.header("Sec-Fetch-Site", "cross-site").send("GET /").await.expect(200);
    assert!(linked.header("content-security-policy").contains("frame-ancestors 'none'"));

    let allowed = [
        curl.header("Origin", &curl.url),
        curl.header("Sec-Fetch-Site", "same-origin"),
        curl.header("Sec-Fetch-Site", "none"),
        curl.header("Host", "localhost:8080"),
        curl.header("Host", "[::1]:7201"),
        curl.header("Host", "DB.example."),
    ];
    for (count, caller) in (1..).zip(allowed) {
        assert_eq!(caller.send("POST /v1/increment/n").await.expect(200).json()["value"], format!("{count}"));
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn secure_node_serves_each_user_its_prefixes_and_refuses_in_the_common_shape() {
    let (cluster, client) = start(Cluster::builder().secure(), 1).await;
    let grants = [(Permission::Read, "app/"), (Permission::Write, "app/"), (Permission::Write, "inbox/")];
    let grants = grants.map(|(permission, prefix)| Grant::new(permission, prefix));
    let token = secure::add_user(&client, "ada", grants.into()).await;
    let file = |name: &str| cluster.certs_dir().join(name).display().to_string();
    let anonymous = Curl::new(&cluster, 1, "https").with(&["--cacert", &file("ca.crt")]);
    let ada = anonymous.header("Authorization", &format!("Bearer {token}"));
    let root = anonymous.with(&["--cert", &file("client-root.crt"), "--key", &file("client-root.key")]);
    let etag = root.send_body("PUT /v1/kv/secret/n", "1").await.expect(201).etag();

    let requests = [
        "PUT /v1/kv/KEY",
        "GET /v1/kv/KEY",
        "GET /v1/kv?prefix=KEY",
        "DELETE /v1/kv/KEY",
        "POST /v1/increment/KEY",
        "POST /v1/append/KEY",
        "POST /v1/lock/KEY.lock?holder=ada&ttl=1h",
        "PUT /v1/ttl/KEY?ttl=1h",
        "POST /v1/keep-alive/KEY?ttl=2h",
        "GET /v1/ttl/KEY",
        "DELETE /v1/ttl/KEY",
    ];
    for request in requests {
        let own = request.replace("KEY", "app/n");
        let foreign = request.replace("KEY", "secret/n");
        let refused = anonymous.send(&own).await.expect_error(401, "UNAUTHENTICATED");
        assert!(refused.header("www-authenticate").starts_with("Bearer"));
        ada.send(&foreign).await.expect_error(403, "PERMISSION_DENIED");
        let served = ada.send(&own).await;
        assert!((200..300).contains(&served.status), "{own}: {}", served.text());
    }
    // A precondition or a page token must not reveal anything about a foreign key.
    ada.header("If-None-Match", &etag).send("GET /v1/kv/secret/n").await.expect(403);
    ada.header("If-Match", "\"0\"").send("DELETE /v1/kv/secret/n").await.expect(403);
    ada.send("GET /v1/kv?page_token=YXBwLw").await.expect(403);
    ada.send("GET /v1/kv/app/../secret/n").await.expect_error(404, "KEY_NOT_FOUND");
    assert_eq!(root.send("GET /v1/kv/secret/n").await.expect(200).etag(), etag);

    ada.header("If-None-Match", "*").send("PUT /v1/kv/inbox/1").await.expect(201);
    for status in [201, 412] {
        ada.header("If-Match", "\"0\"").send("PUT /v1/kv/inbox/2").await.expect(status);
    }
    ada.header("If-Match", "\"0\"").send("DELETE /v1/kv/inbox/1").await.expect(412);
    ada.send("GET /v1/kv/inbox/1").await.expect(403);

    let large = vec![7; 1 << 20];
    ada.send_body("PUT /v1/kv/app/large", &large).await.expect(201);
    assert!(ada.send("GET /v1/kv/app/large").await.expect(200).body == large);
    assert_eq!(ada.send("HEAD /v1/kv/app/large").await.header("content-length"), large.len().to_string());

    anonymous.header("Authorization", "Bearer wrong").send("GET /v1/kv/app/n").await.expect(401);
    anonymous.send("GET /v1/openapi.json").await.expect(200);
    ada.send("GET /v1/nothing").await.expect_error(404, "NOT_FOUND");
    ada.send("PATCH /v1/kv/app/n").await.expect_error(405, "METHOD_NOT_ALLOWED");
    // A browser presents its client certificate whichever page asks.
    let forged = root.header("Origin", "https://evil.example").send("POST /v1/increment/secret/n").await;
    forged.expect_error(403, "CROSS_SITE_REQUEST");

    let guess = r#"{"compares": [{"key": "inbox/1", "value": ""}], "then": [{"op": "get", "key": "app/n"}]}"#;
    ada.send_body("POST /v1/txn", guess).await.expect_error(403, "PERMISSION_DENIED");
    anonymous.send_body("POST /v1/txn", guess).await.expect_error(401, "UNAUTHENTICATED");
    ada.send("GET /v1/watch?prefix=inbox/").await.expect_error(403, "PERMISSION_DENIED");
    anonymous.send("GET /v1/watch?prefix=app/").await.expect_error(401, "UNAUTHENTICATED");
    let mut stream = EventStream::open(&ada, "prefix=app/").await;
    secure::change_access(&client, Change::DeleteRole("ada".into())).await;
    root.send_body("PUT /v1/kv/app/secret", "1").await.expect(201);
    assert_eq!(stream.expect("failure").await["code"], "PERMISSION_DENIED");
    cluster.finish().await;
}
