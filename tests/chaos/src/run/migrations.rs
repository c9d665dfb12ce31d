//! Cloud migrations all the time, as an operator starts and calls them off: with the program's own commands.
//!
//! ```text
//!   flotilla migration start / cancel / status --> proxies --> nodes --> forward --> the object store
//! ```
//!
//! After everything is healed, one more must come to its end, and what it left in the store must be whole. Then nothing may be
//! read-only or under way any more. What was done meanwhile is read back, too ([`super::dumps`]).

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

/// Between two migrations, and until one is called off that will be.
const DELAY_BETWEEN_MIGRATIONS: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(3);
const CANCEL_DELAY: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(6);
/// How long a migration may be under way while faults strike before it is called off.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a command may take. Faults hold it up.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a migration under faults waits for moves to end. The last one has more: some runs slow them down to half a minute and more.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// An object store that migrations go to.
#[derive(Clone, Debug)]
pub struct ObjectStoreOptions {
    /// `http://host:port` of an S3 server, as seen from here.
    pub endpoint: String,
    /// An existing bucket.
    pub bucket: String,
    /// The access key and the secret one.
    pub keys: (String, String),
}

impl ObjectStoreOptions {
    /// From the bucket's name and the usual variables.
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
            format!("AWS_ENDPOINT_URL is {}: http://host:port is wanted here", self.endpoint)
        })
    }
}

/// What the commands need.
struct MigrationCli {
    binary: PathBuf,
    endpoints: String,
    /// `s3://bucket/prefix-of-this-run`.
    url: String,
    credentials: PathBuf,
    recorder: Arc<HistoryRecorder>,
    requested: Mutex<Vec<RequestedMigration>>,
}

/// Migrations under way.
pub(crate) struct MigrationWorkload {
    stop: CancellationToken,
    task: JoinHandle<BTreeMap<String, u64>>,
    cli: Arc<MigrationCli>,
    _proxy: JoinSet<()>,
}

/// Where to, and on behalf of which run.
pub(crate) struct MigrationOptions<'a> {
    pub store: &'a ObjectStoreOptions,
    /// Where nodes reach this process.
    pub host: std::net::IpAddr,
    pub binary: &'a Path,
    pub endpoints: Vec<String>,
    pub dir: &'a Path,
    /// Of this run alone.
    pub prefix: String,
    pub seed: u64,
    pub recorder: Arc<HistoryRecorder>,
}

impl MigrationWorkload {
    /// Starts them.
    pub async fn start(options: MigrationOptions<'_>) -> Result<Self> {
        let mut proxy = JoinSet::new();
        let listener = TcpListener::bind((options.host, 0)).await.context("cannot listen for the store")?;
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
            stop.clone(),
        ));
        Ok(Self { stop, task, cli, _proxy: proxy })
    }

    /// Ends them, once everything is healed: a last one must be done, and be whole. Gives how many ended in which state, and
    /// dumps to be judged.
    pub async fn finish(self, recovery_timeout: Duration) -> (BTreeMap<String, u64>, Vec<DumpContents>) {
        self.stop.cancel();
        let mut final_states = self.task.await.unwrap_or_default();
        match timeout(recovery_timeout, self.cli.run_final_migration(recovery_timeout)).await {
            Ok(Ok(())) => *final_states.entry("done".to_owned()).or_default() += 1,
            Ok(Err(error)) => {
                self.cli.recorder.violation("dump-consistency", &format!("the last migration: {error:#}"))
            }
            Err(_) => {
                let message =
                    format!("the last migration is not done {recovery_timeout:?} after all was healed");
                self.cli.recorder.violation("convergence", &message);
            }
        }
        (final_states, self.cli.read_dumps().await)
    }
}

/// One migration after the other.
async fn run_until_stopped(
    cli: Arc<MigrationCli>,
    rng: Rng,
    stop: CancellationToken,
) -> BTreeMap<String, u64> {
    let mut final_states = BTreeMap::new();
    for number in 1.. {
        tokio::select! {
            () = stop.cancelled() => break,
            () = sleep(rng.duration(DELAY_BETWEEN_MIGRATIONS)) => {}
        }
        let freeze_until = ["pinned", "dumped", "uploaded", "done"];
        let freeze_until = rng.pick(&freeze_until).copied().unwrap_or("dumped");
        // Refused or not heard of: what there is, is waited for all the same.
        drop(cli.start_migration(&number.to_string(), freeze_until, DRAIN_TIMEOUT).await);
        let cancel_after = if rng.permille(400) { rng.duration(CANCEL_DELAY) } else { MIGRATION_TIMEOUT };
        let state = tokio::select! {
            () = stop.cancelled() => break,
            state = cli.wait_or_cancel(cancel_after) => state,
        };
        *final_states.entry(state).or_default() += 1;
    }
    final_states
}

