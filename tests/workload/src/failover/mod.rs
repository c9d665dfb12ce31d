//! Checks that the failure of one node does not affect the Redis clients of the others.
//!
//! The other workloads cannot check this. Their clients change nodes, and their checkers allow a request
//! without a reply to take effect at any later time, or never. An application cannot: its library
//! [resends](client) the request, and the application continues with the reply to that copy.
//!
//! Here each client stays with one node, and the caller says which nodes stay healthy. All clients write the
//! same few keys, so that their nodes forward the commands. They [count](counters) in two hashes, and push
//! and pop the [jobs] of a list.
//!
//! | | Client of a healthy node | Client of any other node |
//! |---|---|---|
//! | Error reply, timeout or closed connection | A violation | Allowed |
//! | Effect of a request | Exactly once, in order | Also at most once for each lost reply, at any time |

mod client;
mod counters;
mod jobs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Rng;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::redis::{RedisClient, RedisTarget};
use crate::stopwatch::Stopwatch;
use client::ResendingClient;
use counters::Counters;
use jobs::Jobs;

const FIRST_CLIENT: u64 = 700;
/// The clients of each node, beside one producer.
const COUNTERS_PER_NODE: usize = 2;
const CONSUMERS_PER_NODE: usize = 2;
/// The initial limit on the time between two requests of a client. It is short, so that the requests conflict
/// and a fault finds some in flight.
const BUSY_THINK_TIME_MAX: Duration = Duration::from_millis(10);
const CALM_THINK_TIME_MAX: Duration = Duration::from_millis(400);

/// The options of a [`FailoverWorkload`].
#[derive(Clone, Debug)]
pub struct FailoverOptions {
    /// The seed for all random choices.
    pub seed: u64,
    /// Two hashtags that no key has yet. Every write uses the first, and some also use the second.
    pub hashtags: [String; 2],
    /// The nodes that stay healthy, as indexes of the target's addresses. Every group must be able to serve.
    pub healthy_nodes: Vec<usize>,
    /// The other nodes that have clients.
    pub failing_nodes: Vec<usize>,
    /// How long a client waits for a reply before it resends its request.
    pub timeout: Duration,
}

/// A kind of violation, in the order in which they are reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Anomaly {
    /// A field does not have the value that was last set.
    Undone,
    /// An increment was lost, doubled or reordered.
    Miscounted,
    /// A job was lost, doubled or reordered.
    Job,
    /// A client of a healthy node got an error or no reply.
    Disturbed,
}

/// What the clients of one workload share.
struct Shared {
    options: FailoverOptions,
    stopwatch: Stopwatch,
    stop: CancellationToken,
    think_time_max: Mutex<Duration>,
    /// The first violation of each kind.
    violations: Mutex<BTreeMap<Anomaly, String>>,
}

impl Shared {
    fn report(&self, anomaly: Anomaly, message: String) {
        self.violations.lock().entry(anomaly).or_insert(message);
    }
}

/// The running clients. Dropping this aborts them.
pub struct FailoverWorkload {
    shared: Arc<Shared>,
    clients: Vec<Arc<ResendingClient>>,
    jobs: Arc<Jobs>,
    tasks: JoinSet<()>,
}

impl FailoverWorkload {
    /// Starts the clients. Panics if `options` has no node.
    pub fn start(target: &Arc<RedisTarget>, stopwatch: &Stopwatch, options: FailoverOptions) -> Self {
        let nodes = [&options.healthy_nodes[..], &options.failing_nodes].concat();
        assert!(!nodes.is_empty(), "the workload needs a node");
        let shared = Arc::new(Shared {
            options,
            stopwatch: stopwatch.clone(),
            stop: CancellationToken::new(),
            think_time_max: Mutex::new(BUSY_THINK_TIME_MAX),
            violations: Mutex::default(),
        });
        let jobs = Arc::new(Jobs::new(&shared.options.hashtags));
        let mut clients = Vec::new();
        let mut new_client = |node| {
            let number = FIRST_CLIENT + clients.len() as u64;
            let rng = |name| Rng::new(shared.options.seed).fork(name, number);
            let redis =
                RedisClient::new(target.clone(), number, stopwatch.clone(), "failover", rng("client"));
            let client = ResendingClient::new(shared.clone(), redis, number, node, rng("operations"));
            let client = Arc::new(client);
            clients.push(client.clone());
            client
        };
        let mut tasks = JoinSet::new();
        for node in nodes {
            tasks.spawn(jobs.clone().produce(new_client(node)));
            for _ in 0..CONSUMERS_PER_NODE {
                tasks.spawn(jobs.clone().consume(new_client(node)));
            }
            for _ in 0..COUNTERS_PER_NODE {
                tasks.spawn(Counters::new(new_client(node)).run());
            }
        }
        Self { shared, clients, jobs, tasks }
    }

    /// Waits until each client of a healthy node has completed `requests` more requests.
    ///
    /// # Errors
    /// Fails if that takes longer than `limit`.
    pub async fn wait_for_replies(&self, requests: u64, limit: Duration) -> Result<(), String> {
        let healthy = self.clients.iter().filter(|client| client.has_healthy_node());
        try_join_all(healthy.map(|client| client.wait_for_replies(requests, limit))).await.map(drop)
    }

    /// Lowers the rate of requests to a few per client and second.
    pub fn slow_down(&self) {
        *self.shared.think_time_max.lock() = CALM_THINK_TIME_MAX;
    }

    /// Stops the clients and checks the keys. All nodes must serve again.
    ///
    /// # Errors
    /// Describes the first violation of each kind, or says that a client did not finish within `limit`.
    pub async fn finish(self, limit: Duration) -> Result<(), String> {
        let Self { shared, clients, jobs, tasks } = self;
        shared.stop.cancel();
        let checks = async {
            tasks.join_all().await;
            jobs.check(&clients[0]).await;
        };
        if tokio::time::timeout(limit, Box::pin(checks)).await.is_err() {
            shared.report(Anomaly::Disturbed, format!("the clients did not finish within {limit:?}"));
        }
        let violations = Vec::from_iter(shared.violations.lock().values().cloned());
        if violations.is_empty() { Ok(()) } else { Err(violations.join("; ")) }
    }
}
