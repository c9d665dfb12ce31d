//! The fixture of the cloud-migration tests: a cluster with a few megabytes of data, and an object store.

use std::collections::BTreeMap;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Code, ErrorKind};
use flotilla_objstore::{Location, RequestOptions, Target, WriteMode};
use flotilla_test_support::fake_s3;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;

use crate::cluster::binary::CommandOutput;
use crate::cluster::limiter::Weight;
use crate::cluster::{Cluster, ClusterBuilder, GroupSpecs};
use crate::migration_store::MigrationStore;
use crate::proxy::{LinkFaults, Proxy};

/// The time limit of every wait.
pub const TIMEOUT: Duration = Duration::from_secs(90);
/// The key of encrypted backups.
pub const BACKUP_KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";
/// The pause between polls. Each poll starts a process, so polling without one would take a whole CPU.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const BUCKET: &str = "bucket";
/// The name of the default credentials file.
pub const CREDENTIALS: &str = "keys";
/// Three groups on the same three nodes.
pub const THREE_GROUPS: GroupSpecs<'static> = &[(1, &[1, 2, 3]), (2, &[1, 2, 3]), (3, &[1, 2, 3])];
/// Five groups on the same three nodes.
pub const FIVE_GROUPS: GroupSpecs<'static> =
    &[(1, &[1, 2, 3]), (2, &[1, 2, 3]), (3, &[1, 2, 3]), (4, &[1, 2, 3]), (5, &[1, 2, 3])];
/// Rate limits low enough for a test to observe each state. Every file uses a multipart upload.
pub const SLOW_ARGS: &[&str] = &[
    "--freeze-until=dumped",
    "--dump-bytes-per-second=4000000",
    "--upload-bytes-per-second=1000000",
    "--part-bytes=5242880",
    "--multipart-bytes=1000",
];
/// No rate limits. The command waits until the job has finished.
pub const FAST_ARGS: &[&str] = &["--wait"];

/// An S3 server and the credentials files for it.
pub struct TestStore {
    address: String,
    seaweed: Option<Seaweed>,
    /// If set, dumps are uploaded through this migration store instead of directly to the bucket.
    migration_store: Option<MigrationStore>,
    /// The id that the migration store assigned to each dump, by the test's prefix for that dump.
    external_ids: Mutex<BTreeMap<String, String>>,
    dir: tempfile::TempDir,
}

impl TestStore {
    /// Starts a server inside the test's process. It does not check signatures.
    pub async fn in_memory() -> Self {
        Self::new(&fake_s3::start().await.endpoint, None)
    }

    /// Starts SeaweedFS, which only the `interop` tier has.
    pub fn seaweed() -> Self {
        let server = Seaweed::start(BUCKET);
        Self::new(&server.endpoint(), Some(server))
    }

    fn new(endpoint: &str, seaweed: Option<Seaweed>) -> Self {
        let store = Self {
            address: endpoint.replace("http://", ""),
            seaweed,
            migration_store: None,
            external_ids: Mutex::default(),
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        store.write_credentials(CREDENTIALS, SECRET_KEY, &store.address);
        store
    }

    /// Puts a migration store in front of the bucket, using the current credentials.
    pub fn behind_migration_store(self) -> Self {
        Self { migration_store: Some(MigrationStore::start(&self)), ..self }
    }

    /// Adds an encryption key to the current credentials.
    pub fn encrypted(self) -> Self {
        let mut text = std::fs::read_to_string(self.credentials_file()).expect("the credentials exist");
        text += &format!("FLOTILLA_BACKUP_KEY={BACKUP_KEY}\n");
        std::fs::write(self.credentials_file(), text).expect("the credentials can be written");
        self
    }

    /// Lets the nodes of `cluster` use this store's credentials files.
    pub fn share_with(&self, cluster: ClusterBuilder) -> ClusterBuilder {
        cluster.setting("backup_credentials_dir", format!("{:?}", self.dir.path()))
    }

    /// Returns the S3 server's `host:port`.
    pub fn address(&self) -> String {
        self.address.clone()
    }

    /// Starts a proxy in front of the store, and points the default credentials file at it.
    pub async fn start_proxy(&self) -> Proxy {
        let proxy = Proxy::start(self.address(), LinkFaults::default()).await;
        self.write_credentials(CREDENTIALS, SECRET_KEY, &proxy.address());
        proxy
    }

    /// Atomically writes the credentials file `name`, with this secret and endpoint address. Returns
    /// `name`.
    pub fn write_credentials(&self, name: &str, secret: &str, address: &str) -> String {
        let text = format!(
            "AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={secret}\n\
             AWS_ENDPOINT_URL=http://{address}\nAWS_ALLOW_HTTP=true\n"
        );
        let new = self.dir.path().join("new");
        let path = self.dir.path().join(name);
        let mut options = std::fs::OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(0o600).open(&new);
        std::io::Write::write_all(&mut opened.expect("a new file"), text.as_bytes())
            .expect("the credentials can be written");
        std::fs::rename(new, &path).expect("the file can be renamed");
        name.to_owned()
    }

    /// Returns the `s3://` URL of the dump with this prefix.
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{}", self.path(prefix))
    }

