//! Backups to a bucket as companies have them: it forbids deletion, throttles, and its tokens expire.

use std::io::Write;
use std::path::Path;

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::cluster::wait::wait_until_healthy;
use flotilla_test_support::fake_s3::{self, FakeS3};

fn write_credentials(dir: &Path, bucket: &FakeS3, token: &str) {
    let mut file = tempfile::NamedTempFile::new_in(dir).expect("a temporary file");
    let keys = "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\nAWS_ALLOW_HTTP=true";
    writeln!(file, "{keys}\nAWS_ENDPOINT_URL={}\nAWS_SESSION_TOKEN={token}", bucket.endpoint)
        .expect("written");
    file.persist(dir.join("keys")).expect("renamed");
}

/// Makes the bucket refuse every deletion and every third request. The token `old` expires once two dump
/// files have been sent.
fn restrict(bucket: &FakeS3) {
    let mut requests = 0;
    let mut files = 0;
    bucket.refuse(move |request| {
        requests += 1;
        let is_old = request.headers().get("x-amz-security-token").is_some_and(|token| token == "old");
        match request.method().as_str() {
            _ if requests % 3 == 0 => return Some((503, "SlowDown")),
            _ if is_old && files >= 2 => return Some((400, "ExpiredToken")),
            "DELETE" => return Some((403, "AccessDenied")),
            "PUT" if request.uri().path().ends_with(".kvd") => files += 1,
            _ => {}
        }
        None
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_backup_outlives_its_token_in_a_throttled_bucket_that_forbids_deletion() {
    let bucket = fake_s3::start().await;
    restrict(&bucket);
    let dir = tempfile::tempdir().expect("a temporary directory");
    write_credentials(dir.path(), &bucket, "old");
    let builder =
        Cluster::single_node().shards(4).setting("backup_credentials_dir", format!("{:?}", dir.path()));
    let (cluster, client) = builder.start_with_groups(&[(1, &[1])]).await;
    client.put("key", "value").await.expect("a write");

    let url = "s3://bucket/prod";
    let schedule = ["backup", "schedule", url, "--credentials", "keys", "--continuous=1s"];
    cluster.flotilla(&schedule).await.expect(0, &[]);
    cluster.wait_for_stdout(&["migration", "status"], "the credentials have expired").await;
    write_credentials(dir.path(), &bucket, "new");
    cluster.wait_for_stdout(&["migration", "status"], "migration 1 (attempt 1): done").await;

    let file = dir.path().join("keys").display().to_string();
    cluster.wait_for_stdout(&["--json", "backup", "list", url, "--credentials-file", &file], "to_ms").await;
    cluster.flotilla(&["backup", "verify", url, "--credentials-file", &file]).await.expect(0, &["is valid"]);
    wait_until_healthy(&cluster).await;
}
