//! Starts and cancels cloud migrations throughout a run, using the `flotilla` CLI as an operator would.
//!
//! ```text
//!   flotilla backup, flotilla migration status --> proxies --> nodes --> store proxy --> object store
//! ```
//!
//! After all faults are healed, a final migration must complete, finish its cleanup (which thaws the
//! cluster), and produce a dump that passes verification. A sample of the dumps is also read back and checked
//! against the history ([`super::dumps`]).

use std::collections::BTreeMap;
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_env::Rng;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::dumps::{self, RequestedMigration};
use super::recorder::HistoryRecorder;
use crate::host::command::run;

/// The longest delay between migrations, unless a sixtieth of the run is longer. That bounds the number of
/// dumps, and the share of a long run in which the cluster is frozen.
const DELAY_BETWEEN_MIGRATIONS: Duration = Duration::from_secs(3);
/// The delay before cancelling, for the migrations that are chosen to be cancelled.
const CANCEL_DELAY: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(6);
/// How long any other migration may run beyond its drain timeout before it is cancelled.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout of one CLI command. Faults can delay commands considerably.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a migration waits for shard moves to finish during the fault phase: a sixth of the run, within
/// this range. A long run has larger shards and longer faults.
const DRAIN_TIMEOUT: std::ops::Range<Duration> = Duration::from_secs(10)..Duration::from_secs(45);
/// A run must complete one migration under faults for each such period.
const RUN_TIME_PER_DUMP_MAX: Duration = Duration::from_secs(1200);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The S3 server and bucket that migrations upload to.
#[derive(Clone, Debug)]
pub struct ObjectStoreOptions {
    /// The server's `http://host:port`, as reachable from the harness.
    pub endpoint: String,
    /// An existing bucket.
    pub bucket: String,
    /// The access key id and the secret access key.
    pub keys: (String, String),
}

impl ObjectStoreOptions {
    /// Reads the endpoint and keys from `AWS_ENDPOINT_URL`, `AWS_ACCESS_KEY_ID` and `AWS_SECRET_ACCESS_KEY`.
    ///
    /// # Errors
    /// Fails if a variable is not set or the endpoint does not start with `http://`.
    pub fn from_environment(bucket: &str) -> Result<Self> {
        let variable = |name: &str| std::env::var(name).with_context(|| format!("{name} is not set"));
        let endpoint = variable("AWS_ENDPOINT_URL")?;
        let keys = (variable("AWS_ACCESS_KEY_ID")?, variable("AWS_SECRET_ACCESS_KEY")?);
        let store = Self { endpoint, bucket: bucket.to_owned(), keys };
        store.address()?;
        Ok(store)
    }

    fn address(&self) -> Result<&str> {
        let plain = self.endpoint.strip_prefix("http://").map(|rest| rest.trim_end_matches('/'));
        plain.with_context(|| {
            format!("AWS_ENDPOINT_URL must have the form http://host:port, got {}", self.endpoint)
        })
    }
}

/// The nodes' `backup_credentials_dir`, in the run's directory.
pub(super) const CREDENTIALS_DIR: &str = "credentials";
/// The name of the credentials file in it.
const CREDENTIALS_NAME: &str = "store.env";

/// Runs `flotilla` commands against the cluster.
struct MigrationCli {
    binary: PathBuf,
    endpoints: String,
    /// `s3://bucket/prefix-of-this-run`.
    url: String,
    credentials: PathBuf,
    recorder: Arc<HistoryRecorder>,
    requested: Mutex<Vec<RequestedMigration>>,
}

/// A background task that runs one migration after another.
pub(crate) struct MigrationWorkload {
    stop: CancellationToken,
    task: JoinHandle<BTreeMap<String, u64>>,
    cli: Arc<MigrationCli>,
    _proxy: JoinSet<()>,
}

/// The options for starting a [`MigrationWorkload`].
pub(crate) struct MigrationOptions<'a> {
    pub store: &'a ObjectStoreOptions,
    /// The address at which nodes can reach the harness.
    pub host: std::net::IpAddr,
    pub binary: &'a Path,
    pub endpoints: Vec<String>,
    pub dir: &'a Path,
    /// A key prefix in the bucket that is unique to this run.
    pub prefix: String,
    pub seed: u64,
    pub run_duration: Duration,
    pub recorder: Arc<HistoryRecorder>,
}

