//! Encrypted backups in a directory: missing, wrong and rotated keys, and objects that were changed.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use flotilla_dump::Point;
use flotilla_e2e::cluster::{Cluster, binary, eventually};
use flotilla_e2e::migration_fixture::{BACKUP_KEY, TIMEOUT};
use flotilla_e2e::rows::{assert_scan, make_rows, put_all, scan_all};
use flotilla_objstore::{
    BACKUP_KEY_VAR, Credentials, Location, ObjstoreError, RequestOptions, Target, WriteMode,
};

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
    let (cluster, client) =
        Cluster::builder().nodes(2).controllers(1).shards(2).start_with_groups(&[(1, &[2])]).await;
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

    let builder = Cluster::single_node().shards(3);
    let (cluster, client) = builder.start_with_groups(&[(1, &[1])]).await;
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

async fn start_with_key() -> Cluster {
    let (cluster, _) = Cluster::single_node().shards(2).start_with_groups(&[(1, &[1])]).await;
    restart_with_keys(&cluster, 1, BACKUP_KEY).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_continuous_backup_is_named_and_leaves_the_cluster_ready_for_another_restore() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("prod");
    let older = dir.path().join("older");
    let url = format!("file://{}", root.display());
    let location = Location { url: url.clone(), ..Location::default() };
    let credentials = Credentials::default().with(BACKUP_KEY_VAR, BACKUP_KEY);
    let (source, cluster) = tokio::join!(Box::pin(start_with_key()), Box::pin(start_with_key()));
    source.flotilla(&["backup", "start", older.to_str().unwrap(), "--wait"]).await.expect(0, &[]);
    source.flotilla(&["put", "a", "in the base"]).await.expect(0, &[]);
    source.flotilla(&["backup", "schedule", &url, "--continuous=1s"]).await.expect(0, &[]);
    let target = Target::with_credentials(&location, &credentials, RequestOptions::default()).unwrap();
    let newest = async || Box::pin(target.find_point(None)).await.map_err(|error| error.to_string());
    eventually("a base", TIMEOUT, async || newest().await.map(drop)).await;
    source.flotilla(&["put", "b", "in an increment"]).await.expect(0, &[]);
    // The cut of the next point may precede the put.
    let needed = newest().await.unwrap().1.number + 2;
    let (base, mut point) = eventually("a point with the put", TIMEOUT, async || {
        newest().await.ok().filter(|found| found.1.number >= needed).ok_or_else(String::new)
    })
    .await;
    source.finish().await;

    let restore = ["restore", &url];
    let follow = ["restore", &url, "--follow"];
    let objects = files(&root);
    let find = |suffix: &str| objects.iter().rfind(|path| path.to_str().unwrap().ends_with(suffix)).unwrap();
    let point_path = find(&Point::key(point.chain, point.number));
    for (path, offset, reason, command) in [
        (find(".kvd"), 60, "fails authentication", &restore[..]),
        (find(".kvd"), 60, "fails authentication", &follow[..]),
        (find(".rows"), 60, "fails authentication", &restore[..]),
        (find(".rows"), 8, "header is damaged", &restore[..]),
        (point_path, 0, "header is damaged", &restore[..]),
    ] {
        let original = fs::read(path).unwrap();
        let mut changed = original.clone();
        changed[offset] ^= 1;
        fs::write(path, changed).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        cluster.flotilla(command).await.expect(1, &[name, reason, "dump_damaged"]);
        fs::write(path, original).unwrap();
    }

    let original = fs::read(point_path).unwrap();
    fs::write(point_path, &original[..original.len() / 2]).unwrap();
    let key_file = dir.path().join("key");
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&key_file).unwrap();
    writeln!(file, "{BACKUP_KEY_VAR}={BACKUP_KEY}").unwrap();
    let inspect = async |command| {
        cluster
            .flotilla(&["--json", "backup", command, &url, "--credentials-file", key_file.to_str().unwrap()])
            .await
    };
    let listed = inspect("list").await.expect(0, &[point_path.file_name().unwrap().to_str().unwrap()]).json();
    assert_eq!(listed[0]["to_ms"], point.previous_ms, "{listed}");
    assert_eq!(inspect("verify").await.expect(1, &[]).json()["chains"], listed);
    fs::write(point_path, original).unwrap();

    // These objects are authentic, but belong elsewhere.
    let dump = root.join(&base.name);
    let saved = dir.path().join("saved");
    fs::rename(&dump, &saved).unwrap();
    fs::rename(&older, &dump).unwrap();
    cluster.flotilla(&restore).await.expect(1, &[&base.name, "another job"]);
    fs::rename(&dump, &older).unwrap();
    fs::rename(&saved, &dump).unwrap();
    let original = fs::read(point_path).unwrap();
    let key = point_path.strip_prefix(&root).unwrap().to_str().unwrap();
    point.previous_ms += 1;
    target.put(key, point.to_json().into(), WriteMode::Overwrite).await.unwrap();
    cluster.flotilla(&restore).await.expect(1, &[key, "different backups"]);
    fs::write(point_path, original).unwrap();

    assert!(scan_all(&cluster.client().await, "").await.is_empty());
    cluster.flotilla(&restore).await.expect(0, &[]);
    cluster.flotilla(&["get", "a"]).await.expect(0, &["in the base"]);
    cluster.flotilla(&["get", "b"]).await.expect(0, &["in an increment"]);

    // A takeover needs no key of the previous writer, and leaves its points readable with that key.
    restart_with_keys(&cluster, 1, &"7".repeat(64)).await;
    let schedule = ["backup", "schedule", &url, "--continuous=1s", "--wait"];
    cluster.flotilla(&schedule).await.expect(2, &["another key", "--take-over"]);
    cluster.flotilla(&[&schedule[..], &["--take-over"]].concat()).await.expect(0, &[]);
    assert!(matches!(target.read_claims().await, Err(ObjstoreError::Key(_))), "the old writer is refused");
    let both = Credentials::default().with(BACKUP_KEY_VAR, &format!("{},{BACKUP_KEY}", "7".repeat(64)));
    let target = Target::with_credentials(&location, &both, RequestOptions::default()).unwrap();
    assert_eq!(Box::pin(target.find_point(Some(point.time_ms))).await.unwrap().0, base);
    assert!(Box::pin(target.find_point(None)).await.unwrap().0.chain > base.chain);
    cluster.finish().await;
}
