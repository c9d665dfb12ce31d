//! Reads, writes, conditional requests and listings.

use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_types::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use futures::future::join_all;
use serde_json::{Value, json};

use super::curl::Curl;
use super::start;

fn encode(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_values_hold_any_bytes_up_to_their_limits() {
    let (cluster, client) = start(Cluster::builder().weight(Weight::Medium), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    let all_bytes: Vec<u8> = (0..=255).collect();
    let longest = vec![0xfe; KEY_BYTES_MAX];
    let all_bytes_path = encode(&all_bytes);
    let longest_path = encode(&longest);
    let keys: [(&str, &[u8]); 7] = [
        ("a/b", b"a/b"),
        ("/a//b/", b"/a//b/"),
        ("../a/./b", b"../a/./b"),
        ("a%2Fc+d%20%2541", b"a/c+d %41"),
        ("{tag}x", b"{tag}x"),
        (&all_bytes_path, &all_bytes),
        (&longest_path, &longest),
    ];
    for (path, key) in keys {
        let etag = curl.send_body(&format!("PUT /v1/kv/{path}"), key).await.expect(201).etag();
        let stored = client.get(key.to_vec()).await.unwrap().unwrap_or_else(|| panic!("{path} is missing"));
        assert_eq!((&stored.value[..], format!("\"{}\"", stored.version)), (key, etag.clone()));
        let read = curl.send(&format!("GET /v1/kv/{path}")).await.expect(200);
        assert_eq!((read.etag(), &read.body[..]), (etag, key));
        curl.send(&format!("DELETE /v1/kv/{path}")).await.expect(204);
        curl.send(&format!("DELETE /v1/kv/{path}")).await.expect_error(404, "KEY_NOT_FOUND");
    }
    curl.send(&format!("PUT /v1/kv/{longest_path}x")).await.expect_error(414, "TOO_LARGE");

    let mut largest = all_bytes.repeat(VALUE_BYTES_MAX / 256);
    let chunked = curl.header("Transfer-Encoding", "chunked");
    curl.send_body("PUT /v1/kv/large", &largest).await.expect(201);
    chunked.send_body("PUT /v1/kv/large", &largest).await.expect(204);
    curl.send_body("POST /v1/append/large", "x").await.expect_error(413, "TOO_LARGE");
    largest.push(0);
    curl.send_body("PUT /v1/kv/large", &largest).await.expect_error(413, "TOO_LARGE");
    chunked.send_body("PUT /v1/kv/large", &largest).await.expect_error(413, "TOO_LARGE");
    // Unlike curl, this client sends the whole body before it reads the response.
    assert_eq!(cluster.http(1, "PUT /v1/kv/large", &"x".repeat(2 * VALUE_BYTES_MAX)).await.0, 413);
    assert!(curl.send("GET /v1/kv/large").await.expect(200).body == largest[..VALUE_BYTES_MAX]);
    let head = curl.send("HEAD /v1/kv/large").await.expect(200);
    assert_eq!(head.header("content-length"), VALUE_BYTES_MAX.to_string());

    curl.send("PUT /v1/kv/empty").await.expect(201);
    assert_eq!(curl.send("GET /v1/kv/empty").await.expect(200).text(), "");

    for target in ["", "k%", "k?ttl=0", "k?ttl=10M", "k?ttl=1&ttl=2", "k?tll=1"] {
        curl.send_body(&format!("PUT /v1/kv/{target}"), "v").await.expect_error(400, "INVALID_ARGUMENT");
    }
    curl.header("Content-Range", "bytes 0-0/2").send_body("PUT /v1/kv/k", "v").await.expect(400);
    curl.header("Content-Encoding", "gzip").send_body("PUT /v1/kv/k", "v").await.expect(415);
    curl.send_body("POST /v1/increment/k", "5").await.expect(400);
    curl.send("GET /v1/kv/k").await.expect_error(404, "KEY_NOT_FOUND");

    // curl reports how many connections it opened for each of three requests.
    let mut three = curl.with(&["--write-out", "%{num_connects}"]).command();
    let output = three.args([(); 3].map(|()| format!("{}/v1/kv/empty", curl.url))).output().await.unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "100", "the connection must be kept alive");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_requests_follow_rfc_9110() {
    let (cluster, client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    // If-Match, If-None-Match, the statuses of GET, PUT and DELETE for a key whose tag is "V", and the status
    // of PUT for a missing key.
    let cases = [
        ("", "", [200, 204, 204], 201),
        (r#""V""#, "", [200, 204, 204], 412),
        (r#""9999""#, "", [412, 412, 412], 412),
        (r#"W/"V""#, "", [412, 412, 412], 412),
        (r#""9999", "V""#, "", [200, 204, 204], 412),
        ("*", "", [200, 204, 204], 412),
        ("", "*", [304, 412, 412], 201),
        ("", r#""V""#, [304, 412, 412], 201),
        ("", r#""9999", W/"V""#, [304, 412, 412], 201),
        ("", r#""9999""#, [200, 204, 204], 201),
        ("*", r#""V""#, [304, 412, 412], 412),
        (r#""9999""#, r#""V""#, [412, 412, 412], 412),
        // A missing key has version 0.
        (r#""0""#, "", [412, 412, 412], 201),
        (r#""0", "V""#, "", [200, 204, 204], 201),
        ("", r#""0""#, [200, 204, 204], 412),
    ];
    for (if_match, if_none_match, if_present, put_if_missing) in cases {
        for (index, method) in ["GET", "PUT", "DELETE"].into_iter().enumerate() {
            let version = client.put("k", "old").await.unwrap().version.to_string();
            // curl leaves out a header that has no value.
            let curl = curl.header("If-Match", &if_match.replace('V', &version));
            let curl = curl.header("If-None-Match", &if_none_match.replace('V', &version));
            let if_missing = if method == "PUT" { put_if_missing } else { 404 };
            for (before, status) in [(Some("old"), if_present[index]), (None, if_missing)] {
                let response = curl.send(&format!("{method} /v1/kv/k")).await.expect(status);
                let after = match (method, status) {
                    ("PUT", 201 | 204) => Some(""),
                    ("DELETE", 204) => None,
                    _ => before,
                };
                let stored = client.get("k").await.unwrap().map(|found| found.value);
                assert_eq!(stored.as_deref(), after.map(str::as_bytes), "{}", response.request);
                client.delete("k").await.unwrap();
            }
        }
    }
    curl.header("If-Match", "7").send("PUT /v1/kv/k").await.expect_error(400, "INVALID_ARGUMENT");
    curl.header("If-Match", "*").send("POST /v1/append/k").await.expect_error(400, "INVALID_ARGUMENT");

    // Of several writers that have read one version, exactly one succeeds. A list needs a read first.
    for other_tags in ["", r#", "0""#] {
        let etag = curl.send("PUT /v1/kv/contended").await.etag();
        let curl = curl.header("If-Match", &format!("{etag}{other_tags}"));
        let responses = join_all((0..6).map(|_| curl.send("PUT /v1/kv/contended"))).await;
        let mut statuses: Vec<_> = responses.iter().map(|response| response.status).collect();
        statuses.sort_unstable();
        assert_eq!(statuses, [204, 412, 412, 412, 412, 412]);
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listing_returns_each_key_once_and_counters_and_ttls_work() {
    let (cluster, client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    for key in [&b"a a"[..], b"a b/1", b"a b/2", b"a b/3\xff", b"a b/4", b"a c"] {
        client.put(key, key).await.unwrap();
    }
    let mut token = Some(String::new());
    let mut pages = Vec::new();
    while let Some(page_token) = token {
        let page = curl.send(&format!("GET /v1/kv?prefix=a+b%2F&limit=3&page_token={page_token}")).await;
        let mut page = page.expect(200).json();
        token = page["next_page_token"].as_str().map(str::to_owned);
        for entry in page["entries"].as_array_mut().unwrap() {
            entry.as_object_mut().unwrap().remove("version");
        }
        pages.push(page["entries"].take());
    }
    let text = |key: &str| json!({ "key": key, "value": key });
    let binary = json!({ "key_base64": "YSBiLzP/", "value_base64": "YSBiLzP/" });
    assert_eq!(pages, [json!([text("a b/1"), text("a b/2"), binary]), json!([text("a b/4")])]);
    let page = curl.send("GET /v1/kv?start=a+b/4&end=a+c&keys_only&limit=1").await.expect(200).json();
    assert_eq!(page, json!({ "entries": [{ "key": "a b/4", "version": page["entries"][0]["version"] }] }));
    assert_eq!(curl.send("GET /v1/kv?prefix=z").await.expect(200).json(), json!({ "entries": [] }));
    for query in ["limit=0", "limit=1001", "keys_only=1", "page_token=*"] {
        curl.send(&format!("GET /v1/kv?{query}")).await.expect_error(400, "INVALID_ARGUMENT");
    }

    let field = async |request: &str, name: &str| curl.send(request).await.expect(200).json()[name].take();
    for request in ["DELETE /v1/kv", "DELETE /v1/kv?prefix="] {
        curl.send(request).await.expect_error(400, "INVALID_ARGUMENT");
    }
    assert_eq!(field("GET /v1/count?prefix=a+b", "count").await, 4);
    assert_eq!(field("DELETE /v1/kv?prefix=a+b", "deleted").await, 4);
    assert_eq!(field("GET /v1/count", "count").await, 2);

    let has_hours =
        |ttl_ms: Value, hours: u64| ttl_ms.as_u64().map(|ms| ms.div_ceil(3_600_000)) == Some(hours);
    assert_eq!(field("POST /v1/increment/n?ttl=2h", "value").await, "1");
    assert_eq!(field("POST /v1/increment/n?delta=-5", "value").await, "-4");
    assert!(has_hours(field("GET /v1/ttl/n", "ttl_ms").await, 2));
    curl.send_body("POST /v1/append/n", "x").await.expect(200);
    curl.send("POST /v1/increment/n").await.expect_error(409, "NOT_AN_INTEGER");
    assert!(has_hours(field("PUT /v1/ttl/n?ttl=10800", "ttl_ms").await, 3));
    curl.send("DELETE /v1/ttl/n").await.expect(200);
    assert_eq!(field("GET /v1/ttl/n", "ttl_ms").await, Value::Null);
    assert_eq!(curl.send("GET /v1/kv/n").await.expect(200).text(), "-4x");
    curl.header("If-Match", "*").send("PUT /v1/kv/n?ttl=4h").await.expect(204);
    assert!(has_hours(field("GET /v1/ttl/n", "ttl_ms").await, 4));
    let version = field("GET /v1/ttl/n", "version").await;
    assert_eq!(
        field(&format!("POST /v1/keep-alive/n?ttl=5h&expected_version={version}"), "version").await,
        version
    );
    curl.send("POST /v1/keep-alive/n?ttl=6h&expected_version=1").await.expect_error(404, "KEY_NOT_FOUND");
    assert!(has_hours(field("POST /v1/keep-alive/n?ttl=1h", "ttl_ms").await, 5));
    curl.send("PUT /v1/ttl/n").await.expect(400);
    curl.send("PUT /v1/kv/n?ttl=1ms").await.expect(204);
    eventually("the key expires", WAIT_TIMEOUT, async || match curl.send("GET /v1/kv/n").await.status {
        404 => Ok(()),
        status => Err(format!("status {status}")),
    })
    .await;
    curl.send("PUT /v1/ttl/n?ttl=1h").await.expect_error(404, "KEY_NOT_FOUND");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_with_an_idempotency_key_applies_once_on_any_node_and_after_an_outage() {
    let (cluster, client) = start(Cluster::builder(), 3).await;
    let curls = [1, 2, 3].map(|node| Curl::new(&cluster, node, "http"));
    let mut etags = Vec::new();
    for curl in &curls {
        let create = curl.header("Idempotency-Key", "create").header("If-None-Match", "*");
        etags.push(create.send_body("PUT /v1/kv/log", "a").await.expect(201).etag());
        curl.header("Idempotency-Key", "\"append\"").send_body("POST /v1/append/log", "b").await.expect(200);
        curl.header("Idempotency-Key", "put").send("PUT /v1/kv/other").await.expect(201);
        curl.header("Idempotency-Key", "delete").send("DELETE /v1/kv/other").await.expect(204);
    }
    assert!(etags.iter().all(|etag| *etag == etags[0]), "{etags:?}");
    let reused = curls[0].header("Idempotency-Key", "append").send_body("POST /v1/append/log", "x").await;
    reused.expect_error(422, "IDEMPOTENCY_KEY_REUSED");
    let needs_read = curls[0].header("Idempotency-Key", "list").header("If-None-Match", "\"0\"");
    needs_read.send("PUT /v1/kv/log").await.expect_error(400, "INVALID_ARGUMENT");

    // A leader without followers may have appended the write to its log, and may commit it later.
    let leader = cluster.wait_leader(1).await;
    let followers: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
    cluster.kill9(&followers);
    let append = async |node, id: &str, suffix: &str| {
        let curl = Curl::new(&cluster, node, "http").header("Idempotency-Key", id);
        curl.send_body("POST /v1/append/log", suffix).await
    };
    let failed = append(leader, "outage", "c").await;
    let error = failed.json();
    let outcome = (failed.status, error["code"].as_str().unwrap(), error["retryable"] == true);
    assert!(matches!(outcome, (504, "OUTCOME_UNKNOWN", false) | (503, "UNAVAILABLE", true)), "{error}");
    assert_eq!(failed.headers.contains_key("retry-after"), failed.status == 503);
    let stale = Curl::new(&cluster, leader, "http").send("GET /v1/kv/log?stale").await;
    assert_eq!(stale.expect(200).text(), "ab");

    cluster.restart(&followers);
    cluster.wait_settled(&client).await;
    eventually("the repeat succeeds", WAIT_TIMEOUT, async || {
        tokio::net::TcpStream::connect(cluster.node(followers[0]).spec().http.as_ref().unwrap())
            .await
            .map_err(|error| error.to_string())?;
        let repeat = append(followers[0], "outage", "c").await;
        if repeat.status == 200 { Ok(()) } else { Err(repeat.text()) }
    })
    .await;
    assert_eq!(client.get("log").await.unwrap().unwrap().value, "abc");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_is_a_key_that_only_its_token_renews_and_releases() {
    let (cluster, _client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    let token = curl.send("POST /v1/lock/a/b?holder=ada&ttl=1h").await.expect(200).json()["token"].take();
    assert_eq!(curl.send("POST /v1/lock/a/b?holder=ada&ttl=1h").await.expect(200).json()["token"], token);
    curl.send("POST /v1/lock/a/b?holder=bob&ttl=1h&wait=30ms").await.expect_error(409, "LOCK_HELD");
    curl.send(&format!("POST /v1/keep-alive/a/b?ttl=2h&expected_version={token}")).await.expect(200);
    curl.send(&format!("DELETE /v1/lock/a/b?token={token}0")).await.expect_error(409, "LOCK_NOT_HELD");
    assert_eq!(curl.send("GET /v1/kv/a/b").await.expect(200).text(), "ada");
    for _ in 0..2 {
        curl.header("Idempotency-Key", "once")
            .send(&format!("DELETE /v1/lock/a/b?token={token}"))
            .await
            .expect(204);
    }
    for query in ["ttl=1h", "holder=&ttl=1h", "holder=ada", "holder=ada&ttl=1h&wait=soon"] {
        curl.send(&format!("POST /v1/lock/a/b?{query}")).await.expect_error(400, "INVALID_ARGUMENT");
    }
    curl.send("DELETE /v1/lock/a/b?token=0").await.expect_error(400, "INVALID_ARGUMENT");
    curl.send("GET /v1/kv/a/b").await.expect(404);
    cluster.finish().await;
}
