//! Invalid requests are rejected and have no effect on the cluster.

use std::process::Stdio;

use flotilla_e2e::cluster::{Cluster, binary, key_in_shard};
use flotilla_e2e::raw_requests::{command, get, put, write_id};
use flotilla_proto::ctrl_v1::JoinRequest;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, Code, CommandRequest, CommandResponse};
use flotilla_types::keys::RESERVED_START;
use flotilla_types::limits::{KEY_BYTES_MAX, MESSAGE_BYTES_MAX, TXN_OPS_MAX, VALUE_BYTES_MAX};

const SHARDS: u32 = 10;

async fn start_one_group() -> Cluster {
    let cluster = Cluster::builder().shards(SHARDS).start().await;
    cluster.flotilla(&["ctl", "join", "1=1,2,3", "--wait"]).await.expect(0, &["config 1"]);
    cluster.flotilla(&["put", "kept", "as it was"]).await.expect(0, &[]);
    cluster
}

/// Asserts that the config and the data are still as [`start_one_group`] left them.
async fn assert_unchanged(cluster: Cluster) {
    let json = cluster.flotilla(&["--json", "ctl", "query"]).await.expect(0, &[]).json();
    assert_eq!(json["num"], 1, "{json}");
    assert_eq!(json["groups"], serde_json::json!({ "1": [1, 2, 3] }), "{json}");
    cluster.flotilla(&["get", "kept"]).await.expect(0, &["as it was"]);
    let scan = cluster.flotilla(&["--json", "scan"]).await.expect(0, &[]).json();
    assert_eq!(scan["rows"].as_array().map(Vec::len), Some(1), "only the initial row may exist: {scan}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ctl_rejects_invalid_arguments() {
    let cluster = start_one_group().await;
    let cases: &[(&[&str], i32, &[&str])] = &[
        (&["join", "1=1,2,3"], 1, &["group 1", "choose another gid"]),
        (&["join", "0=1"], 2, &["gid", "0"]),
        (&["join", "5=1,1"], 2, &["node 1 twice"]),
        (&["join", "5=1,99"], 1, &["node 99", "never registered"]),
        (&["join", "5=1", "6=99"], 1, &["node 99"]),
        (&["join", "5=1", "5=2"], 2, &["group 5", "twice"]),
        (&["join", "5="], 2, &["5=", "GID=NODE"]),
        (&["join", "5=1,,2"], 2, &["GID=NODE"]),
        (&["join", "five=1"], 2, &["GID=NODE"]),
        (&["join", "5=one"], 2, &["GID=NODE"]),
        (&["join"], 2, &["GID=NODE"]),
        (&["leave", "42"], 1, &["no group 42"]),
        (&["leave", "1"], 1, &["no group would remain"]),
        (&["leave"], 2, &["GID"]),
        (&["move", "10", "1"], 1, &["shard", "0 to 9"]),
        (&["move", "0", "42"], 1, &["no group 42"]),
        (&["move", "zero", "1"], 2, &["zero"]),
        (&["query", "42"], 1, &["config 42"]),
    ];
    for (arguments, code, expected_text) in cases {
        let args: Vec<&str> = ["ctl"].iter().chain(*arguments).copied().collect();
        cluster.flotilla(&args).await.expect(*code, expected_text);
    }
    assert_unchanged(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_rejects_oversized_and_invalid_data() {
    let cluster = start_one_group().await;
    let long = "k".repeat(KEY_BYTES_MAX + 1);
    let limit = KEY_BYTES_MAX.to_string();
    cluster.flotilla(&["put", &long, "x"]).await.expect(2, &["key", &limit]);
    cluster.flotilla(&["get", &long]).await.expect(2, &["key", &limit]);
    cluster.flotilla(&["put", "", "x"]).await.expect(2, &["key"]);

    let file = cluster.dir().join("large");
    std::fs::write(&file, vec![b'v'; VALUE_BYTES_MAX + 1]).expect("the file can be written");
    let stdin = Stdio::from(std::fs::File::open(&file).expect("just written"));
    let endpoints = cluster.endpoints().join(",");
    let run = binary::run_with_stdin(&["--endpoints", &endpoints, "put", "large", "-"], stdin).await;
    run.expect(2, &["value", &VALUE_BYTES_MAX.to_string()]);

    let lines = cluster.dir().join("lines");
    std::fs::write(&lines, "no tab here\n").expect("the file can be written");
    cluster.flotilla(&["import", &lines.display().to_string()]).await.expect(2, &["line 1", "tab"]);
    cluster.flotilla(&["get", "nothing there"]).await.expect(1, &["no such key"]);
    cluster.flotilla(&["put", "brief", "x", "--ttl", "1ms"]).await.expect(0, &[]);
    cluster.flotilla(&["get", "brief"]).await.expect(1, &["no such key"]);
    cluster.flotilla(&["put", "brief", "x", "--ttl", "30d"]).await.expect(0, &[]);
    cluster.flotilla(&["get", "brief"]).await.expect(0, &["x"]);
    cluster.flotilla(&["delete", "brief"]).await.expect(0, &[]);
    cluster.flotilla(&["put", "brief", "x", "--ttl", "0"]).await.expect(2, &["--ttl", "from 1ms"]);
    cluster.flotilla(&["delete", "nothing there"]).await.expect(1, &["no such key"]);
    cluster.flotilla(&["put", "kept", "x", "--if-value", "something else"]).await.expect(1, &["not changed"]);
    assert_unchanged(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_grpc_requests_are_rejected_without_side_effects() {
    let cluster = start_one_group().await;
    let leader = cluster.wait_leader(1).await;
    let value_type = kv::ValueType::List.into();
    let metadata = kv::Put { key: "key".into(), value: vec![1; 16].into(), value_type, ..kv::Put::default() };
    let invalid: Vec<(&str, CommandRequest)> = vec![
        ("no operation", CommandRequest::default()),
        ("an empty key", get("")),
        ("a write without an id", CommandRequest { id: None, ..put(write_id(1, 1), "key", "x") }),
        ("a reserved key", put(write_id(1, 1), RESERVED_START, "x")),
        ("a put of a metadata row", command(Some(write_id(1, 1)), Kind::Put(metadata))),
        ("a get of a metadata row", command(None, Kind::Get(kv::Get { key: "key".into(), any_type: true }))),
        ("an empty transaction", txn([])),
        ("a transaction with an empty key", txn([key_in_shard(0, SHARDS, 0), String::new()])),
    ];
    for (name, command) in invalid {
        let reply = cluster.command(&[1], &command).await;
        assert_eq!(reply.code(), Code::Invalid, "{name}: {reply:?}");
        assert!(!reply.message.is_empty(), "{name}: refused without a message");
    }
    let reply = cluster.command(&[1], &txn(vec!["key".to_owned(); TXN_OPS_MAX + 1])).await;
    assert_eq!(reply.code(), Code::TooLarge, "{reply:?}");
    assert!(reply.message.contains(&TXN_OPS_MAX.to_string()), "{}", reply.message);

    let unknown_group = CommandRequest { gid: 42, ..get("kept") };
    let CommandResponse { reply } =
        cluster.kv_client(leader).command(unknown_group).await.expect("a response").into_inner();
    let reply = reply.expect("a reply");
    assert!(!reply.is_outcome() && reply.message.contains("42"), "{reply:?}");

    let bodiless = cluster.ctrl_client(leader).join(JoinRequest { request_id: 1, join: None }).await;
    match bodiless {
        Err(status) => assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}"),
        // This node is not the controller leader, so it only redirects.
        Ok(response) => assert!(response.get_ref().response.is_none(), "{response:?}"),
    }
    let huge = put(write_id(3, 1), "huge", vec![0; MESSAGE_BYTES_MAX + 1]);
    let status =
        cluster.kv_client(leader).command(huge).await.expect_err("the message exceeds the size limit");
    assert!(!status.message().is_empty(), "{status:?}");
    assert_unchanged(cluster).await;
}

fn txn(keys: impl IntoIterator<Item = String>) -> CommandRequest {
    let ops = keys.into_iter().map(|key| put(write_id(9, 1), key, "x").op.expect("a put has an operation"));
    command(Some(write_id(9, 1)), Kind::Txn(kv::Txn { then_ops: ops.collect(), ..kv::Txn::default() }))
}
