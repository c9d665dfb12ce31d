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
use flotilla_checker::invariants::cut::Dump;
use flotilla_env::Rng;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::dumps::{self, Asked};
use super::recorder::Recorder;
use crate::host::command::run;

/// Between two migrations, and until one is called off that will be.
const REST: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(3);
const CALLED_OFF: std::ops::Range<Duration> = Duration::ZERO..Duration::from_secs(6);
/// How long a migration may be under way while faults strike before it is called off.
const UNDER_WAY_MAX: Duration = Duration::from_secs(30);
/// How long a command may take. Faults hold it up.
const COMMAND_MAX: Duration = Duration::from_secs(20);
/// How long a migration under faults waits for moves to end. The last one has more: some runs slow them down to half a minute and more.
const DRAIN_MAX: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(300);

/// An object store that migrations go to.
#[derive(Clone, Debug)]
pub struct Store {
    /// `http://host:port` of an S3 server, as seen from here.
    pub endpoint: String,
    /// An existing bucket.
    pub bucket: String,
    /// The access key and the secret one.
    pub keys: (String, String),
}

impl Store {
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
struct Hand {
    binary: PathBuf,
    endpoints: String,
    /// `s3://bucket/prefix-of-this-run`.
    url: String,
    credentials: PathBuf,
    recorder: Arc<Recorder>,
    asked: Mutex<Vec<Asked>>,
}

/// Migrations under way.
pub(crate) struct Migrations {
    stop: CancellationToken,
    task: JoinHandle<BTreeMap<String, u64>>,
    hand: Arc<Hand>,
    _forward: JoinSet<()>,
}

/// Where to, and on behalf of which run.
pub(crate) struct Plan<'a> {
    pub store: &'a Store,
    /// Where nodes reach this process.
    pub host: std::net::IpAddr,
    pub binary: &'a Path,
    pub endpoints: Vec<String>,
    pub folder: &'a Path,
    /// Of this run alone.
    pub prefix: String,
    pub seed: u64,
    pub recorder: Arc<Recorder>,
}

impl Migrations {
    /// Starts them.
    pub async fn start(plan: Plan<'_>) -> Result<Self> {
        let mut forward = JoinSet::new();
        let listener = TcpListener::bind((plan.host, 0)).await.context("cannot listen for the store")?;
        let here = listener.local_addr()?;
        forward.spawn(carry(listener, plan.store.address()?.to_owned()));
        let hand = Arc::new(Hand {
            binary: plan.binary.to_owned(),
            endpoints: plan.endpoints.join(","),
            url: format!("s3://{}/{}", plan.store.bucket, plan.prefix),
            credentials: write_credentials(plan.folder, plan.store, here)?,
            recorder: plan.recorder,
            asked: Mutex::default(),
        });
        let stop = CancellationToken::new();
        let task =
            tokio::spawn(always(hand.clone(), Rng::new(plan.seed).fork("migrations", 3), stop.clone()));
        Ok(Self { stop, task, hand, _forward: forward })
    }

    /// Ends them, once everything is healed: a last one must be done, and be whole. Gives how many ended in which state, and
    /// dumps to be judged.
    pub async fn finish(self, patience: Duration) -> (BTreeMap<String, u64>, Vec<Dump>) {
        self.stop.cancel();
        let mut ended = self.task.await.unwrap_or_default();
        match timeout(patience, self.hand.last(patience)).await {
            Ok(Ok(())) => *ended.entry("done".to_owned()).or_default() += 1,
            Ok(Err(error)) => self.hand.recorder.violation("I11", &format!("the last migration: {error:#}")),
            Err(_) => {
                let what = format!("the last migration is not done {patience:?} after all was healed");
                self.hand.recorder.violation("I9", &what);
            }
        }
        (ended, self.hand.read_back().await)
    }
}

/// One migration after the other.
async fn always(hand: Arc<Hand>, rng: Rng, stop: CancellationToken) -> BTreeMap<String, u64> {
    let mut ended = BTreeMap::new();
    for number in 1.. {
        tokio::select! {
            () = stop.cancelled() => break,
            () = sleep(rng.duration(REST)) => {}
        }
        let until = ["pinned", "dumped", "uploaded", "done"];
        let until = rng.pick(&until).copied().unwrap_or("dumped");
        // Refused or not heard of: what there is, is waited for all the same.
        drop(hand.begin(&number.to_string(), until, DRAIN_MAX).await);
        let patience = if rng.permille(400) { rng.duration(CALLED_OFF) } else { UNDER_WAY_MAX };
        let state = tokio::select! {
            () = stop.cancelled() => break,
            state = hand.ended(patience) => state,
        };
        *ended.entry(state).or_default() += 1;
    }
    ended
}

impl Hand {
    async fn command(&self, words: &[&str]) -> Result<String> {
        let binary = self.binary.display().to_string();
        let line = [&[&binary, "--json", "--endpoints", &self.endpoints, "migration"][..], words].concat();
        timeout(COMMAND_MAX, run(&line)).await.context("no answer in time")?
    }

