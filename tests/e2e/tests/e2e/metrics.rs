//! The `/metrics` page of real nodes.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{
    CommandRequest, CommandStreamRequest, Get, Increment, Op, Put, ScanRequest, TaggedCommand, WriteId,
};
use flotilla_proto::v1;
use futures::TryStreamExt;

/// One scrape of one node.
struct Page {
    text: String,
    /// The values by series. A series is written without the prefix `flotilla_` and without quotes.
    series: BTreeMap<String, f64>,
}

impl Page {
    async fn scrape(cluster: &Cluster, node: u64) -> Self {
        let (status, text) = cluster.http(node, "GET /metrics", "").await;
        assert_eq!(status, 200, "{text}");
        let mut series = BTreeMap::new();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (name, value) = line.rsplit_once(' ').unwrap();
            let name = name.trim_start_matches("flotilla_").replace('"', "");
            assert_eq!(series.insert(name, value.parse().unwrap()), None, "a duplicate series: {line}");
        }
        Self { text, series }
    }

    /// Scrapes `node` until it has all of the `expected` values.
    async fn wait(cluster: &Cluster, node: u64, expected: &[(&str, u32)]) -> Self {
        eventually("the metrics have the expected values", WAIT_TIMEOUT, async || {
            let page = Self::scrape(cluster, node).await;
            match expected.iter().find(|(name, value)| page.series.get(*name) != Some(&f64::from(*value))) {
                Some((name, value)) => Err(format!("{name} is {:?}, not {value}", page.series.get(*name))),
                None => Ok(page),
            }
        })
        .await
    }

    fn get(&self, series: &str) -> f64 {
        *self.series.get(series).unwrap_or_else(|| panic!("the page has no series {series}"))
    }

    /// Returns the series that start with `prefix` and are not 0, as `rest value`.
    fn nonzero(&self, prefix: &str) -> Vec<String> {
        let nonzero = self.series.iter().filter(|(_, value)| **value != 0.0);
        nonzero.filter_map(|(name, value)| Some(format!("{} {value}", name.strip_prefix(prefix)?))).collect()
    }

    /// Returns the table of `wiki/Metrics.md`.
    fn table(&self) -> String {
        let comments = |kind: &'static str| {
            let lines = self.text.lines().filter_map(move |line| line.strip_prefix(kind)?.split_once(' '));
            lines.map(|(name, text)| (name.trim_start_matches("flotilla_"), text))
        };
        let help: BTreeMap<&str, &str> = comments("# HELP ").collect();
        let mut table = "| Metric | Type | Labels | Meaning |\n|---|---|---|---|\n".to_owned();
        for (name, kind) in comments("# TYPE ") {
            let labels =
                self.labels(&if kind == "histogram" { format!("{name}_count") } else { name.into() });
            table += &format!("| `{name}` | {kind} | {labels} | {} |\n", help[name]);
        }
        table
    }

    /// Lists the labels of a metric, with the values of those that have a fixed set of them.
    fn labels(&self, metric: &str) -> String {
        const ENUMERATED: [&str; 8] =
            ["certificate", "db", "kind", "outcome", "phase", "reason", "state", "step"];
        let prefix = format!("{metric}{{");
        let sets = self.series.keys().filter_map(|series| series.strip_prefix(&prefix)?.strip_suffix('}'));
        let mut labels = BTreeMap::<&str, BTreeSet<&str>>::new();
        for (label, value) in sets.flat_map(|set| set.split(',')).filter_map(|pair| pair.split_once('=')) {
            labels.entry(label).or_default().insert(value);
        }
        let describe = |(label, values): (&str, BTreeSet<&str>)| {
            if ENUMERATED.contains(&label) {
                format!("`{label}` ({})", Vec::from_iter(values).join(", "))
            } else {
                format!("`{label}`")
            }
        };
        labels.into_iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

/// Checks that `wiki/Metrics.md` ends with the table of `page`. The text before it is written by hand.
fn assert_documented(page: &Page) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../wiki/Metrics.md");
    let text = std::fs::read_to_string(path).unwrap();
    let expected = format!("{}\n{}", text.split_once("\n| ").unwrap().0, page.table());
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        std::fs::write(path, &expected).unwrap();
    }
    let actual = std::fs::read_to_string(path).unwrap();
    let difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    assert!(actual == expected, "run this test with UPDATE_GOLDENFILES=1; {path} differs at {difference:?}");
}

