//! The environment: the clock, randomness, tasks, network and failpoints that a node or a client runs with.
//!
//! Production code reaches these only through an [`Environment`]. [`Environment::real`] uses the operating system;
//! the simulator supplies seeded implementations, which makes a run reproducible. Timers are not part of the
//! environment: all code uses `tokio::time`, which the simulator pauses and advances.
//!
//! The crate also holds the workspace's one [`Backoff`] and one [`RateLimiter`].

mod accept;
mod backoff;
pub mod failpoints;
pub mod leader;
pub mod net;
pub mod process;
mod rate_limiter;
pub mod rng;

use std::future::Future;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rand::RngCore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use crate::backoff::Backoff;
use crate::failpoints::Failpoints;
use crate::net::{Network, TcpNetwork};
use crate::process::Process;
pub use crate::rate_limiter::RateLimiter;
pub use crate::rng::Rng;

/// A wall clock.
pub trait Clock: Send + Sync + 'static {
    /// Milliseconds since 1970-01-01 UTC as this machine believes it. May jump.
    fn now_ms(&self) -> u64;
}

/// A source of random numbers.
pub trait Random: Send + Sync + 'static {
    /// 64 random bits.
    fn next_u64(&self) -> u64;

    /// A number in `0..bound` (0 if `bound` is 0).
    fn below(&self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.next_u64() % bound }
    }
}

/// Starts tasks and can wait for, or stop, all of them. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Spawner {
    tracker: TaskTracker,
    token: CancellationToken,
}

impl Spawner {
    /// Starts a task that ends by itself when [`Spawner::stop`] is called: at its next await.
    pub fn spawn<F>(&self, future: F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let token = self.token.clone();
        let task = async move {
            tokio::select! {
                () = token.cancelled() => {}
                () = future => {}
            }
        };
        Process::current().spawn(self.tracker.track_future(task));
    }

    /// A token that is cancelled when the spawner stops.
    pub fn token(&self) -> &CancellationToken {
        &self.token
    }

    /// A spawner whose tasks stop with this one's, and which can be stopped alone.
    pub fn child(&self) -> Self {
        Self { tracker: TaskTracker::new(), token: self.token.child_token() }
    }

    /// Asks every task to end and waits until they have.
    pub async fn stop(&self) {
        self.token.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// What a node or a client is started with. Cheap to clone.
#[derive(Clone)]
pub struct Environment {
    /// The wall clock.
    pub clock: Arc<dyn Clock>,
    /// Randomness.
    pub random: Arc<dyn Random>,
    /// Other processes.
    pub network: Arc<dyn Network>,
    /// Tasks.
    pub spawner: Spawner,
    /// Failpoints and code probes. They are disabled in production.
    pub faults: Failpoints,
}

impl Environment {
    /// The real world.
    pub fn real() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            random: Arc::new(ThreadRandom),
            network: Arc::new(TcpNetwork::default()),
            spawner: Spawner::default(),
            faults: Failpoints::none(),
        }
    }

    /// The same world with a spawner of its own, stopped with this one's.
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
}

/// The operating system's randomness, through the thread's generator.
#[derive(Clone, Copy, Debug)]
pub struct ThreadRandom;

impl Random for ThreadRandom {
    fn next_u64(&self) -> u64 {
        rand::rng().next_u64()
    }
}
