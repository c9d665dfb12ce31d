//! The commands `flotilla txn` and `flotilla watch`.

use flotilla_e2e::cluster::{Cluster, key_in_shard};
use serde_json::{Value, json};

async fn start() -> Cluster {
    let (cluster, _) = Cluster::single_node().shards(4).start_with_groups(&[(1, &[1]), (2, &[1])]).await;
    cluster
}

/// Runs the words of `line`, and returns the standard output.
async fn run(cluster: &Cluster, line: &str, code: i32) -> String {
    cluster.flotilla(&line.split(' ').collect::<Vec<_>>()).await.expect(code, &[]).stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn txn_prints_its_reads_and_exits_with_1_after_the_else_branch() {
    let cluster = start().await;
    let [a, b] = [0, 3].map(|shard| key_in_shard(shard, 4, 0));
    let create = format!("txn if absent {a} and version {b} 0 then put {a} 100 put {b} 0");
    assert_eq!(run(&cluster, &create, 0).await, "ok\n");
    assert_eq!(run(&cluster, &create, 1).await, "");

    let transfer =
        format!("txn if value {a} 100 then increment {a} -30 increment {b} 30 else get {a} get no");
    for _ in 0..2 {
        let printed = run(&cluster, &format!("{transfer} --idempotency-key once"), 0).await;
        assert_eq!(printed, format!("{a}\t70\n{b}\t30\n"));
    }
    assert_eq!(run(&cluster, &transfer, 1).await, format!("{a}\t70\nno\n"));

    let get: Value = run(&cluster, &format!("get {a} --json"), 0).await.parse().expect("JSON");
    let read = format!("txn if version {a} {} and exists {b} then get {a} delete no --json", get["version"]);
    let found = json!({"key": a, "found": true, "value": "70", "version": get["version"]});
    let results = json!([found, {"key": "no", "found": false, "version": 0}]);
    assert_eq!(
        run(&cluster, &read, 0).await,
        format!("{}\n", json!({"succeeded": true, "results": results}))
    );

    // No word is reserved, and the output is escaped.
    let odd = "txn -- put else -a\tb append else then expire else 1h get else";
    assert_eq!(run(&cluster, odd, 0).await, "else\t-a\\tbthen\n");
    assert_ne!(run(&cluster, "ttl else", 0).await, "none\n");
    run(&cluster, &format!("txn delete {a} persist else increment else 1"), 1).await;
    assert_eq!(run(&cluster, &format!("get {a}"), 0).await, "70\n", "a refused operation undoes the others");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_resumes_from_its_cursor_file_and_from_a_printed_cursor() {
    let cluster = start().await;
    let file = cluster.dir().join("cursor").display().to_string();
    let watch =
        async |flags: &str| run(&cluster, &format!("watch {{w}} --cursor-file {file} {flags}"), 0).await;
    run(&cluster, "put {w}old 0", 0).await;
    assert_eq!(watch("--list --count 0").await, "listed\t{w}old\t0\nlist_done\n");
    let start = std::fs::read_to_string(&file).expect("the cursor is saved");
    run(&cluster, "txn put {w}a 1\n2 put {w}b 3", 0).await;
    run(&cluster, "put other 4", 0).await;
    run(&cluster, "delete {w}old", 0).await;
    run(&cluster, "put {w}c 5 --ttl 1ms", 0).await;
    assert_eq!(watch("--list --count 1").await, "put\t{w}a\t1\\n2\n");
    assert_eq!(watch("--keys-only --count 2").await, "put\t{w}b\ndelete\t{w}old\n");
    assert_eq!(watch("--count 2").await, "put\t{w}c\t5\nexpired\t{w}c\n");

    let mut cursor = start.trim().to_owned();
    for (key, value) in [("{w}a", "1\n2"), ("{w}b", "3")] {
        let line = run(&cluster, &format!("--json watch {{w}} --count 1 --cursor {cursor}"), 0).await;
        let event: Value = line.parse().expect("one line of JSON");
        assert_eq!([&event["kind"], &event["key"], &event["value"]], ["put", key, value]);
        cursor = event["cursor"].as_str().expect("a cursor").to_owned();
    }
    for selection in ["--exact {w}b", "--start {w}b --end {w}c"] {
        let listed = run(&cluster, &format!("watch {selection} --list --count 0"), 0).await;
        assert_eq!(listed, "listed\t{w}b\t3\nlist_done\n", "{selection}");
    }

    cluster.flotilla(&["watch", "--exact", ""]).await.expect(2, &["empty"]);
    std::fs::write(&file, "notes").expect("the file is writable");
    cluster.flotilla(&["watch", "--cursor-file", &file]).await.expect(2, &["name another file"]);
    assert_eq!(std::fs::read_to_string(&file).expect("the file exists"), "notes");
    cluster.finish().await;
}
