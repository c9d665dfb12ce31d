//! `import`, `export` and `scan`: what they preserve, how they fail, and what they read without a quorum.

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, Stdio};
use std::time::Duration;

use flotilla_e2e::cluster::binary::{self, CommandOutput};
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_e2e::datasets::{Rows, parse_tsv};
use flotilla_e2e::rows::{make_rows, put_all, scan_all};
use flotilla_proto::kv_v1::{GetShardsDataRequest, ShardPhase, TransferCursor, TransferPhase};
use flotilla_types::shard_of_key;
use serde_json::{Value, json};

fn path_in(cluster: &Cluster, name: &str) -> String {
    cluster.dir().join(name).display().to_string()
}

async fn import_from_pipe(cluster: &Cluster, input: &[u8]) -> CommandOutput {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(input).expect("the input fits into the pipe");
    drop(writer);
    let endpoints = cluster.endpoints().join(",");
    binary::run_with_stdin(&["import", "-", "--endpoints", &endpoints, "--timeout", "60s"], reader.into())
        .await
}

/// Runs `flotilla` with this stdout, and returns its exit code and stderr.
fn run_with_stdout(cluster: &Cluster, arguments: &[&str], stdout: impl Into<Stdio>) -> (Option<i32>, String) {
    let mut command = Command::new(binary::flotilla_path());
    command.args(arguments).args(["--endpoints", &cluster.endpoints().join(","), "--timeout", "60s"]);
    let output = command.stdout(stdout).output().expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

async fn scan_json(cluster: &Cluster, prefix: &str) -> Value {
    cluster.flotilla(&["--json", "scan", prefix]).await.expect(0, &[]).json()["rows"].take()
}

#[tokio::test(flavor = "multi_thread")]
async fn export_and_import_keep_bytes_and_expiry_and_destroy_nothing() {
    let (cluster, client) = Cluster::single_node().start_with_groups(&[(1, &[1])]).await;
    assert_eq!(scan_json(&cluster, "").await, json!([]));
    import_from_pipe(&cluster, b"\xef\xbb\xbfalice\t1\r\nbob\t2\r\nold\t3\texpires_at_ms=1700000000000")
        .await
        .expect(0, &["imported 2 lines", "skipped 1 expired"]);
    import_from_pipe(&cluster, b"a\t1\nb\nc\t3\n").await.expect(2, &["line 2", "1 lines were imported"]);
    let expected = [("a", "1"), ("alice", "1"), ("bob", "2")].map(|(key, value)| (key.into(), value.into()));
    assert_eq!(scan_all(&client, "").await, Rows::from(expected));

    // More than one page of a scan.
    put_all(&client, &make_rows("row", 1100, 20)).await;
    put_all(&client, &[((0..=255).collect(), Vec::new()), ("\u{feff}".into(), "\"\\n\"\r".into())].into())
        .await;
    client.put_with_ttl("ttl", "x", Duration::from_secs(86_400)).await.expect("puts");
    let rows = scan_all(&client, "").await;
    assert_eq!(scan_json(&cluster, "").await.as_array().map(Vec::len), Some(rows.len()));
    let expiry = async || scan_json(&cluster, "ttl").await[0]["expires_at_ms"].as_u64().expect("an expiry");
    let expires_at_ms = expiry().await;

    let file = path_in(&cluster, "all.tsv");
    let foreign = path_in(&cluster, "all.tsv.tmp");
    [&file, &foreign].iter().for_each(|path| fs::write(path, "precious").expect("written"));
    cluster.flotilla(&["export", &file]).await.expect(2, &["already exists", "--overwrite"]);
    assert_eq!(fs::read(&file).expect("exists"), b"precious");
    cluster.flotilla(&["export", &file, "--overwrite"]).await.expect(0, &[]);
    assert_eq!(fs::read(&foreign).expect("exists"), b"precious");

    for key in rows.keys().filter(|key| !key.starts_with(b"row")) {
        client.delete(key.clone()).await.expect("deletes");
    }
    cluster.flotilla(&["import", &file]).await.expect(0, &[]);
    assert!(scan_all(&client, "").await == rows);
    // The import sends the time that remains, so the expiry moves by the latency of one put.
    assert!(expiry().await.abs_diff(expires_at_ms) <= 60_000);

    for (arguments, code_on_closed_pipe) in
        [(&["scan"][..], 0), (&["--json", "scan"], 0), (&["export", "-"], 1)]
    {
        let (_, closed) = std::io::pipe().expect("a pipe");
        assert_eq!(
            run_with_stdout(&cluster, arguments, closed).0,
            Some(code_on_closed_pipe),
            "{arguments:?}"
        );
        let full = File::options().write(true).open("/dev/full").expect("/dev/full exists");
        let (code, stderr) = run_with_stdout(&cluster, arguments, full);
        assert!(code == Some(1) && stderr.contains("No space left"), "{arguments:?}: {code:?} {stderr}");
    }
    cluster.finish().await;
}

/// Makes group 1 seal `shard`, as the target of the move in `config` would.
async fn seal(cluster: &Cluster, shard: u32, config: u64) {
    eventually("node 1 has sealed the shard", Duration::from_secs(60), async || {
        let cursor = Some(TransferCursor { phase: TransferPhase::Delta.into(), ..Default::default() });
        let request =
            GetShardsDataRequest { gid: 1, shard, config, cursor, seal: true, ..Default::default() };
        let mut leader = cluster.peer_kv_client(cluster.wait_leader(1).await);
        let mut chunks = leader.get_shards_data(request).await.map_err(|status| status.to_string())?;
        let response = chunks.get_mut().message().await.map(|chunk| chunk.map(|chunk| chunk.message));
        let phase = phase_on_node_1(cluster, 1, shard).await;
        (phase == Some(ShardPhase::Sealed)).then_some(()).ok_or(format!("{phase:?} after {response:?}"))
    })
    .await;
}

async fn phase_on_node_1(cluster: &Cluster, gid: u64, shard: u32) -> Option<ShardPhase> {
    let view = cluster.view().await;
    let group = view.replicas(gid).find(|found| found.node == 1)?.replica.group.as_ref()?;
    Some(group.shards.iter().find(|status| status.shard == shard)?.phase())
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_export_reads_everything_from_a_restarted_lone_survivor_in_mid_move() {
    const SHARDS: u32 = 6;
    let cluster = Cluster::builder().shards(SHARDS).slow_moves(20).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[2]), (3, &[1, 2, 3])]).await;
    let config = cluster.config(&client).await;
    let moving = shards_of(&config, 1);
    let lost = shards_of(&config, 2);
    let mut rows = make_rows("row", 300, 500);
    put_all(&client, &rows).await;
    let whole = cluster.flotilla(&["scan", "--stale", "--keys-only", "none"]).await.expect(0, &[]);
    assert_eq!(whole.stdout, "");

    // One shard is sealed for a target that is lost. Another is partly copied to a target that survives.
    let move_config = cluster.move_no_wait(&client, moving[0], 2).await;
    cluster.move_no_wait(&client, moving[1], 3).await;
    cluster.kill9(&[2]);
    cluster.wait_phase(3, moving[1], ShardPhase::Pulling).await;
    seal(&cluster, moving[0], move_config).await;
    // No later append carries the commit index of the last write to the survivor's disk.
    let last = key_in_shard(moving[1], SHARDS, 0);
    let version = client.put(last.clone(), "last").await.expect("puts").version;
    rows.insert(last.into(), "last".into());
    let has_last = |view: &flotilla_e2e::cluster::ClusterView| {
        let survivor = view.replicas(1).filter(|found| found.node == 1);
        let mut shards = survivor.flat_map(|found| &found.replica.group).flat_map(|group| &group.shards);
        let found = shards.any(|status| status.shard == moving[1] && status.version >= version);
        found.then_some(()).ok_or("not yet".to_owned())
    };
    cluster.wait_view("the survivor has applied the last write", has_last).await;
    cluster.kill9(&[3]);
    let file = path_in(&cluster, "all.tsv");
    cluster.flotilla_with_timeout("2s", &["export", &file]).await.expect(3, &[]);
    let names = fs::read_dir(cluster.dir()).expect("lists").map(|entry| entry.expect("an entry").file_name());
    let names: Vec<_> = names.map(|name| name.to_string_lossy().into_owned()).collect();
    assert!(!names.iter().any(|name| name.contains("all.tsv") || name.ends_with(".partial")), "{names:?}");
    cluster.kill9(&[1]);
    cluster.restart(&[1]);
    eventually("the survivor has opened its replicas", Duration::from_secs(60), async || {
        let source = phase_on_node_1(&cluster, 1, moving[0]).await;
        let phases = (source, phase_on_node_1(&cluster, 3, moving[1]).await);
        (phases == (Some(ShardPhase::Sealed), Some(ShardPhase::Pulling)))
            .then_some(())
            .ok_or(format!("{phases:?}"))
    })
    .await;

    let arguments = ["--json", "export", "--stale", &file];
    let exported = cluster.flotilla_with_timeout("3s", &arguments).await.expect(4, &["incomplete"]);
    assert_eq!(exported.json()["missing_shards"], json!(lost));
    let text = fs::read_to_string(&file).expect("the export exists");
    let (lines, trailer) = text.trim_end().rsplit_once('\n').expect("several lines");
    assert!(trailer.contains("INCOMPLETE"), "{trailer}");
    let found = parse_tsv(format!("{lines}\n# end of flotilla export\n").as_bytes()).expect("parses");
    rows.retain(|key, _| !lost.contains(&shard_of_key(key, SHARDS).get()));
    assert_eq!(found.len(), rows.len());
    assert!(found.into_iter().eq(rows.clone()));
    let scan =
        cluster.flotilla_with_timeout("3s", &["--json", "scan", "--stale"]).await.expect(4, &[]).json();
    assert_eq!(
        (scan["rows"].as_array().map(Vec::len), &scan["missing_shards"]),
        (Some(rows.len()), &json!(lost))
    );
}