impl MigrationWorkload {
    /// Starts the proxy to the object store and the migration task.
    pub async fn start(options: MigrationOptions<'_>) -> Result<Self> {
        let mut proxy = JoinSet::new();
        let listener =
            TcpListener::bind((options.host, 0)).await.context("cannot bind the object store proxy")?;
        let local_addr = listener.local_addr()?;
        proxy.spawn(proxy_to_store(listener, options.store.address()?.to_owned()));
        let cli = Arc::new(MigrationCli {
            binary: options.binary.to_owned(),
            endpoints: options.endpoints.join(","),
            url: format!("s3://{}/{}", options.store.bucket, options.prefix),
            credentials: write_credentials(options.dir, options.store, local_addr)?,
            recorder: options.recorder,
            requested: Mutex::default(),
        });
        let stop = CancellationToken::new();
        let task = tokio::spawn(run_until_stopped(
            cli.clone(),
            Rng::new(options.seed).fork("migrations", 3),
            options.run_duration,
            stop.clone(),
        ));
        Ok(Self { stop, task, cli, _proxy: proxy })
    }

    /// Stops the workload and runs the final migration, which must succeed. Call this after all faults are
    /// healed.
    ///
    /// Returns the number of migrations by final state, and the dumps to check.
    pub async fn finish(self, recovery_timeout: Duration) -> (BTreeMap<String, u64>, Vec<DumpContents>) {
        self.stop.cancel();
        let mut final_states = self.task.await.unwrap_or_default();
        match timeout(recovery_timeout, self.cli.run_final_migration(recovery_timeout)).await {
            Ok(Ok(())) => *final_states.entry("done".to_owned()).or_default() += 1,
            Ok(Err(error)) => self
                .cli
                .recorder
                .violation("dump-consistency", &format!("the final migration failed: {error:#}")),
            Err(_) => {
                let message = format!("the final migration did not complete within {recovery_timeout:?}");
                self.cli.recorder.violation("convergence", &message);
            }
        }
        (final_states, self.cli.read_dumps().await)
    }
}

/// Runs migrations sequentially until `stop` is cancelled. Returns their number by final state.
async fn run_until_stopped(
    cli: Arc<MigrationCli>,
    rng: Rng,
    run_duration: Duration,
    stop: CancellationToken,
) -> BTreeMap<String, u64> {
    let delay_max = DELAY_BETWEEN_MIGRATIONS.max(run_duration / 60);
    let drain = (run_duration / 6).clamp(DRAIN_TIMEOUT.start, DRAIN_TIMEOUT.end);
    let mut final_states = BTreeMap::new();
    for number in 1.. {
        tokio::select! {
            () = stop.cancelled() => break,
            () = sleep(rng.duration(Duration::ZERO..delay_max)) => {}
        }
        let freeze_until = ["pinned", "dumped", "done"];
        let freeze_until = rng.pick(&freeze_until).copied().unwrap_or("dumped");
        // If the start is refused or its outcome is unknown, wait for whichever migration is the latest.
        drop(cli.start_migration(&number.to_string(), freeze_until, drain).await);
        let cancel_after =
            if rng.permille(400) { rng.duration(CANCEL_DELAY) } else { drain + MIGRATION_TIMEOUT };
        let state = tokio::select! {
            () = stop.cancelled() => break,
            state = cli.wait_or_cancel(cancel_after) => state,
        };
        *final_states.entry(state).or_default() += 1;
    }
    let done = cli.requested.lock().iter().filter(|requested| requested.done_ns.is_some()).count() as u64;
    let done_min = run_duration.as_secs() / RUN_TIME_PER_DUMP_MAX.as_secs();
    if done < done_min {
        let message = format!("{done} migrations completed under faults, expected at least {done_min}");
        cli.recorder.violation("non-vacuity", &message);
    }
    final_states
}

impl MigrationCli {
    async fn command(&self, args: &[&str]) -> Result<String> {
        let binary = self.binary.display().to_string();
        let line = [&[&binary, "--json", "--endpoints", &self.endpoints][..], args].concat();
        timeout(COMMAND_TIMEOUT, run(&line)).await.context("the command timed out")?
    }

