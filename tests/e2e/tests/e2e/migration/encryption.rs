//! Encrypted backups in a directory: missing, wrong and rotated keys, and objects that were changed.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use flotilla_e2e::cluster::{Cluster, binary};
use flotilla_e2e::rows::{assert_scan, make_rows, put_all, scan_all};
use flotilla_objstore::BACKUP_KEY_VAR;

use super::BACKUP_KEY;

/// Returns the files below `dir`, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> =
        entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect();
    found.sort();
    found
}

async fn restart_with_keys(cluster: &Cluster, node: u64, keys: &str) {
    cluster.kill9(&[node]);
    cluster.node(node).start_with_env(&[(BACKUP_KEY_VAR, keys)]);
    cluster.wait_settled(&cluster.client().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_backup_has_no_plaintext_and_restores_only_intact_and_with_its_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().display().to_string();
    let other_key = "7".repeat(64);
    let rotated = format!("{other_key},{BACKUP_KEY}");
    let rows = make_rows("secret", 200, 1000);

    // Node 1 creates the job, and node 2 writes the files.
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[2])]).await;
    put_all(&client, &rows).await;
    restart_with_keys(&cluster, 1, BACKUP_KEY).await;
    let start = ["backup", "start", &path, "--wait", "--codec=none", "--keep-objects"];
    cluster.flotilla(&start).await.expect(1, &["encryption_key", "node 2", "is not set"]);
    restart_with_keys(&cluster, 2, &rotated).await;
    cluster.flotilla(&["migration", "retry", "--wait"]).await.expect(0, &[]);
    cluster.finish().await;
    let mut objects = files(dir.path());
    for object in &objects {
        let text = String::from_utf8_lossy(&fs::read(object).unwrap()).into_owned();
        assert!(!text.contains("secret") && !text.contains("shard"), "{object:?} has plaintext");
    }

    let verify = async || {
        let arguments = ["backup", "verify", "--deep", &path];
        binary::run_with_env(&arguments, Stdio::null(), &[(BACKUP_KEY_VAR, BACKUP_KEY)]).await
    };
    verify().await.expect(0, &["200 keys", "backup is valid"]);
    binary::run(&["backup", "gc", &path, "--no-cluster", "--delete"]).await.expect(1, &[BACKUP_KEY_VAR]);

    let builder = Cluster::builder().nodes(1).controllers(1).shards(3);
    let cluster = builder.start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1])]).await;
    let restore = ["restore", &path];
    cluster.flotilla(&restore).await.expect(1, &["MANIFEST.json is encrypted with key", "is not set"]);
    restart_with_keys(&cluster, 1, &other_key).await;
    cluster.flotilla(&restore).await.expect(1, &["encryption_key", "has only"]);
    restart_with_keys(&cluster, 1, &rotated).await;

    objects.retain(|object| object.extension().is_some_and(|extension| extension == "kvd"));
    let original = fs::read(&objects[1]).unwrap();
    let mut changed = original.clone();
    *changed.last_mut().unwrap() ^= 1;
    let mut other_key_id = original.clone();
    other_key_id[8] ^= 1;
    let truncated = original[..original.len() - 1].to_vec();
    let mut swapped = fs::read(&objects[0]).unwrap();
    swapped.resize(original.len(), 0);
    for (bytes, reason) in [
        (changed, "fails authentication"),
        (truncated, "size"),
        (swapped, "byte 48 fails"),
        (other_key_id, "header is damaged"),
    ] {
        fs::write(&objects[1], bytes).unwrap();
        verify().await.expect(1, &["s00001-0000.kvd", reason]);
        cluster.flotilla(&restore).await.expect(1, &["s00001-0000.kvd", reason, "dump_damaged"]);
        assert!(scan_all(&client, "").await.is_empty());
    }
    fs::write(&objects[1], original).unwrap();
    cluster.flotilla(&restore).await.expect(0, &["restored 200 keys"]);
    assert_scan(&client, "", &rows).await;
    cluster.finish().await;
}