    /// Returns the URL to pass to `backup` and `restore`. With a migration store, this is the store's base
    /// URL until the store has assigned an id, and the URL of that dump afterwards.
    fn target(&self, prefix: &str) -> String {
        match (&self.migration_store, self.external_id(prefix)) {
            (Some(migration_store), Some(name)) => format!("{}/api/v2/migration/{name}", migration_store.url),
            (Some(migration_store), None) => migration_store.url.clone(),
            (None, _) => self.url(prefix),
        }
    }

    fn path(&self, prefix: &str) -> String {
        match self.external_id(prefix) {
            Some(name) => format!("test/stores/{name}"),
            None => format!("test/{prefix}"),
        }
    }

    fn external_id(&self, prefix: &str) -> Option<String> {
        self.external_ids.lock().expect("the lock is not poisoned").get(prefix).cloned()
    }

    /// Kills SeaweedFS.
    pub fn kill(&mut self) {
        self.seaweed.as_mut().expect("the server is SeaweedFS").kill();
    }

    /// Restarts SeaweedFS with its existing data.
    pub fn restart(&mut self) {
        self.seaweed.as_mut().expect("the server is SeaweedFS").restart(BUCKET);
    }

    /// Returns the path of the default credentials file.
    pub fn credentials_file(&self) -> String {
        self.dir.path().join(CREDENTIALS).display().to_string()
    }

    /// Returns a client for the objects of a dump, which bypasses the nodes and any migration store.
    pub fn objects(&self, prefix: &str) -> Target {
        let credentials_file = Some(self.credentials_file().into());
        let location = Location { url: self.url(prefix), credentials_file, external_id: None };
        Target::open(&location, RequestOptions::default()).expect("the credentials are valid")
    }

    /// Modifies an object of a dump.
    pub async fn modify_object(&self, prefix: &str, key: &str, modify: impl FnOnce(&mut Vec<u8>)) {
        let objects = self.objects(prefix);
        let mut bytes = objects.get(key).await.expect("the object exists").to_vec();
        modify(&mut bytes);
        objects.put(key, bytes.into(), WriteMode::Overwrite).await.expect("the object can be written");
    }

    /// Reads and parses the manifest of a dump.
    pub async fn manifest(&self, prefix: &str) -> Value {
        let manifest = self.objects(prefix).get("MANIFEST.json").await.expect("the manifest exists");
        serde_json::from_slice(&manifest).expect("JSON")
    }
}

/// A cluster and an object store.
pub struct MigrationFixture {
    /// The object store. It is dropped before the cluster, which then only logs errors.
    pub store: TestStore,
    /// The cluster.
    pub cluster: Cluster,
}

impl MigrationFixture {
    /// Starts three nodes with two groups, 8 shards and 8 MB of data, and an in-memory store.
    pub async fn new() -> Self {
        Self::with_store(TestStore::in_memory().await).await
    }

    /// Like [`Self::new`], with the given store.
    pub async fn with_store(store: TestStore) -> Self {
        let fixture = Self::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
        fixture.fill(8000).await;
        fixture
    }

    /// Starts three nodes with these groups and no data.
    pub async fn empty(store: TestStore, shards: u32, groups: GroupSpecs<'_>) -> Self {
        Self::with_cluster(store, Cluster::builder().shards(shards).tiny_ssts(), groups).await
    }