/// Checks the page with `promtool`, and that the tool does find a broken convention.
fn assert_promtool_accepts(page: &Page) {
    let promtool = flotilla_test_support::tools::pinned("promtool");
    let check = |text: &str| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        Command::new(&promtool).args(["check", "metrics"]).stdin(file.reopen().unwrap()).output().unwrap()
    };
    let output = check(&page.text);
    assert!(output.status.success(), "{output:?}");
    assert!(!check(&page.text.replace("_age_seconds", "_age_milliseconds")).status.success());
}

fn command(gid: u64, kind: Kind) -> CommandRequest {
    let issued_at_ms = UNIX_EPOCH.elapsed().unwrap().as_secs() * 1000;
    let id = Some(WriteId { client: rand::random(), lane: 0, seq: 1, issued_at_ms });
    CommandRequest {
        gid,
        id,
        op: Some(Op { kind: Some(kind) }),
        timeout_ms: 60_000,
        ..CommandRequest::default()
    }
}

fn put(key: String) -> Kind {
    Kind::Put(Put { key: key.into(), value: "text".into(), ..Put::default() })
}

fn get(key: &'static str) -> Kind {
    Kind::Get(Get { key: key.into(), any_type: false })
}

/// Starts one node with one group.
async fn start_single(shards: u32) -> Cluster {
    let (cluster, _) = Cluster::single_node().shards(shards).http().start_with_groups(&[(1, &[1])]).await;
    Page::wait(&cluster, 1, &[("replica_shards_served{gid=1}", shards), ("node_ready", 1)]).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_counted_once_by_operation_and_outcome() {
    let cluster = start_single(1).await;
    let mut kv = cluster.kv_client(1);
    // A stream batches the puts, and runs the gets on their own.
    let commands = (0..100).map(|key| put(key.to_string())).chain((0..10).map(|_| get("missing")));
    let tagged =
        (0..).zip(commands).map(|(tag, kind)| TaggedCommand { tag, command: Some(command(1, kind)) });
    let message = CommandStreamRequest { commands: tagged.collect() };
    let replies = kv.command_stream(futures::stream::iter([message])).await.unwrap().into_inner();
    replies.try_collect::<Vec<_>>().await.unwrap();
    kv.command(command(1, get("1"))).await.unwrap();
    kv.command(command(7, get("1"))).await.unwrap();
    let increment = Increment { key: "1".into(), ..Increment::default() };
    kv.command(command(1, Kind::Increment(increment))).await.unwrap();
    kv.scan(ScanRequest { gid: 1, shards: vec![0], timeout_ms: 60_000, ..ScanRequest::default() })
        .await
        .unwrap();
    let page = Page::scrape(&cluster, 1).await;
    let expected = [
        "{operation=get,outcome=ok} 11",
        "{operation=get,outcome=redirected} 1",
        "{operation=increment,outcome=rejected} 1",
        "{operation=put,outcome=ok} 100",
        "{operation=scan,outcome=ok} 1",
    ];
    assert_eq!(page.nonzero("requests_total"), expected);
    assert_eq!(page.get("request_duration_seconds_count{operation=get}"), 11.0);
    assert_eq!(page.get("request_duration_seconds_bucket{operation=put,le=+Inf}"), 100.0);
    for timed in ["raft_log_fsync", "raft_commit", "raft_apply"] {
        assert!(page.get(&format!("{timed}_duration_seconds_sum")) > 0.0, "{timed}");
    }
    assert!(page.get("request_duration_seconds_sum{operation=put}") > 0.0);
    assert_eq!(page.get("replica_keys{gid=1}"), 100.0);

    let mut gateway = cluster.gateway(1);
    gateway.get(v1::GetRequest { key: "missing".into(), stale: false }).await.unwrap();
    gateway.increment(v1::IncrementRequest { key: "1".into(), ..Default::default() }).await.unwrap_err();
    gateway
        .scan(v1::ScanRequest::default())
        .await
        .unwrap()
        .into_inner()
        .try_collect::<Vec<_>>()
        .await
        .unwrap();
    for (request, status) in [("GET /v1/kv/missing", 404), ("GET /v1/kv/1?a=b", 400), ("GET /v1/kv", 200)] {
        assert_eq!(cluster.http(1, request, "").await.0, status, "{request}");
    }
    let expected = [
        "{protocol=grpc,operation=get,outcome=ok} 1",
        "{protocol=grpc,operation=increment,outcome=rejected} 1",
        "{protocol=grpc,operation=scan,outcome=ok} 1",
        "{protocol=http,operation=get,outcome=ok} 1",
        "{protocol=http,operation=get,outcome=rejected} 1",
        "{protocol=http,operation=scan,outcome=ok} 1",
    ];
    assert_eq!(Page::scrape(&cluster, 1).await.nonzero("gateway_requests_total"), expected);
    cluster.finish().await;
}

/// Returns the series of a node that has begun to move half of its `shards` into a second group.
async fn series_during_moves(shards: u32) -> BTreeSet<String> {
    let cluster = start_single(shards).await;
    cluster.join_no_wait(&cluster.client().await, &[(2, &[1])]).await;
    let page = eventually("a shard has moved", WAIT_TIMEOUT, async || {
        let page = Page::scrape(&cluster, 1).await;
        if page.get("moves_finished_total{outcome=arrived}") > 0.0 { Ok(page) } else { Err(page.text) }
    })
    .await;
    page.series.into_keys().filter(|series| !series.starts_with("node_info")).collect()
}

mod full {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn backup_age_survives_a_restart_and_reads_from_ssts_show_in_the_block_cache() {
        let cluster = start_single(1).await;
        let client = cluster.client().await;
        // Each value fills a block.
        for key in 0..20 {
            client.put(key.to_string(), "v".repeat(20_000)).await.unwrap();
        }
        let before = Page::wait(&cluster, 1, &[("backup_last_success_timestamp_seconds", 0)]).await;
        cluster.flotilla(&["backup", "start", &cluster.backup_url("one"), "--wait"]).await.expect(0, &[]);
        cluster.stop(&[1]).await;
        cluster.restart(&[1]);
        let address = cluster.node(1).spec().http.as_deref().unwrap();
        eventually("the HTTP port listens", WAIT_TIMEOUT, async || {
            tokio::net::TcpStream::connect(address).await.map_err(|error| error.to_string())
        })
        .await;
        let started = Page::wait(&cluster, 1, &[("node_ready", 1), ("migration_state{state=done}", 1)]).await;
        let taken = started.get("backup_last_success_timestamp_seconds");
        assert!(
            (before.get("node_time_seconds")..started.get("node_time_seconds")).contains(&taken),
            "{taken}"
        );
        assert!(
            started.get("backup_last_size_bytes") > 0.0 && started.get("rocksdb_sst_bytes{db=data}") > 0.0
        );
        let client = cluster.client().await;
        let read_all = async || {
            for key in 0..20 {
                client.get(key.to_string()).await.unwrap();
            }
            let page = Page::scrape(&cluster, 1).await;
            ["hits", "misses"].map(|kind| page.get(&format!("rocksdb_block_cache_{kind}_total")))
        };
        let [cold_hits, cold_misses] = read_all().await;
        let [hits, misses] = read_all().await;
        // A scan at startup may have cached a few of the blocks.
        assert!(cold_misses >= 10.0, "{cold_misses}");
        assert!(hits - cold_hits >= 20.0 && misses - cold_misses < 10.0, "{hits} hits and {misses} misses");
        cluster.finish().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn leader_that_loses_its_quorum_reports_no_leadership_no_served_shards_and_failed_requests() {
        let (cluster, _) = Cluster::builder().shards(4).http().start_with_groups(&[(1, &[1, 2, 3])]).await;
        let leader = cluster.wait_leader(1).await;
        let healthy =
            [("replica_has_quorum{gid=1}", 1), ("replica_shards_served{gid=1}", 4), ("node_ready", 1)];
        Page::wait(&cluster, leader, &healthy).await;
        let others: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
        cluster.kill9(&others);
        let outage = [
            ("replica_has_quorum{gid=1}", 0),
            ("replica_leader{gid=1}", 0),
            ("replica_shards_served{gid=1}", 0),
            ("replica_shards{gid=1,phase=serving}", 0),
            ("replica_shards{gid=1,phase=unavailable}", 4),
            ("cluster_shards", 4),
            ("node_ready", 0),
        ];
        Page::wait(&cluster, leader, &outage).await;
        let request = CommandRequest { timeout_ms: 100, ..command(1, get("key")) };
        cluster.kv_client(leader).command(request).await.unwrap();
        let failed = Page::scrape(&cluster, leader).await.nonzero("requests_total{operation=get,outcome=");
        assert!(failed == ["timeout} 1"] || failed == ["unavailable} 1"], "{failed:?}");
        let mut positive =
            vec!["gateway_requests_total{protocol=grpc,operation=get,outcome=cancelled}".to_owned()];
        positive.push("replica_no_quorum_seconds{gid=1}".to_owned());
        positive.extend(others.iter().map(|peer| format!("follower_silent_seconds{{gid=1,peer={peer}}}")));
        eventually("the missing nodes and an abandoned request are reported", WAIT_TIMEOUT, async || {
            let mut gateway = cluster.gateway(leader);
            let request = v1::GetRequest { key: "key".into(), stale: false };
            let _ = tokio::time::timeout(Duration::from_millis(200), gateway.get(request)).await;
            let page = Page::scrape(&cluster, leader).await;
            positive
                .iter()
                .find(|series| page.get(series) == 0.0)
                .map_or(Ok(()), |series| Err(series.clone()))
        })
        .await;

        cluster.restart(&others);
        let changes = "replica_leader_changes_total{gid=1}";
        let before = Page::wait(&cluster, leader, &healthy).await.get(changes);
        let next = others[usize::from(cluster.wait_leader(1).await == others[0])].to_string();
        eventually("a leader change is counted", WAIT_TIMEOUT, async || {
            let output = cluster.flotilla(&["ctl", "transfer-leader", "1", &next]).await;
            if Page::scrape(&cluster, leader).await.get(changes) > before {
                Ok(())
            } else {
                Err(output.stderr)
            }
        })
        .await;
        cluster.finish().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn thousands_of_moving_shards_add_no_series() {
        let few = series_during_moves(2).await;
        let many = series_during_moves(4096).await;
        assert_eq!(few.symmetric_difference(&many).collect::<Vec<_>>(), [""; 0]);
        assert!(
            (500..1200).contains(&many.len()),
            "wiki/Metrics.md promises about 1,000 series: {}",
            many.len()
        );
    }
}

mod interop {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn page_passes_promtool_and_matches_the_documented_table() {
        let cluster =
            Cluster::builder().nodes(2).controllers(1).shards(2).http().redis().etcd().secure().start().await;
        cluster.join(&cluster.client().await, &[(1, &[1, 2])]).await;
        for node in [1, 2] {
            let put = serde_json::json!({ "key": "YQ==" });
            let tls = cluster.credentials().tls.as_ref();
            assert_eq!(cluster.etcd_json(node, tls, None, "kv/put", &put).await.0, 200);
        }
        let page = eventually("a leader reports its follower's lag", WAIT_TIMEOUT, async || {
            let page = Page::scrape(&cluster, cluster.wait_leader(1).await).await;
            if page.text.contains("flotilla_follower_lag_entries{") { Ok(page) } else { Err(page.text) }
        })
        .await;
        assert_documented(&page);
        assert_promtool_accepts(&page);
        let days_left = |certificate: &str| {
            let expiry =
                page.get(&format!("certificate_expiry_timestamp_seconds{{certificate={certificate}}}"));
            (expiry - page.get("node_time_seconds")) / 86_400.0
        };
        assert!((360.0..370.0).contains(&days_left("node")) && (3600.0..3700.0).contains(&days_left("ca")));
        assert!(
            page.get("process_open_fds") > 0.0 && page.get("process_open_fds") < page.get("process_max_fds")
        );
        assert!(page.get("process_resident_memory_bytes") > 1e6 && page.get("node_memory_limit_bytes") > 1e6);
        assert!(
            page.get("disk_free_bytes") > 0.0 && page.get("disk_free_bytes") <= page.get("disk_size_bytes")
        );
        cluster.finish().await;
    }
}
