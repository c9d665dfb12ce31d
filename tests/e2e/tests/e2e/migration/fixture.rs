//! The fixture of the cloud-migration tests: a cluster with a few megabytes of data, and an object store.

use std::collections::BTreeMap;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::binary::Run;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Builder, Cluster, Groups};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;

use super::store::MigrationStore;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed};

/// The pause between polls. Each poll starts a process, so polling without one would take a whole CPU.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const BUCKET: &str = "dumps";
/// Groups on the same three nodes.
pub const THREE: Groups<'static> = &[(1, &[1, 2, 3]), (2, &[1, 2, 3]), (3, &[1, 2, 3])];
pub const FIVE: Groups<'static> =
    &[(1, &[1, 2, 3]), (2, &[1, 2, 3]), (3, &[1, 2, 3]), (4, &[1, 2, 3]), (5, &[1, 2, 3])];
/// Slow enough to be caught in each state, small enough for a small machine. Every file goes in parts.
pub const SLOW: &[&str] = &[
    "--dump-bytes-per-second=4000000",
    "--upload-bytes-per-second=1000000",
    "--part-bytes=5242880",
    "--multipart-bytes=1000",
];
/// As fast as it goes.
pub const FAST: &[&str] = &["--wait"];
pub const TIMEOUT: Duration = Duration::from_secs(90);

/// A store, the part of its bucket that is this test's, and the keys to it.
pub struct Store {
    server: Arc<Seaweed>,
    own: String,
    /// Dumps go through it, if there is one.
    front: Option<MigrationStore>,
    /// The names that it gave to them, by prefix.
    names: Mutex<BTreeMap<String, String>>,
    dir: tempfile::TempDir,
}

impl Store {
    /// None: this machine has none, and the test says so.
    pub fn start() -> Option<Self> {
        Some(Self::of(Seaweed::shared(BUCKET)?))
    }

    /// One that nobody else uses, and that may be killed.
    pub fn start_own() -> Option<Self> {
        Some(Self::of(Arc::new(Seaweed::start(BUCKET)?)))
    }

    fn of(server: Arc<Seaweed>) -> Self {
        static TESTS: AtomicU32 = AtomicU32::new(0);
        let own = format!("t{}", TESTS.fetch_add(1, Ordering::Relaxed));
        let store = Self {
            server,
            own,
            front: None,
            names: Mutex::default(),
            dir: tempfile::tempdir().expect("a temporary directory"),
        };
        store.write_keys("keys", SECRET_KEY, &store.address());
        store
    }

    /// The same behind a migration store, with the keys as they are now.
    pub fn behind_migration_store(self) -> Self {
        Self { front: Some(MigrationStore::start(&self)), ..self }
    }

    /// `host:port`.
    pub fn address(&self) -> String {
        self.server.endpoint().replace("http://", "")
    }

    /// A file with keys, written at one blow: this secret, for a store at this address. Gives its path.
    pub fn write_keys(&self, name: &str, secret: &str, address: &str) -> String {
        let text = format!(
            "AWS_ACCESS_KEY_ID={ACCESS_KEY}\nAWS_SECRET_ACCESS_KEY={secret}\nAWS_ENDPOINT_URL=http://{address}\nAWS_ALLOW_HTTP=true\n"
        );
        let (new, path) = (self.dir.path().join("new"), self.dir.path().join(name));
        let mut options = std::fs::OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(0o600).open(&new);
        std::io::Write::write_all(&mut opened.expect("a new file"), text.as_bytes())
            .expect("it takes the keys");
        std::fs::rename(new, &path).expect("it takes the place of the old one");
        path.display().to_string()
    }