    /// Like [`Self::empty`], with a custom cluster.
    pub async fn with_cluster(store: TestStore, cluster: ClusterBuilder, groups: GroupSpecs<'_>) -> Self {
        let (cluster, _) = store.share_with(cluster).weight(Weight::Medium).start_with_groups(groups).await;
        Self { store, cluster }
    }

    /// Imports the first `count` rows of [`row`].
    pub async fn fill(&self, count: u64) {
        let file = self.cluster.dir().join("rows.tsv");
        let lines: String = (0..count).map(row).map(|(key, value)| format!("{key}\t{value}\n")).collect();
        std::fs::write(&file, lines).expect("the file can be written");
        self.cluster.flotilla(&["import", &file.display().to_string()]).await.expect(0, &[]);
    }

    /// Starts a backup. With a migration store, also waits for the id that the store assigns to it.
    pub async fn start(&self, prefix: &str, extra_args: &[&str]) {
        self.try_start(prefix, extra_args).await.expect(0, &["started"]);
        if self.store.migration_store.is_some() {
            let name = |status: &Value| status["external_id"].as_str().unwrap_or_default().to_owned();
            let named = self.wait_status("external id assigned", |status| !name(status).is_empty()).await;
            self.store
                .external_ids
                .lock()
                .expect("the lock is not poisoned")
                .insert(prefix.to_owned(), name(&named));
        }
    }

    /// Runs `flotilla backup start`.
    pub async fn try_start(&self, prefix: &str, extra_args: &[&str]) -> CommandOutput {
        let url = self.store.target(prefix);
        let mut args = vec!["backup", "start", &url, "--credentials", CREDENTIALS];
        args.extend(extra_args);
        self.cluster.flotilla(&args).await
    }

    /// Runs `flotilla restore`.
    pub async fn restore(&self, prefix: &str) -> CommandOutput {
        self.cluster.flotilla(&["restore", &self.store.target(prefix), "--credentials", CREDENTIALS]).await
    }

    /// Returns the status of the latest job.
    pub async fn status(&self) -> Value {
        self.cluster.flotilla(&["--json", "migration", "status"]).await.json()
    }

