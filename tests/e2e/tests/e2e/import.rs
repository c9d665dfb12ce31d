//! What `flotilla import` guarantees although it writes batches.

use flotilla_e2e::cluster::{Cluster, ClusterBuilder};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::rows::scan_all;

async fn one_node(builder: ClusterBuilder) -> Cluster {
    let (cluster, _) = builder.nodes(1).controllers(1).shards(4).start_with_groups(&[(1, &[1])]).await;
    cluster
}

fn write_file(cluster: &Cluster, lines: &[String]) -> String {
    let path = cluster.dir().join("rows.tsv");
    std::fs::write(&path, lines.join("\n")).expect("the file can be written");
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn last_line_of_a_key_wins_unless_it_has_expired() {
    let cluster = one_node(Cluster::builder().http()).await;
    let client = cluster.client().await;
    client.put("stored", "old").await.expect("puts");
    let mut lines: Vec<_> = (0..2000).map(|index| format!("key{}\t{index}", index % 500)).collect();
    lines.extend(["key7", "stored", "absent"].map(|key| format!("{key}\tnew\texpires_at_ms=1700000000000")));
    let file = write_file(&cluster, &lines);
    cluster.flotilla(&["import", &file]).await.expect(0, &["imported 2000 lines", "3 expired"]);

    let row = |index: u32| (format!("key{}", index % 500).into(), index.to_string().into());
    let expected: Rows = (1500..2000).map(row).chain([("stored".into(), "old".into())]).collect();
    assert_eq!(scan_all(&client, "").await, expected);
    let requests = async |operation: &str| {
        cluster.metric(1, &format!(r#"requests_total{{operation="{operation}",outcome="ok"}}"#)).await
    };
    let requests = requests("put").await + requests("txn").await;
    assert!(requests < 1000.0, "2000 lines took {requests} requests");

    assert_eq!(cluster.flotilla(&["get", "stored"]).await.expect(0, &[]).stdout, "old\n");
    assert_eq!(cluster.flotilla(&["get", "stored", "--no-newline"]).await.expect(0, &[]).stdout, "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_the_first_refused_line_and_all_earlier_ones_are_written() {
    let cluster = one_node(Cluster::builder().secure()).await;
    cluster.flotilla(&["role", "add", "shop", "--read-write", "shop/"]).await.expect(0, &[]);
    let added = cluster.flotilla(&["user", "add", "alice", "--role", "shop"]).await.expect(0, &[]);
    let key =
        |line: u32| format!("{}/{line}", if line >= 700 && line.is_multiple_of(7) { "bank" } else { "shop" });
    let lines: Vec<_> = (1..=1000).map(|line| format!("{}\tvalue", key(line))).collect();
    let file = write_file(&cluster, &lines);
    let denied = cluster.flotilla_as(&["--token", added.stdout.trim()], &["import", &file]).await;

    let rows = scan_all(&cluster.client().await, "").await;
    denied.expect(5, &["line 700:", "bank/700", &format!("({} lines were imported", rows.len())]);
    assert!((1..700).all(|line| rows.contains_key(key(line).as_bytes())));
}