    /// Where something of this test goes, in the bucket.
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{BUCKET}/{}", self.path(prefix))
    }

    /// Where a migration is sent, and once it was, where its dump is asked for.
    fn target(&self, prefix: &str) -> String {
        match (&self.front, self.name(prefix)) {
            (Some(front), Some(name)) => format!("{}/api/v2/migration/{name}", front.url),
            (Some(front), None) => front.url.clone(),
            (None, _) => self.url(prefix),
        }
    }

    fn path(&self, prefix: &str) -> String {
        match self.name(prefix) {
            Some(name) => format!("{}/stores/{name}", self.own),
            None => format!("{}/{prefix}", self.own),
        }
    }

    fn name(&self, prefix: &str) -> Option<String> {
        self.names.lock().expect("nobody panics with it").get(prefix).cloned()
    }

    /// Kills the server, which must be this test's own.
    pub fn kill(&mut self) {
        Arc::get_mut(&mut self.server).expect("a server of its own").kill();
    }

    /// Starts it again on what it had.
    pub fn restart(&mut self) {
        Arc::get_mut(&mut self.server).expect("a server of its own").restart(BUCKET);
    }

    /// The file with the keys.
    pub fn keys(&self) -> String {
        self.dir.path().join("keys").display().to_string()
    }

    /// An object of a dump, as the store has it.
    pub fn read(&self, prefix: &str, key: &str) -> Vec<u8> {
        self.server.read_object(BUCKET, &format!("{}/{key}", self.path(prefix))).expect("the store has it")
    }

    /// Changes an object behind everybody's back.
    pub fn change(&self, prefix: &str, key: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = self.read(prefix, key);
        change(&mut bytes);
        let path = format!("{}/{key}", self.path(prefix));
        assert!(self.server.write_object(BUCKET, &path, &bytes), "the store takes it");
    }

    /// The manifest of a dump.
    pub fn manifest(&self, prefix: &str) -> Value {
        serde_json::from_slice(&self.read(prefix, "MANIFEST.json")).expect("JSON")
    }
}

/// Three nodes, some groups, and a store.
pub struct Fixture {
    // Before the cluster: nodes that cannot reach their store only make noise.
    pub store: Store,
    pub cluster: Cluster,
}

/// What [`Fixture::fill`] writes: values of 1000 bytes that shrink to half.
pub fn row(number: u64) -> (String, String) {
    let mut random = SmallRng::seed_from_u64(number);
    (format!("key{number}"), (0..125).map(|_| format!("{:08x}", random.random::<u32>())).collect())
}

impl Fixture {
    /// Two groups with 8 shards and a few megabytes.
    pub async fn new() -> Option<Self> {
        Some(Self::with(Store::start()?).await)
    }

    /// The same, beside this store.
    pub async fn with(store: Store) -> Self {
        let fixture = Self::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
        fixture.fill(8000).await;
        fixture
    }

    /// These groups, and nothing in them.
    pub async fn empty(store: Store, shards: u32, groups: Groups<'_>) -> Self {
        Self::of(store, Cluster::builder().shards(shards).tiny_tables(), groups).await
    }

    /// The same of any cluster.
    pub async fn of(store: Store, cluster: Builder, groups: Groups<'_>) -> Self {
        let cluster = cluster.weight(Weight::Medium).start().await;
        let client = cluster.client().await;
        cluster.join(&client, groups).await;
        Self { store, cluster }
    }

    pub async fn fill(&self, count: u64) {
        let file = self.cluster.dir().join("rows.tsv");
        let lines: String = (0..count).map(row).map(|(key, value)| format!("{key}\t{value}\n")).collect();
        std::fs::write(&file, lines).expect("a temporary directory takes a file");
        self.cluster.flotilla(&["import", &file.display().to_string()]).await.expect(0, &[]);
    }

    pub async fn start(&self, prefix: &str, more: &[&str]) {
        self.try_start(prefix, more).await.expect(0, &["started"]);
        if self.store.front.is_some() {
            let name = |status: &Value| status["external_id"].as_str().unwrap_or_default().to_owned();
            let named = self.until("named by the store", |status| !name(status).is_empty()).await;
            self.store.names.lock().expect("nobody panics with it").insert(prefix.to_owned(), name(&named));
        }
    }

    pub async fn try_start(&self, prefix: &str, more: &[&str]) -> Run {
        let (url, keys) = (self.store.target(prefix), self.store.keys());
        let mut words = vec!["migration", "start", &url, "--credentials-file", &keys];
        words.extend(more);
        self.cluster.flotilla(&words).await
    }

    pub async fn restore(&self, prefix: &str) -> Run {
        let (url, keys) = (self.store.target(prefix), self.store.keys());
        self.cluster.flotilla(&["migration", "restore", &url, "--credentials-file", &keys]).await
    }

