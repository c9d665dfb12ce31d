//! `flotilla-lab bench` against a real cluster: the JSON report has the fields that scripts rely on, its
//! numbers are consistent, and acknowledged writes are verified, also across leader failures.

use std::sync::Arc;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{DownGuard, run_local};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, binary, ports};
use serde_json::Value;

const NODES: &str = "1,2,3";

async fn start_cluster() -> Arc<Cluster> {
    let cluster = Arc::new(Cluster::builder().shards(16).weight(Weight::Medium).start().await);
    let groups = [format!("1={NODES}"), format!("2={NODES}")];
    cluster.flotilla(&["ctl", "join", &groups[0], &groups[1], "--wait"]).await.expect(0, &[]);
    cluster
}

/// Runs a short benchmark on a few keys and returns its JSON report.
async fn bench(cluster: &Cluster, extra_args: &[&str]) -> Value {
    let common_args =
        ["--json", "--keys", "200", "--value-size", "64", "--warm-up", "200ms", "--clients", "8"];
    let arguments = [&["bench"], &common_args[..], extra_args].concat();
    cluster.lab(&arguments).await.expect(0, &[]).json()
}

fn number(report: &Value, field: &str) -> f64 {
    report[field].as_f64().unwrap_or_else(|| panic!("{field} is not a number in {report}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_measures_and_verifies_every_operation() {
    let cluster = start_cluster().await;
    for op in ["put", "get", "append", "mixed", "scan", "txn"] {
        let report = bench(&cluster, &["--op", op, "--duration", "1s"]).await;
        assert_eq!((report["target"].as_str(), report["op"].as_str()), (Some("flotilla"), Some(op)));
        assert_eq!((number(&report, "clients"), number(&report, "errors")), (8.0, 0.0), "{report}");
        let ops = number(&report, "ops");
        let seconds = number(&report, "seconds");
        assert!(ops > 0.0 && (0.9..10.0).contains(&seconds), "{report}");
        assert!((number(&report, "ops_per_s") * seconds / ops - 1.0).abs() < 0.01, "{report}");
        let latencies = ["p50_us", "p99_us", "max_us"].map(|field| number(&report, field));
        assert!(latencies.is_sorted() && latencies[0] > 0.0, "{report}");
        assert!(number(&report, "checks") > 0.0 && number(&report, "violations") == 0.0, "{report}");
        assert!(number(&report, "server_cpu_us_per_op") > 0.0, "the nodes run on this host: {report}");
        assert!(number(&report["disk"], "fsync_p50_us") > 0.0 && number(&report["host"], "cores") > 0.0);
    }
    let report = bench(&cluster, &["--target", "gateway", "--op", "mixed", "--duration", "1s"]).await;
    assert_eq!((report["target"].as_str(), number(&report, "errors")), (Some("gateway"), 0.0), "{report}");
    assert!(number(&report, "checks") > 0.0 && number(&report, "violations") == 0.0, "{report}");
}

/// Runs each benchmark of `make bench` at a tiny scale, and draws its results.
#[tokio::test(flavor = "multi_thread")]
async fn saved_results_are_drawn_as_tables_and_plots() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dirs = ["one", "two"].map(|name| temp_dir.path().join(name));
    let _down = dirs.each_ref().map(|dir| DownGuard(dir));
    let bases = [ports::allocate_base(1), ports::allocate_base(1)];
    for ((dir, base), groups) in dirs.iter().zip(bases).zip(["1", "2"]) {
        let flags = ["--nodes", "1", "--groups", groups, "--base-port", &base.to_string(), "--detach"];
        run_local("up", dir, &flags).await.expect(0, &[]);
    }
    let root = temp_dir.path().display();
    let lab = async |command: String| binary::run_lab(&command.split(' ').collect::<Vec<_>>()).await;
    let matrix = format!("matrix --endpoints 127.0.0.1:{} --disk {root} --duration 1s", bases[1] + 1);
    let two = format!("127.0.0.1:{}", bases[1] + 1);
    let benchmarks = [
        ("comparison", format!("{matrix} --ops scan --scan-rows 7"), "| scan of 7 rows | 4 | 1 | flotilla |"),
        ("ycsb", format!("{matrix} --ops ycsb-d,ycsb-e"), "| ycsb-e | 4 | 1 | flotilla |"),
        (
            "groups",
            format!("groups --dir {root}/one --dir {root}/two --idle 50ms --duration 1s"),
            "| 2 | 64 |",
        ),
        (
            "scaling",
            format!("scaling --cluster flotilla={two} --disk {root} --duration 1s"),
            "| txn | flotilla | 1 |",
        ),
        (
            "balancing",
            format!("balancing --endpoints {two} --disk {root} --even 1s --duration 1s"),
            "| in group 2 | 32 |",
        ),
        ("large", format!("large --dir {root}/two --duration 2s"), "| 1 to 2 |"),
    ];
    for (name, command, row) in benchmarks {
        let flags = format!("--keys 300 --clients 4 --warm-up 0 --results {root}/{name}.json");
        lab(format!("bench {command} {flags}")).await.expect(0, &[]);
        lab(format!("bench plot {root}/{name}.json")).await.expect(0, &[row]);
        let svg = std::fs::read_to_string(format!("{root}/{name}.svg")).expect("a plot");
        assert!(svg.ends_with("</svg>\n") && !svg.contains("NaN"), "{svg}");
    }
    let read_results = |name: &str| -> Value {
        let text = std::fs::read_to_string(format!("{root}/{name}.json")).expect("the results are readable");
        serde_json::from_str(&text).expect("JSON")
    };
    let idle = &read_results("groups")["measurements"]["groups"]["idle"][1];
    assert!(number(idle, "resident_bytes") > 1e6 && number(idle, "disk_bytes") > 1e4, "{idle}");
    let mut results = read_results("large");
    let large = &mut results["measurements"]["large"];
    assert!(number(&large["samples"][1]["storage"], "memory_limit_bytes") > 1e8, "{large}");
    assert!(number(large, "peak_resident_bytes") > 1e6, "{large}");

    large["report"]["violations"] = 1.into();
    std::fs::write(format!("{root}/invalid.json"), results.to_string()).expect("the file is writable");
    lab(format!("bench plot {root}/invalid.json")).await.expect(1, &["its results are invalid"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn feature_table_measures_the_selected_rows_and_leaves_nothing_behind() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let base = ports::allocate_base(3);
    let command = format!(
        "bench features watch-1-under-*,etcd-kubernetes-*,http-put,redis-xadd-read-ack --no-peer --rounds 1 \
         --duration 300ms --warm-up 0 --base-port {base} --dir {} -- --nodes 1",
        dir.path().display()
    );
    let output = binary::run_lab(&command.split(' ').collect::<Vec<_>>()).await.expect(0, &[]).stdout;
    let table: Vec<Vec<_>> = output
        .lines()
        .filter(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    assert_eq!(table[0], ["row", "CPU us", "entries", "ops/s", "ms"]);
    assert!(table[2..].iter().map(|row| row[0]).eq([
        "watch-1-under-load",
        "etcd-kubernetes-update",
        "http-put",
        "redis-xadd-read-ack"
    ]));
    // Each row writes, so it also has log entries.
    for cell in table[2..].iter().flat_map(|row| &row[1..]) {
        assert!(cell.replace(',', "").parse::<f64>().expect("a number") > 0.0, "{output}");
    }
    assert_eq!(std::fs::read_dir(dir.path()).expect("the directory remains").count(), 0);
    assert!(std::net::TcpStream::connect(("127.0.0.1", base + 1)).is_err(), "the node still runs");
}

#[tokio::test(flavor = "multi_thread")]
async fn open_loop_bench_accounts_for_a_paused_leader() {
    let cluster = start_cluster().await;
    let running = cluster.clone();
    let run = tokio::spawn(async move { bench(&running, &["--rate", "100", "--duration", "12s"]).await });
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!run.is_finished());
    let leader = cluster.wait_leader(1).await;
    // Pause the leader instead of killing it: a killed leader is replaced too quickly to show up in the
    // latency.
    cluster.node(leader).pause();
    cluster.wait_leader_other_than(1, leader).await;
    cluster.node(leader).resume();
    let report = run.await.expect("the run ends");
    assert_eq!(number(&report, "violations"), 0.0, "{report}");
    // Half of the shards had no leader for an election timeout.
    assert!(number(&report, "max_us") > 100_000.0, "{report}");
    // Every scheduled operation is counted: it succeeded, failed, or never started because no client was
    // free.
    let [ops, errors, unstarted] = ["ops", "errors", "unstarted"].map(|field| number(&report, field));
    assert!((1199.0..=1201.0).contains(&(ops + errors + unstarted)) && ops > 100.0, "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_move_reports_pauses_and_verifies_moved_rows() {
    let cluster = start_cluster().await;
    let arguments =
        ["bench", "move", "--json", "--moves", "2", "--shard-bytes", "2000000", "--baseline", "1s"];
    let rates = ["--rate", "100", "--other-rate", "100"];
    let report = cluster.lab(&[&arguments[..], &rates].concat()).await.expect(0, &[]).json();
    assert_eq!((number(&report, "moves"), number(&report, "bytes")), (2.0, 4_000_000.0), "{report}");
    let positive = ["mb_per_s", "pause_p50_ms", "pause_max_ms", "other_gap_max_ms", "baseline_gap_max_ms"];
    assert!(positive.iter().all(|field| number(&report, field) > 0.0), "{report}");
    assert!(number(&report, "pause_p50_ms") <= number(&report, "pause_max_ms"), "{report}");
    assert!(number(&report, "checks") > 1000.0 && number(&report, "violations") == 0.0, "{report}");

    let lost = "{bench-move}fill-0000000007";
    cluster.flotilla(&["delete", lost]).await.expect(0, &[]);
    cluster
        .lab(&[&arguments[..], &rates, &["--prefilled"]].concat())
        .await
        .expect(1, &[lost, "the key is missing"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_restart_reports_write_gaps() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let temp_dir = tempfile::tempdir().expect("a temporary directory");
    let dir = temp_dir.path().join("cluster");
    let base = ports::allocate_base(3);
    let _down = DownGuard(&dir);
    run_local("up", &dir, &["--base-port", &base.to_string(), "--shards", "8", "--groups", "2", "--detach"])
        .await
        .expect(0, &[]);
    let endpoints = [1, 2, 3].map(|node| format!("127.0.0.1:{}", base + node)).join(",");
    let target_args = ["bench", "restart", "--endpoints", &endpoints, "--dir", dir.to_str().expect("UTF-8")];
    let workload_args = ["--json", "--writers", "1", "--transfers", "2", "--rounds", "1", "--kills", "1"];
    let report = binary::run_lab(&[&target_args[..], &workload_args].concat()).await.expect(0, &[]).json();
    for (event, count) in [("baseline", 6.0), ("transfer", 2.0), ("restart", 3.0), ("kill", 1.0)] {
        let gaps = ["gap_p50_ms", "gap_max_ms"].map(|field| number(&report[event], field));
        assert!(number(&report[event], "count") == count && gaps[0] > 0.0 && gaps.is_sorted(), "{report}");
    }
    assert!(number(&report, "writes") > 0.0 && number(&report, "violations") == 0.0, "{report}");
}
