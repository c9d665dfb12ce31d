//! The history checkers through the `redis` crate, under kills, partitions and shard moves.

use serde_json::Value;

use super::{RunDir, run_chaos};

/// Runs the chaos harness with Redis and etcd clients, and returns its report after checking that the run did
/// real work. The harness waits for 500 replies after each fault and for every form of request, so a slow
/// host only takes longer.
async fn run_with_redis_clients(faults: &str, args: &[&str]) -> Value {
    let dir = RunDir::new();
    let common =
        ["--redis", "--etcd", "--loopback", "--groups", "2", "--clients", "10", "--min-throughput", "5"];
    let fault_args = ["--require-all-faults", "--faults", faults];
    let report = run_chaos(dir.path(), &[&common, &fault_args, args]).await.expect(0, &["running"]).json();
    let count = |name: &str| report["redis"][name].as_u64().unwrap_or(0);
    assert!(count("keys_single") + count("keys_pipelined") > 100, "{report}");
    for form in ["lists_mget", "lists_multi", "lists_eval", "lists_pipelined", "bank_watch", "bank_eval"] {
        assert!(count(form) > 0, "{form} is zero: {report}");
    }
    assert!(report["admin_changes"].as_u64() > Some(0), "no admin operation committed: {report}");
    assert!(report["rounds"]["pubsub"].as_u64() > Some(0), "{report}");
    assert!(report["rounds"]["failover"].as_u64() > Some(0), "{report}");
    assert!(report["rounds"]["etcd"].as_u64() > Some(0), "{report}");
    assert!(report["rounds"]["queues"].as_u64() > Some(0), "{report}");
    for checker in ["wgl", "append", "list-append", "bank", "watch"] {
        let mut verdicts = report["verdicts"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let keys = verdicts.find_map(|line| line.strip_prefix(&format!("{checker}: passed, ")));
        assert!(keys.is_some_and(|keys| !keys.starts_with("0 ")), "{checker} checked no key: {report}");
    }
    report
}

#[tokio::test(flavor = "multi_thread")]
async fn redis_clients_are_linearizable_under_kills_partitions_and_moves() {
    let args = ["--nodes", "3", "--rate", "200", "--seconds", "4"];
    run_with_redis_clients("kill,partition_halves", &args).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn redis_clients_are_linearizable_under_faults_that_outlast_the_gateways_timeout() {
    let faults = "kill,kill_all,pause,rolling_restart,partition_halves,cut_peers,reset,delay,half_open";
    let report = run_with_redis_clients(faults, &["--nodes", "4", "--rate", "400", "--seconds", "150"]).await;
    assert!(report["redis"]["lost_replies"].as_u64() > Some(0), "{report}");
    assert!(report["unknown"].as_u64() > Some(0), "{report}");
}