    pub async fn status(&self) -> Value {
        self.cluster.flotilla(&["--json", "migration", "status"]).await.json()
    }

    pub async fn until(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let began = Instant::now();
        loop {
            let status = self.status().await;
            if is_so(&status) {
                return status;
            }
            assert!(began.elapsed() < TIMEOUT, "not {what}: {status}");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes until it is no longer refused because of the freeze.
    pub async fn writable_again(&self) {
        let began = Instant::now();
        loop {
            let run = self.cluster.flotilla(&["put", "after", "x"]).await;
            if run.code == 0 {
                return;
            }
            assert!(run.err.contains("read-only for cloud migration"), "{}", run.err);
            assert!(began.elapsed() < TIMEOUT, "still read-only");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn over(&self) -> Value {
        self.until("over and tidied up", |status| {
            is_over(status) && status["cleanup_pending"] == Value::Array(Vec::new())
        })
        .await
    }

    pub async fn verify(&self, prefix: &str) {
        let (url, keys) = (self.store.target(prefix), self.store.keys());
        let words = ["migration", "verify", &url, "--deep", "--credentials-file", &keys];
        self.cluster.flotilla(&words).await.expect(0, &["whole"]);
    }

    /// No node has a dump file, and the store has no unfinished upload of this prefix.
    pub async fn assert_tidy(&self, prefix: &str) {
        for node in self.cluster.nodes() {
            let local = self.cluster.node(node).data().join("migration");
            let left: Vec<_> =
                std::fs::read_dir(&local).into_iter().flatten().flatten().map(|e| e.path()).collect();
            assert!(left.is_empty(), "node {node} still has {left:?}");
        }
        let gc = self.orphans(prefix, &[]).await;
        for kind in ["objects", "uploads", "spared"] {
            assert_eq!(gc[kind], serde_json::json!([]), "{gc}");
        }
    }

    /// Waits until the store has an unfinished upload of this prefix.
    pub async fn until_in_parts(&self, prefix: &str) {
        while self.orphans(prefix, &["--no-cluster"]).await["uploads"] == serde_json::json!([]) {
            let status = self.status().await;
            assert!(!is_over(&status), "no upload in parts was seen: {status}");
        }
    }

    async fn orphans(&self, prefix: &str, more: &[&str]) -> Value {
        let (url, keys) = (self.store.url(prefix), self.store.keys());
        let words = ["--json", "migration", "gc", &url, "--credentials-file", &keys];
        self.cluster.flotilla(&[&words[..], more].concat()).await.json()
    }

    /// Starts one that stays in `init` until `meanwhile` is done: an operator has the lock so long.
    pub async fn start_held(&self, prefix: &str, meanwhile: impl AsyncFnOnce(&Value)) {
        let client = self.cluster.client().await;
        let held = client.admin().lock("cloud-migration", "an operator", TIMEOUT, TIMEOUT).await;
        let held = held.expect("nobody keeps it");
        self.start(prefix, &[]).await;
        let owned = self.until("owned", |status| status["owner"]["leased"] == true).await;
        assert_eq!(owned["state"], "init", "{owned}");
        meanwhile(&owned).await;
        client.admin().unlock("cloud-migration", held.token).await.expect("its own");
    }

    /// Every key and value.
    pub async fn export(&self) -> BTreeMap<String, String> {
        let run = self.cluster.flotilla(&["export", "-"]).await.expect(0, &[]);
        let pair = |line: &str| {
            let (key, value) = line.split_once('\t').expect("a tab");
            (key.to_owned(), value.to_owned())
        };
        run.out.lines().map(pair).collect()
    }

    /// What every node has said so far.
    pub fn logs(&self) -> String {
        self.cluster.nodes().iter().map(|node| self.cluster.node(*node).log_text()).collect()
    }
}

fn is_over(status: &Value) -> bool {
    ["done", "error", "cancelled"].contains(&status["state"].as_str().unwrap_or_default())
}

pub fn is(status: &Value, state: &str) -> bool {
    status["state"] == state && (state != "upload" || status["bytes_uploaded"].as_u64() > Some(0))
}
