//! `POST /v1/txn`.

use flotilla_e2e::cluster::{Cluster, key_in_shard};
use serde_json::{Value, json};

use super::curl::Curl;
use super::start;

async fn txn(curl: &Curl, body: &Value) -> Value {
    curl.send_body("POST /v1/txn", body.to_string()).await.expect(200).json()
}

#[tokio::test(flavor = "multi_thread")]
async fn transaction_applies_one_branch_and_a_mistake_changes_nothing() {
    let (cluster, client) = start(Cluster::builder(), 1).await;
    let curl = Curl::new(&cluster, 1, "http");
    let [a, b] = [0, 3].map(|shard| key_in_shard(shard, 4, 0));
    let create = json!({
        "compares": [{"key": a, "version": 0}, {"key": b, "exists": false}],
        "then": [{"op": "put", "key": a, "value": "1"}, {"op": "increment", "key": b, "delta": -7}],
        "else": [{"op": "get", "key": a}, {"op": "get", "key": "missing"}],
    });
    let once = curl.header("Idempotency-Key", "create");
    let first = txn(&once, &create).await;
    assert_eq!([&first["succeeded"], &first["results"][0]["created"]], [true, true], "{first}");
    assert_eq!(first["results"][1]["value"], "-7");
    assert_eq!(txn(&once, &create).await, first, "a repeat returns the first result");
    let version = client.get(a.clone()).await.unwrap().unwrap().version;
    let found = json!({"found": true, "value": "1", "version": version, "ttl_ms": null});
    let results = json!([found, {"found": false, "version": 0}]);
    assert_eq!(txn(&curl, &create).await, json!({"succeeded": false, "results": results}));

    // The key is 0xff 0x00, and the value is 0x80.
    let binary = json!({
        "compares": [{"key": a, "version": version}, {"key": b, "value": "-7"}, {"key": b, "exists": true}],
        "then": [
            {"op": "append", "key_base64": "/wA=", "value_base64": "gA=="},
            {"op": "expire", "key_base64": "/wA=", "ttl_ms": 3_600_000},
            {"op": "get", "key_base64": "/wA="},
            {"op": "persist", "key_base64": "/wA="},
            {"op": "delete", "key": b},
        ],
    });
    let results = &txn(&curl, &binary).await["results"];
    assert!(results[2]["value_base64"] == "gA==" && results[2]["ttl_ms"].is_u64(), "{results}");
    assert!(results[3]["ttl_ms"].is_null() && results[4]["found"] == true, "{results}");
    assert_eq!(curl.send("GET /v1/kv/%FF%00").await.expect(200).body, [0x80]);

    let write = json!({"op": "put", "key": a, "value": "x"});
    let with_compare = |compare| json!({"compares": [compare], "then": [write]});
    let with_op = |op| json!({"then": [write, op]});
    for (body, text) in [
        (json!({}), "0 comparisons and operations"),
        (json!("x".repeat(100_000)), "not a transaction"),
        (json!({"compare": [], "then": [write]}), "unknown field `compare`"),
        (json!({"then": vec![&write; 32_769]}), "limit of 32768"),
        (with_compare(json!({"key": a, "version": null})), "compares[0] is invalid"),
        (with_compare(json!({"key": a, "version": version, "exists": true})), "exactly one"),
        (with_op(json!({"op": "put", "key": b})), "then[1] is invalid: a put takes"),
        (with_op(json!({"op": "delete", "key": b, "value": "1"})), "only a key"),
        (with_op(json!({"op": "put", "key": b, "value": "1", "ttl_ms": 0})), "at least 1"),
        (with_op(json!({"op": "expire", "key": b})), "ttl_ms"),
        (with_op(json!({"op": "get", "key_base64": "?"})), "base64"),
        (with_op(json!({"op": "get", "key": ""})), "empty"),
        (json!({"then": vec![json!({"op": "put", "key": b, "value": "v".repeat(1 << 20)}); 9]}), "limit"),
    ] {
        let refused = curl.send_body("POST /v1/txn", body.to_string()).await;
        let message = refused.expect_error(400, "INVALID_ARGUMENT").text();
        assert!(message.contains(text) && message.len() < 1000, "{text} is missing: {message:.1000}");
    }
    let not_an_integer = with_op(json!({"op": "increment", "key_base64": "/wA="})).to_string();
    curl.send_body("POST /v1/txn", not_an_integer).await.expect_error(409, "NOT_AN_INTEGER");
    curl.send_body("POST /v1/txn", vec![b' '; (16 << 20) + 1]).await.expect_error(413, "TOO_LARGE");
    assert_eq!(curl.send("GET /v1/kv?limit=1").await.json()["entries"][0]["version"], version);
    cluster.finish().await;
}
