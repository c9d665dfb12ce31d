//! A bucket that keeps versions, in SeaweedFS.

use std::process::Command;

use flotilla_objstore::{VerifyDepth, WriteMode};
use flotilla_test_support::tools;

use crate::support::seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed};
use crate::support::{BUCKET, damaged, fast_retries, open_bucket};
use crate::verify::upload_dump;

/// Sends a signed request for `path`, which follows the bucket's name, and returns the response's body.
fn request(server: &Seaweed, method: &str, path: &str, body: &str) -> String {
    let output = Command::new(tools::system("curl"))
        .args(["--silent", "--fail-with-body", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3"])
        .args(["--user", &format!("{ACCESS_KEY}:{SECRET_KEY}"), "--request", method, "--data-binary", body])
        .args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "content-type: application/xml"])
        .arg(format!("{}/{BUCKET}{path}", server.endpoint()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{method} {path}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the key and the id of each `element` of the list of versions whose `IsLatest` is `is_latest`.
fn versions(server: &Seaweed, element: &str, is_latest: bool) -> Vec<(String, String)> {
    let field = |entry: &str, name: &str| {
        entry.split_once(&format!("<{name}>")).unwrap().1.split_once('<').unwrap().0.to_owned()
    };
    let listing = request(server, "GET", "?prefix=prod&versions=", "");
    let opening = format!("<{element}>");
    let entries = listing.split(&opening).skip(1).filter(|it| field(it, "IsLatest") == is_latest.to_string());
    entries.map(|entry| (field(entry, "Key"), field(entry, "VersionId"))).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn retention_leaves_versions_that_the_documented_lifecycle_rule_frees_without_harm() {
    let server = Seaweed::start(BUCKET);
    let enable = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    request(&server, "PUT", "?versioning=", enable);
    let [expired, kept] =
        ["prod/old", "prod/new"].map(|it| open_bucket(&server.endpoint(), it, fast_retries()));
    kept.check_writable().await.unwrap();
    let files = upload_dump(&expired).await.files;
    upload_dump(&kept).await;
    let overwrite = kept.put(&files[0].key, "other".into(), WriteMode::CreateOnly).await;
    assert_eq!(overwrite.unwrap_err().code(), "target_exists");

    expired.delete_objects("m1-a1").await.unwrap();
    assert!(
        !expired.has_manifest().await.unwrap() && expired.list_objects("m1-a1/").await.unwrap().is_empty()
    );
    let noncurrent = versions(&server, "Version", false);
    assert!(noncurrent.iter().any(|(key, _)| key.ends_with(&files[0].key)), "{noncurrent:?}");

    for (key, id) in noncurrent.into_iter().chain(versions(&server, "DeleteMarker", true)) {
        request(&server, "DELETE", &format!("/{key}?versionId={id}"), "");
    }
    let left = versions(&server, "Version", true);
    assert!(left.iter().all(|(key, _)| key.starts_with("prod/new/")), "{left:?}");
    assert!(damaged(&kept, VerifyDepth::Deep).await.is_empty());
}
