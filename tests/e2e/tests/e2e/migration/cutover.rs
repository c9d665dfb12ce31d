//! The mistakes and disasters around a cutover that must not leave two writable clusters.

use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_e2e::migration_fixture::TIMEOUT;

const SHARDS: u32 = 2;
const SERVING: &str = "GET /readyz?check=serving";

/// Repeats a command until it prints `text`.
async fn until_printed(cluster: &Cluster, arguments: &[&str], text: &str) {
    eventually(text, TIMEOUT, async || {
        let output = cluster.flotilla_with_timeout("2s", arguments).await;
        let printed = format!("{}{}", output.stdout, output.stderr);
        printed.contains(text).then_some(()).ok_or(printed)
    })
    .await;
}

async fn start_standby(url: &str) -> Cluster {
    let standby = Cluster::builder().nodes(1).controllers(1).shards(SHARDS).start().await;
    standby.join(&standby.client().await, &[(1, &[1])]).await;
    until_printed(&standby, &["restore", url, "--follow"], "is a standby").await;
    standby
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_promotion_nor_a_recovery_opens_a_second_cluster() {
    let source = Cluster::builder().nodes(4).controllers(1).shards(SHARDS).http().start().await;
    let client = source.client().await;
    source.join(&client, &[(1, &[1, 2, 3]), (2, &[4])]).await;
    let key = key_in_shard(shards_of(&source.config(&client).await, 1)[0], SHARDS, 0);
    let url = source.backup_url("continuous");
    source.flotilla(&["backup", "schedule", &url, "--continuous=1s"]).await.expect(0, &[]);
    let (standby, second) = tokio::join!(Box::pin(start_standby(&url)), Box::pin(start_standby(&url)));
    second.flotilla(&["restore", "--promote"]).await.expect(1, &["may still be running", "--force"]);
    let swapped = standby.flotilla(&["migration", "cutover", "--to", &source.endpoints().join(",")]).await;
    swapped.expect(1, &["error: this cluster is a standby"]);

    // Node 3 misses the fence.
    assert_eq!(source.http(4, SERVING, "").await.0, 200);
    source.stop(&[3]).await;
    let to = standby.endpoints().join(",");
    source.flotilla(&["migration", "cutover", "--to", &to]).await.expect(0, &["fenced for good"]);
    assert_eq!(source.http(4, SERVING, "").await.0, 503);
    assert_eq!(source.http(4, "GET /readyz", "").await.0, 200);
    second.flotilla(&["restore", "--promote"]).await.expect(1, &["a cutover has fenced the source"]);

    // It becomes the only replica of group 1, and the record is lost. Only group 2 knows of the cutover.
    source.kill9(&[1, 2]);
    source.restart(&[3]);
    let plan = source.dir().join("recovery.plan").display().to_string();
    until_printed(&source, &["recover", "plan", "--plan", &plan, "--lost", "1,2"], "does not lift").await;
    source.stop(&[3]).await;
    let dir = source.node(3).data_dir().display().to_string();
    source.flotilla(&["recover", "apply", "--plan", &plan, "--yes", "--dir", &dir]).await.expect(0, &[]);
    source.restart(&[3]);
    until_printed(&source, &["recover", "verify"], "a cutover has fenced this cluster").await;
    until_printed(&source, &["status"], "lost the outcome").await;
    assert_ne!(source.flotilla_with_timeout("1s", &["put", &key, "refused"]).await.exit_code, 0);
    let cancel = async |flags: &[&str]| {
        source.flotilla(&[&["migration", "cutover", "--cancel"], flags].concat()).await
    };
    cancel(&[]).await.expect(1, &["lost the outcome"]);
    cancel(&["--force", "--to", &to]).await.expect(1, &["the standby has been opened"]);

    standby.finish().await;
    cancel(&["--force"]).await.expect(0, &["cancelled"]);
    source.flotilla(&["put", &key, "accepted"]).await.expect(0, &[]);
    source.finish().await;
}