    async fn start_migration(&self, name: &str, freeze_until: &str, drain: Duration) -> Result<()> {
        let url = format!("{}/{name}", self.url);
        let freeze_arg = format!("--freeze-until={freeze_until}");
        let args =
            ["backup", "start", &url, "--credentials", CREDENTIALS_NAME, "--skip-preflight", &freeze_arg];
        let drain = format!("--drain-timeout={}ms", drain.as_millis());
        let extra_args = ["--file-bytes=1048576", "--freeze-timeout=3000ms", &drain];
        let requested_ns = self.recorder.stopwatch.now_ns();
        self.requested.lock().push(RequestedMigration { url: url.clone(), requested_ns, done_ns: None });
        let result = self.command(&[&args[..], &extra_args[..]].concat()).await;
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| url.clone());
        self.recorder.event("migration_started", None, &outcome);
        result.map(drop)
    }

    /// Returns the state of the latest migration, and whether it has both ended and finished its cleanup.
    async fn state(&self) -> Result<(String, bool)> {
        let status: Value = serde_json::from_str(&self.command(&["migration", "status"]).await?)?;
        let state = status["state"].as_str().context("the status has no state field")?.to_owned();
        // Match by target URL: if the last start request was lost, the status describes an earlier migration.
        if state == "done"
            && let Some(requested) =
                self.requested.lock().iter_mut().rfind(|requested| status["target"] == requested.url)
        {
            requested.done_ns.get_or_insert(self.recorder.stopwatch.now_ns());
        }
        let is_cleaned_up = status["cleanup_pending"].as_array().is_none_or(Vec::is_empty);
        let is_terminal = ["done", "error", "cancelled"].contains(&state.as_str());
        Ok((state, is_terminal && is_cleaned_up))
    }

    /// Waits for the latest migration to end and returns its final state. Cancels it after `cancel_after`.
    ///
    /// This does not wait for cleanup, which faults can delay. Returns `unknown` if the status is still
    /// unavailable after `cancel_after`, for example because the first start request was lost and no
    /// migration exists.
    async fn wait_or_cancel(&self, cancel_after: Duration) -> String {
        let deadline = Instant::now() + cancel_after;
        loop {
            let state = match self.state().await {
                Ok((state, _)) => state,
                Err(_) if Instant::now() >= deadline => "unknown".to_owned(),
                Err(_) => String::new(),
            };
            if ["done", "error", "cancelled", "unknown"].contains(&state.as_str()) {
                self.recorder.event("migration_ended", None, &state);
                return state;
            }
            if Instant::now() >= deadline {
                // If the cancel request fails, the next iteration repeats it.
                drop(self.command(&["backup", "cancel"]).await);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads a sample of the completed dumps. Records a violation for each one that cannot be read.
    async fn read_dumps(&self) -> Vec<DumpContents> {
        let chosen = dumps::sample(&self.requested.lock());
        let mut read = Vec::new();
        for requested in chosen {
            match dumps::read(&requested, &self.credentials).await {
                Ok(dump) => read.push(dump),
                Err(error) => self.recorder.violation(
                    "dump-consistency",
                    &format!("cannot read the dump at {}: {error:#}", requested.url),
                ),
            }
        }
        read
    }

    /// Cancels any running migration and waits for its cleanup, then runs one more to completion and verifies
    /// its dump.
    async fn run_final_migration(&self, recovery_timeout: Duration) -> Result<()> {
        while let Ok((state, false)) = self.state().await {
            if !["done", "error", "cancelled"].contains(&state.as_str()) {
                self.command(&["backup", "cancel"]).await?;
            }
            sleep(POLL_INTERVAL).await;
        }
        self.start_migration("last", "dumped", recovery_timeout).await?;
        let state = loop {
            match self.state().await? {
                (state, true) => break state,
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        ensure!(
            state == "done",
            "it ended in state {state}: {}",
            self.command(&["migration", "status"]).await?.trim()
        );
        let url = format!("{}/last", self.url);
        let file = self.credentials.display().to_string();
        self.command(&["backup", "verify", &url, "--deep", "--credentials-file", &file]).await.map(drop)
    }
}

/// Writes the credentials file that the nodes read. Its endpoint is the harness's proxy, because a node in a
/// namespace can reach only the bridge.
fn write_credentials(dir: &Path, store: &ObjectStoreOptions, local_addr: SocketAddr) -> Result<PathBuf> {
    let path = dir.join(CREDENTIALS_DIR).join(CREDENTIALS_NAME);
    let (id, secret) = &store.keys;
    let text = format!(
        "AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={secret}\nAWS_ENDPOINT_URL=http://{local_addr}\n\
         AWS_ALLOW_HTTP=true\n"
    );
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&path)?;
    file.write_all(text.as_bytes())?;
    Ok(path)
}

/// Forwards each accepted connection to the object store.
async fn proxy_to_store(listener: TcpListener, store: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut downstream, _)) = listener.accept().await {
        let store = store.clone();
        connections.spawn(async move {
            let Ok(mut upstream) = TcpStream::connect(store).await else { return };
            // On an error both connections are closed, so both sides notice.
            drop(tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await);
        });
        while connections.try_join_next().is_some() {}
    }
}

/// Checks that the object store accepts connections, so that a run fails before it starts any node.
pub(crate) async fn check_reachable(store: &ObjectStoreOptions) -> Result<()> {
    let address = store.address()?;
    match timeout(COMMAND_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => bail!("cannot connect to the object store at {address}: {error}"),
        Err(_) => bail!("timed out connecting to the object store at {address}"),
    }
}