    /// Waits until the status of the latest job satisfies `predicate`, and returns it.
    pub async fn wait_status(&self, description: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        let started = Instant::now();
        loop {
            let status = self.status().await;
            if predicate(&status) {
                return status;
            }
            assert!(started.elapsed() < TIMEOUT, "timed out waiting for {description:?}: {status}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the latest job is in `state`, and returns its status.
    pub async fn wait_state(&self, state: &str) -> Value {
        self.wait_status(state, |status| status["state"] == state).await
    }

    /// Retries a put until it is no longer refused because of the freeze.
    pub async fn wait_writable(&self) {
        let started = Instant::now();
        loop {
            let output = self.cluster.flotilla(&["put", "after", "x"]).await;
            if output.exit_code == 0 {
                return;
            }
            assert!(output.stderr.contains("read-only for cloud migration"), "{}", output.stderr);
            assert!(started.elapsed() < TIMEOUT, "still read-only");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the job has thawed the group of `key`.
    pub async fn wait_key_writable(&self, client: &Client, key: &str) {
        let started = Instant::now();
        while let Err(error) = client.put(key.to_owned(), "x").await {
            assert_eq!(error.kind(), ErrorKind::Refused(Code::ReadOnly), "{error}");
            assert!(started.elapsed() < TIMEOUT, "still read-only");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.assert_no_freeze_expired();
    }

    /// Asserts that no group has waited for the lease of a freeze to end, instead of being thawed by its job.
    pub fn assert_no_freeze_expired(&self) {
        for node in self.cluster.nodes() {
            let log = self.cluster.node(node).log_text();
            assert_eq!(log.lines().find(|line| line.contains("did not renew its freeze")), None);
        }
    }

    /// Waits until the latest job has ended and has no cleanup pending. Returns its status.
    pub async fn wait_finished(&self) -> Value {
        self.wait_status("finished and cleaned up", |status| {
            is_terminal(status) && status["cleanup_pending"] == Value::Array(Vec::new())
        })
        .await
    }

    /// Like [`Self::wait_finished`], and asserts that the job failed with the error `code`.
    pub async fn wait_failed(&self, code: &str) -> Value {
        let status = self.wait_finished().await;
        assert!(status["state"] == "error" && status["error"]["code"] == code, "expected {code}: {status}");
        status
    }

    /// Asserts that `flotilla backup verify --deep` accepts the dump.
    pub async fn verify(&self, prefix: &str) {
        let url = self.store.target(prefix);
        let credentials = self.store.credentials_file();
        let args = ["backup", "verify", &url, "--deep", "--credentials-file", &credentials];
        self.cluster.flotilla(&args).await.expect(0, &["backup is valid"]);
    }

    /// Asserts that no node has dump files left, and that the store has no orphaned objects or multipart
    /// uploads under this prefix.
    pub async fn assert_cleaned_up(&self, prefix: &str) {
        for node in self.cluster.nodes() {
            let local = self.cluster.node(node).data_dir().join("migration");
            let remaining: Vec<_> =
                std::fs::read_dir(&local).into_iter().flatten().flatten().map(|e| e.path()).collect();
            assert!(remaining.is_empty(), "node {node} still has {remaining:?}");
        }
        let gc = self.orphans(prefix, &[]).await;
        for kind in ["objects", "uploads", "skipped"] {
            assert_eq!(gc[kind], serde_json::json!([]), "{gc}");
        }
    }

    /// Waits until the store has a multipart upload in progress under this prefix.
    pub async fn wait_multipart_upload(&self, prefix: &str) {
        while self.orphans(prefix, &["--no-cluster"]).await["uploads"] == serde_json::json!([]) {
            let status = self.status().await;
            assert!(!is_terminal(&status), "no multipart upload was seen: {status}");
        }
    }

    async fn orphans(&self, prefix: &str, extra_args: &[&str]) -> Value {
        let url = self.store.url(prefix);
        let credentials = self.store.credentials_file();
        let args = ["--json", "backup", "gc", &url, "--credentials-file", &credentials];
        self.cluster.flotilla(&[&args[..], extra_args].concat()).await.json()
    }

    /// Starts a job and keeps it in the `init` state, by holding the migration lock, until `while_locked`
    /// returns.
    pub async fn start_with_lock_held(&self, prefix: &str, while_locked: impl AsyncFnOnce(&Value)) {
        let client = self.cluster.client().await;
        let held = client.admin().lock_migrations("an operator", TIMEOUT, TIMEOUT).await;
        let held = held.expect("the lock becomes free");
        self.start(prefix, &[]).await;
        let owned = self.wait_status("owned", |status| status["owner"]["leased"] == true).await;
        assert_eq!(owned["state"], "init", "{owned}");
        while_locked(&owned).await;
        client.admin().unlock_migrations(held.token).await.expect("the token is current");
    }

    /// Exports all keys and values.
    pub async fn export(&self) -> BTreeMap<String, String> {
        let output = self.cluster.flotilla(&["export", "-"]).await.expect(0, &[]);
        let pair = |line: &str| {
            let (key, value) = line.split_once('\t').expect("a tab");
            (key.to_owned(), value.to_owned())
        };
        output.stdout.lines().filter(|line| !line.starts_with("# ")).map(pair).collect()
    }
}

fn is_terminal(status: &Value) -> bool {
    ["done", "error", "cancelled"].contains(&status["state"].as_str().unwrap_or_default())
}

/// Returns whether the job is in `state`. For `upload`, some bytes must also have been uploaded.
pub fn is_in_state(status: &Value, state: &str) -> bool {
    status["state"] == state && (state != "upload" || status["bytes_uploaded"].as_u64() > Some(0))
}

/// Returns a row of test data. The value is 1000 hex digits and compresses to half.
pub fn row(number: u64) -> (String, String) {
    let mut random = SmallRng::seed_from_u64(number);
    let mut value: String = (0..32).map(|_| format!("{:032x}", random.random::<u128>())).collect();
    value.truncate(1000);
    (format!("key{number}"), value)
}

/// Asserts that a job has failed for good with this error code in this phase.
pub fn assert_failed(final_status: &Value, code: &str, phase: &str) {
    let error = &final_status["error"];
    let found = serde_json::json!([final_status["state"], error["code"], error["phase"], error["retryable"]]);
    assert_eq!(found, serde_json::json!(["error", code, phase, false]), "{final_status}");
    assert!(error["message"].as_str().is_some_and(|message| message.len() > 20), "{final_status}");
}

/// Returns whether the job is past the freeze and has not ended.
pub fn is_frozen(status: &Value) -> bool {
    status["state"] == "dump" || status["state"] == "upload"
}
