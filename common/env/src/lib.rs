//! The environment: the clock, randomness, tasks, network and failpoints that a node or a client runs with.
//!
//! Production code reaches these only through an [`Environment`]. [`Environment::real`] uses the operating
//! system; the simulator supplies seeded implementations, which makes a run reproducible. Timers are not part
//! of the environment: all code uses `tokio::time`, which the simulator pauses and advances.
//!
//! * [`net`] carries gRPC calls: over TCP in production, and in memory in the simulator.
//! * [`connections`] shares outgoing connections, and replaces those on which the wrong node answers.
//! * [`dns`] looks up host names, and remembers their addresses for when that is slow or fails.
//! * [`keepalive`] tells a slow connection from a dead one, and [`progress`] has the timeouts that use this.
//! * [`tls`] encrypts and authenticates the connections over TCP.
//! * [`failpoints`] lets the simulator force rare behaviour and count the code paths that a run covers.
//! * [`pausable_process`] lets the simulator pause all tasks of one simulated process.
//! * [`rng`] is the seeded random number generator of the test harnesses.
//! * [`Backoff`] takes the jitter of retries from the environment's randomness.

mod backoff;
pub mod connections;
mod credentials;
pub mod dns;
pub mod failpoints;
pub mod keepalive;
pub mod net;
pub mod pausable_process;
pub mod progress;
pub mod rng;
mod routes;

use std::future::Future;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use flotilla_resources::memory::MemoryBudget;
pub use flotilla_tls as tls;
use futures::future::BoxFuture;
use rand::RngCore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use crate::backoff::Backoff;
use crate::credentials::TokenNetwork;
pub use crate::credentials::{Credentials, InvalidToken, Token};
use crate::failpoints::Failpoints;
use crate::net::{Network, TcpNetwork};
use crate::pausable_process::Process;
pub use crate::rng::Rng;
use crate::tls::Tls;

/// A wall clock.
pub trait Clock: Send + Sync + 'static {
    /// Returns this host's Unix time in milliseconds. It may jump in either direction.
    fn now_ms(&self) -> u64;

    /// Returns for how many milliseconds the host has been suspended since it booted, or 0 if that is
    /// unknown. The wall clock counts that time, and the monotonic clock does not.
    fn suspended_ms(&self) -> u64 {
        0
    }
}

/// A source of random numbers.
pub trait Random: Send + Sync + 'static {
    /// Returns 64 random bits.
    fn next_u64(&self) -> u64;

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    fn below(&self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next_u64() % bound }
    }
}

/// Spawns tasks and stops them together. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Spawner {
    tracker: TaskTracker,
    token: CancellationToken,
}

impl Spawner {
    /// Spawns a task. [`Spawner::stop`] cancels it at its next await point.
    pub fn spawn<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(Box::pin(future));
    }

    /// This function is not generic, so that it is compiled once rather than for every future.
    fn spawn_boxed(&self, future: BoxFuture<'static, ()>) {
        let token = self.token.clone();
        let task = async move {
            tokio::select! {
                () = token.cancelled() => {}
                () = future => {}
            }
        };
        Process::current().spawn(self.tracker.track_future(task));
    }

    /// Runs `future` in a task of its own, so that it makes progress even while the caller is not polled. The
    /// task is cancelled if the caller is. Returns `None` if the spawner stops first.
    pub fn run<T, F>(&self, future: F) -> impl Future<Output = Option<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (mut sender, receiver) = tokio::sync::oneshot::channel();
        self.spawn(async move {
            tokio::select! {
                biased;
                () = sender.closed() => {}
                output = future => drop(sender.send(output)),
            }
        });
        async { receiver.await.ok() }
    }

    /// Returns a token that is cancelled when the spawner stops.
    pub fn token(&self) -> &CancellationToken {
        &self.token
    }

    /// Returns a spawner that can be stopped on its own. Stopping `self` cancels the child's tasks too, but
    /// does not wait for them.
    pub fn child(&self) -> Self {
        Self { tracker: TaskTracker::new(), token: self.token.child_token() }
    }

    /// Cancels all tasks and waits until they have ended.
    pub async fn stop(&self) {
        self.token.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// The clock, randomness, network, tasks and failpoints of one node or client. Cheap to clone.
#[derive(Clone)]
pub struct Environment {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// The source of random numbers.
    pub random: Arc<dyn Random>,
    /// The connections to other processes.
    pub network: Arc<dyn Network>,
    /// The spawner of background tasks.
    pub spawner: Spawner,
    /// Failpoints and code probes. They are disabled in production.
    pub failpoints: Failpoints,
    /// The memory budget. A node resizes it to its settings when it starts.
    pub memory: MemoryBudget,
    /// The directories outside its data directory that a node may use, for backups. The simulator has none.
    pub backup_dirs: Arc<[std::path::PathBuf]>,
    /// The certificates of `network` and of a node's listeners, if any. See
    /// [`Environment::with_credentials`].
    pub tls: Option<Tls>,
    /// The directory of the credentials files that a backup or a restore may select by name.
    pub backup_credentials_dir: Option<Arc<std::path::Path>>,
}

impl Environment {
    /// Returns the production environment, backed by the operating system.
    pub fn real() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            random: Arc::new(ThreadRandom),
            network: Arc::new(TcpNetwork::default()),
            spawner: Spawner::default(),
            failpoints: Failpoints::none(),
            memory: MemoryBudget::default(),
            backup_dirs: Arc::default(),
            backup_credentials_dir: None,
            tls: None,
        }
    }

    /// Returns a copy of this environment whose calls present these credentials. With `tls`, the network is
    /// replaced by a new one that uses TLS over TCP. `token` is sent with every call.
    pub fn with_credentials(&self, tls: Option<&Tls>, token: Option<&Token>) -> Self {
        let mut env = self.clone();
        if let Some(tls) = tls {
            env.network = Arc::new(TcpNetwork::new(Some(tls.clone())));
            env.tls = Some(tls.clone());
        }
        if let Some(token) = token {
            env.network = Arc::new(TokenNetwork { inner: env.network, token: token.clone() });
        }
        env
    }

    /// Returns a copy of this environment with a child spawner (see [`Spawner::child`]).
    pub fn child(&self) -> Self {
        Self { spawner: self.spawner.child(), ..self.clone() }
    }
}

impl std::fmt::Debug for Environment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Environment").finish_non_exhaustive()
    }
}

/// The operating system's clock.
#[derive(Clone, Copy, Debug)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now_ms(&self) -> u64 {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
    }

    fn suspended_ms(&self) -> u64 {
        flotilla_resources::platform::suspended_ms()
    }
}

/// The thread-local generator of the `rand` crate, which the operating system seeds.
#[derive(Clone, Copy, Debug)]
pub struct ThreadRandom;

impl Random for ThreadRandom {
    fn next_u64(&self) -> u64 {
        rand::rng().next_u64()
    }
}