    async fn begin(&self, name: &str, freeze_until: &str, drain: Duration) -> Result<()> {
        let (url, file) = (format!("{}/{name}", self.url), self.credentials.display().to_string());
        let until = format!("--freeze-until={freeze_until}");
        let words = ["start", &url, "--credentials-file", &file, "--skip-preflight", &until];
        let drain = format!("--drain-timeout-ms={}", drain.as_millis());
        let more = ["--file-bytes=1048576", "--freeze-timeout-ms=3000", &drain];
        let asked_ns = self.recorder.stopwatch.now_ns();
        self.asked.lock().push(Asked { url: url.clone(), asked_ns, done_ns: None });
        let begun = self.command(&[&words[..], &more[..]].concat()).await;
        let outcome = begun.as_ref().map_or_else(ToString::to_string, |_| url.clone());
        self.recorder.event("migration_started", None, &outcome);
        begun.map(drop)
    }

    /// The newest one's state and whether everything of it is tidied up.
    async fn state(&self) -> Result<(String, bool)> {
        let said: Value = serde_json::from_str(&self.command(&["status"]).await?)?;
        let state = said["state"].as_str().context("a status without a state")?.to_owned();
        // By its target: if the last start was not heard, the newest is an earlier one.
        if state == "done"
            && let Some(asked) = self.asked.lock().iter_mut().rfind(|asked| said["target"] == asked.url)
        {
            asked.done_ns.get_or_insert(self.recorder.stopwatch.now_ns());
        }
        let tidy = said["cleanup_pending"].as_array().is_none_or(Vec::is_empty);
        let over = ["done", "error", "cancelled"].contains(&state.as_str());
        Ok((state, over && tidy))
    }

    /// Waits until it is over, and calls it off when that takes longer than `patience`. Faults may keep everything from
    /// being tidied up for a while; the next one does not wait for that. `unheard`: nobody told of any, as when not even the
    /// first one's start was heard; then another one is begun.
    async fn ended(&self, patience: Duration) -> String {
        let until = Instant::now() + patience;
        loop {
            let state = match self.state().await {
                Ok((state, _)) => state,
                Err(_) if Instant::now() >= until => "unheard".to_owned(),
                Err(_) => String::new(),
            };
            if ["done", "error", "cancelled", "unheard"].contains(&state.as_str()) {
                self.recorder.event("migration_over", None, &state);
                return state;
            }
            if Instant::now() >= until {
                // Not heard of: asked again in the next round.
                drop(self.command(&["cancel", "--all"]).await);
            }
            sleep(LOOK).await;
        }
    }

    /// A dump that is done and cannot be read is a violation at once.
    async fn read_back(&self) -> Vec<Dump> {
        let chosen = dumps::choose(&self.asked.lock());
        let mut read = Vec::new();
        for asked in chosen {
            match dumps::read(&asked, &self.credentials).await {
                Ok(dump) => read.push(dump),
                Err(error) => {
                    self.recorder.violation("I11", &format!("the dump at {}: {error:#}", asked.url))
                }
            }
        }
        read
    }

    /// Everything is healed: what is under way is called off and tidied up, one more is done, and it is whole.
    async fn last(&self, patience: Duration) -> Result<()> {
        while let Ok((state, false)) = self.state().await {
            if !["done", "error", "cancelled"].contains(&state.as_str()) {
                self.command(&["cancel", "--all"]).await?;
            }
            sleep(LOOK).await;
        }
        self.begin("last", "dumped", patience).await?;
        let state = loop {
            match self.state().await? {
                (state, true) => break state,
                _ => sleep(LOOK).await,
            }
        };
        ensure!(state == "done", "it ended as {state}: {}", self.command(&["status"]).await?.trim());
        let (url, file) = (format!("{}/last", self.url), self.credentials.display().to_string());
        self.command(&["verify", &url, "--deep", "--credentials-file", &file]).await.map(drop)
    }
}

/// The file that nodes read: the store is reached through this process, as namespaces see nothing else.
fn write_credentials(folder: &Path, store: &Store, here: SocketAddr) -> Result<PathBuf> {
    let path = folder.join("store.env");
    let (id, secret) = &store.keys;
    let text = format!(
        "AWS_ACCESS_KEY_ID={id}\nAWS_SECRET_ACCESS_KEY={secret}\nAWS_ENDPOINT_URL=http://{here}\nAWS_ALLOW_HTTP=true\n"
    );
    let mut options = std::fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(&path)?;
    file.write_all(text.as_bytes())?;
    Ok(path)
}

/// Connects whoever comes with the store.
async fn carry(listener: TcpListener, store: String) {
    let mut carried = JoinSet::new();
    while let Ok((mut near, _)) = listener.accept().await {
        let store = store.clone();
        carried.spawn(async move {
            let Ok(mut far) = TcpStream::connect(store).await else { return };
            // Whoever breaks off, breaks off: both sides notice.
            drop(tokio::io::copy_bidirectional(&mut near, &mut far).await);
        });
        while carried.try_join_next().is_some() {}
    }
}

/// Refuses a store that does not answer, before anything is started.
pub(crate) async fn look(store: &Store) -> Result<()> {
    let address = store.address()?;
    match timeout(COMMAND_MAX, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => bail!("the object store {address} cannot be reached: {error}"),
        Err(_) => bail!("the object store {address} does not answer"),
    }
}