impl MigrationCli {
    async fn command(&self, args: &[&str]) -> Result<String> {
        let binary = self.binary.display().to_string();
        let line = [&[&binary, "--json", "--endpoints", &self.endpoints, "migration"][..], args].concat();
        timeout(COMMAND_TIMEOUT, run(&line)).await.context("no answer in time")?
    }

    async fn start_migration(&self, name: &str, freeze_until: &str, drain: Duration) -> Result<()> {
        let (url, file) = (format!("{}/{name}", self.url), self.credentials.display().to_string());
        let freeze_arg = format!("--freeze-until={freeze_until}");
        let args = ["start", &url, "--credentials-file", &file, "--skip-preflight", &freeze_arg];
        let drain = format!("--drain-timeout-ms={}", drain.as_millis());
        let extra_args = ["--file-bytes=1048576", "--freeze-timeout-ms=3000", &drain];
        let requested_ns = self.recorder.stopwatch.now_ns();
        self.requested.lock().push(RequestedMigration { url: url.clone(), requested_ns, done_ns: None });
        let result = self.command(&[&args[..], &extra_args[..]].concat()).await;
        let outcome = result.as_ref().map_or_else(ToString::to_string, |_| url.clone());
        self.recorder.event("migration_started", None, &outcome);
        result.map(drop)
    }

    /// The newest one's state and whether everything of it is tidied up.
    async fn state(&self) -> Result<(String, bool)> {
        let status: Value = serde_json::from_str(&self.command(&["status"]).await?)?;
        let state = status["state"].as_str().context("a status without a state")?.to_owned();
        // By its target: if the last start was not heard, the newest is an earlier one.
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

    /// Waits until it is over, and calls it off when that takes longer than `patience`. Faults may keep everything from
    /// being tidied up for a while; the next one does not wait for that. `unheard`: nobody told of any, as when not even the
    /// first one's start was heard; then another one is begun.
    async fn wait_or_cancel(&self, cancel_after: Duration) -> String {
        let deadline = Instant::now() + cancel_after;
        loop {
            let state = match self.state().await {
                Ok((state, _)) => state,
                Err(_) if Instant::now() >= deadline => "unheard".to_owned(),
                Err(_) => String::new(),
            };
            if ["done", "error", "cancelled", "unheard"].contains(&state.as_str()) {
                self.recorder.event("migration_over", None, &state);
                return state;
            }
            if Instant::now() >= deadline {
                // Not heard of: asked again in the next round.
                drop(self.command(&["cancel", "--all"]).await);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A dump that is done and cannot be read is a violation at once.
    async fn read_dumps(&self) -> Vec<DumpContents> {
        let chosen = dumps::sample(&self.requested.lock());
        let mut read = Vec::new();
        for requested in chosen {
            match dumps::read(&requested, &self.credentials).await {
                Ok(dump) => read.push(dump),
                Err(error) => self
                    .recorder
                    .violation("dump-consistency", &format!("the dump at {}: {error:#}", requested.url)),
            }
        }
        read
    }

    /// Everything is healed: what is under way is called off and tidied up, one more is done, and it is whole.
    async fn run_final_migration(&self, recovery_timeout: Duration) -> Result<()> {
        while let Ok((state, false)) = self.state().await {
            if !["done", "error", "cancelled"].contains(&state.as_str()) {
                self.command(&["cancel", "--all"]).await?;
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
        ensure!(state == "done", "it ended as {state}: {}", self.command(&["status"]).await?.trim());
        let (url, file) = (format!("{}/last", self.url), self.credentials.display().to_string());
        self.command(&["verify", &url, "--deep", "--credentials-file", &file]).await.map(drop)
    }
}

/// The file that nodes read: the store is reached through this process, as namespaces see nothing else.
fn write_credentials(dir: &Path, store: &ObjectStoreOptions, local_addr: SocketAddr) -> Result<PathBuf> {
    let path = dir.join("store.env");
    let (id, secret) = &store.keys;
    let text = format!(
        "AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={secret}\nAWS_ENDPOINT_URL=http://{local_addr}\nAWS_ALLOW_HTTP=true\n"
    );
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&path)?;
    file.write_all(text.as_bytes())?;
    Ok(path)
}

/// Connects whoever comes with the store.
async fn proxy_to_store(listener: TcpListener, store: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut downstream, _)) = listener.accept().await {
        let store = store.clone();
        connections.spawn(async move {
            let Ok(mut upstream) = TcpStream::connect(store).await else { return };
            // Whoever breaks off, breaks off: both sides notice.
            drop(tokio::io::copy_bidirectional(&mut downstream, &mut upstream).await);
        });
        while connections.try_join_next().is_some() {}
    }
}

/// Refuses a store that does not answer, before anything is started.
pub(crate) async fn check_reachable(store: &ObjectStoreOptions) -> Result<()> {
    let address = store.address()?;
    match timeout(COMMAND_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => bail!("the object store {address} cannot be reached: {error}"),
        Err(_) => bail!("the object store {address} does not answer"),
    }
}
