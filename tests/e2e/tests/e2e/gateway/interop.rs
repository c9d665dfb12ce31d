//! The service as grpcurl sees it: through reflection, in JSON, and without any metadata.

use std::process::Stdio;

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

#[tokio::test(flavor = "multi_thread")]
async fn grpcurl_needs_only_an_address() {
    let grpcurl = flotilla_test_support::tools::pinned("grpcurl");
    let (cluster, _) = Cluster::single_node().shards(4).start_with_groups(&[(1, &[1])]).await;
    let address = &cluster.endpoints()[0];
    let run = async |before: &[&str], after: &[&str]| {
        let mut command = Command::new(&grpcurl);
        let output = command.arg("-plaintext").args(before).arg(address).args(after).output().await;
        let output = output.expect("grpcurl runs");
        (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let call = async |method: &str, request: Value| {
        let (code, text) = run(&["-d", &request.to_string()], &[&format!("flotilla.v1.Kv/{method}")]).await;
        assert_eq!(code, Some(0), "{text}");
        serde_json::from_str::<Value>(&text).expect("one JSON response")
    };
    let (_, description) = run(&[], &["describe", "flotilla.v1.Kv"]).await;
    assert!(description.contains("// Reads a key.") && description.contains("rpc Scan"), "{description}");

    // In JSON, bytes are base64: "greeting" and "hello".
    let key = "Z3JlZXRpbmc=";
    let value = "aGVsbG8=";
    let version = call("Put", json!({"key": key, "value": value})).await["version"].clone();
    let found = call("Get", json!({"key": key})).await;
    assert_eq!(found, json!({"found": true, "value": value, "version": version}));
    let entries = json!([{"key": key, "value": value, "version": version}]);
    assert_eq!(call("Scan", json!({})).await, json!({"entries": entries}));
    let swap = json!({"key": key, "expected_version": version, "value": value, "ttl_ms": 3_600_000});
    assert_eq!(call("CompareAndSet", swap).await["succeeded"], true);

    let mut watch = Command::new(&grpcurl);
    watch.args(["-plaintext", "-d", "{}", address, "flotilla.v1.Kv/Watch"]).kill_on_drop(true);
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("grpcurl runs");
    let mut lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    let mut read_until = async |text: &str| {
        while !lines.next_line().await.expect("text").expect("the watch continues").contains(text) {}
    };
    read_until("\"cursor\"").await;
    let then_ops = json!([{"put": {"key": value, "value": key}}, {"get": {"key": key}}]);
    let txn =
        call("Txn", json!({"compares": [{"key": key, "expected_value": value}], "then_ops": then_ops})).await;
    assert!(txn["succeeded"] == true && txn["results"][1]["get"]["value"] == value, "{txn}");
    timeout(WAIT_TIMEOUT, read_until(r#""kind": "PUT""#)).await.expect("the watch reports the put");
    drop(watch);

    let (code, error) = run(&["-d", &json!({"key": key}).to_string()], &["flotilla.v1.Kv/Increment"]).await;
    assert_eq!(code, Some(64 + tonic::Code::FailedPrecondition as i32), "{error}");
    for part in ["google.rpc.ErrorInfo", "\"NOT_AN_INTEGER\"", "\"not-applied\""] {
        assert!(error.contains(part), "{part} is missing: {error}");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_with_a_field_of_a_later_release_is_refused() {
    let grpcurl = flotilla_test_support::tools::pinned("grpcurl");
    let (cluster, client) = Cluster::single_node().shards(1).http().start_with_groups(&[(1, &[1])]).await;
    let protos = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/proto");
    let put = json!({"key": "a2V5", "later": true});
    let id = json!({"client": 1, "seq": 1, "issued_at_ms": flotilla_e2e::raw_requests::now_ms()});
    let batch = json!({"commands": [{"command": {"gid": 1, "id": id, "op": {"put": put}}}]});
    for (file, changed, message, method, request) in [
        ("flotilla.proto", "flotilla.proto", "message PutRequest {", "flotilla.v1.Kv/Put", put),
        ("kv.proto", "op.proto", "message Put {", "flotilla.kv.v1.ShardKvService/CommandStream", batch),
    ] {
        let text = std::fs::read_to_string(protos.join(changed)).expect("the file exists");
        let later = text.replace(message, &format!("{message} bool later = 99;"));
        std::fs::write(cluster.dir().join(changed), later).expect("the file can be written");
        let mut command = Command::new(&grpcurl);
        command.arg("-import-path").arg(cluster.dir()).arg("-import-path").arg(&protos);
        command.args([
            "-proto",
            file,
            "-plaintext",
            "-d",
            &request.to_string(),
            &cluster.endpoints()[0],
            method,
        ]);
        let output = command.output().await.expect("grpcurl runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).to_lowercase();
        assert!(text.contains("invalid") && text.contains("this node does not know"), "{method}: {text}");
    }
    for (request_line, body) in [
        ("PUT /v1/kv/key?later=true", ""),
        ("POST /api/drain?later=true", r#"{"node": 1, "drain": false}"#),
        ("PUT /api/cloud-migration/cancel?id=7", ""),
        ("PUT /api/cloud-migration/cancel", r#"{"id": 7}"#),
    ] {
        assert_eq!(cluster.http(1, request_line, body).await.0, 400, "{request_line}");
    }
    assert_eq!(client.get("key").await.expect("a read"), None);
    cluster.finish().await;
}
