//! Runs the workloads that check themselves instead of writing to the history: a lock, an HTTP watch, Redis
//! job queues and pub/sub, and etcd clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::etcd::Excuses;
use flotilla_env::net::ConnectionClass;
use flotilla_env::{Environment, Rng};
use flotilla_workload::{
    Clocks, EtcdTarget, EtcdWorkload, LockWorkload, QueueWorkload, RedisTarget, Stopwatch, WorkloadContext,
    run_http_watch, run_pubsub,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::recorder::HistoryRecorder;
use super::setup::RunningCluster;
use crate::{ChaosOptions, FaultClass};

const LOCK_CLIENTS: std::ops::Range<u64> = 5_000_000..5_000_003;
/// The range of the time for which the clients use one set of queues, or one keyspace.
const ROUND_MIN: Duration = Duration::from_secs(4);
const ROUND_MAX: Duration = Duration::from_secs(20);
/// How long each step at the end of a round of etcd clients may take. The faults go on meanwhile.
const ETCD_STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// The running workloads. Dropping this aborts them.
pub(super) struct Applications {
    stop: CancellationToken,
    /// The name of each check, and the task that returns how often it passed.
    tasks: Vec<(&'static str, AbortOnDropHandle<Result<u64, String>>)>,
}

impl Applications {
    pub fn start(options: &ChaosOptions, cluster: &RunningCluster) -> Self {
        let stop = CancellationToken::new();
        let context = &cluster.client_factory;
        let clocks =
            if options.classes.contains(&FaultClass::ClockSkew) { Clocks::Faulty } else { Clocks::Correct };
        let locks = LockWorkload::new(options.seed, clocks);
        let locks = locks.run(context.clone(), LOCK_CLIENTS, stop.clone());
        let mut tasks = vec![("locks", AbortOnDropHandle::new(tokio::spawn(locks)))];
        if let Some(redis) = &cluster.redis {
            let queues = run_queues(context.clone(), redis.clone(), options.clone(), stop.clone());
            tasks.push(("queues", AbortOnDropHandle::new(tokio::spawn(queues))));
            let pubsub = run_pubsub(redis.clone(), stop.clone());
            tasks.push(("pubsub", AbortOnDropHandle::new(tokio::spawn(pubsub))));
        }
        if let Some(http) = &cluster.http {
            let watch = run_http_watch(http.clone(), stop.clone());
            tasks.push(("http-watch", AbortOnDropHandle::new(tokio::spawn(watch))));
        }
        if options.etcd {
            let env = Environment::real();
            let connect = |address: &String| env.network.connect(address, ConnectionClass::Client);
            let connect_all = |addresses: Vec<String>| addresses.iter().flat_map(connect).collect();
            let nodes = &cluster.ctx.nodes;
            let target = EtcdTarget {
                etcd: connect_all(nodes.etcd_endpoints()),
                admin: connect_all(nodes.endpoints()),
            };
            let etcd = run_etcd(target, context.stopwatch().clone(), options.clone(), stop.clone());
            tasks.push(("etcd", AbortOnDropHandle::new(tokio::spawn(etcd))));
        }
        Self { stop, tasks }
    }

    /// Stops the workloads on a healed cluster and records their violations. Returns how often each check
    /// passed.
    pub async fn finish(self, recorder: &HistoryRecorder, limit: Duration) -> BTreeMap<String, u64> {
        self.stop.cancel();
        let mut counts = BTreeMap::new();
        for (check, task) in self.tasks {
            match timeout(limit, task).await {
                Ok(Ok(Ok(count))) => {
                    counts.insert(check.to_owned(), count);
                }
                Ok(Ok(Err(violation))) => recorder.violation(check, &violation),
                Ok(Err(panic)) => recorder.violation(check, &panic.to_string()),
                Err(_) => recorder.violation(check, &format!("the clients did not finish within {limit:?}")),
            }
        }
        counts
    }
}

async fn run_queues(
    context: WorkloadContext,
    redis: Arc<RedisTarget>,
    options: ChaosOptions,
    stop: CancellationToken,
) -> Result<u64, String> {
    let duration = options.duration.clamp(ROUND_MIN, ROUND_MAX);
    let mut round = 0;
    while !stop.is_cancelled() || !QueueWorkload::has_popped_from_all(&redis) {
        let queues = QueueWorkload::new(redis.clone(), context.stopwatch().clone(), options.seed ^ round);
        let result = Box::pin(queues.run_round(round, duration)).await;
        result.map_err(|violation| format!("round {round}: {violation}"))?;
        round += 1;
    }
    Ok(round)
}

/// Runs etcd clients on one keyspace after another, which bounds the size of a history.
async fn run_etcd(
    target: EtcdTarget,
    stopwatch: Stopwatch,
    options: ChaosOptions,
    stop: CancellationToken,
) -> Result<u64, String> {
    let duration = options.duration.clamp(ROUND_MIN, ROUND_MAX);
    let excuses =
        Excuses { faulty_clocks: options.classes.contains(&FaultClass::ClockSkew), lost_writes: false };
    let mut round = 0;
    while !stop.is_cancelled() || round == 0 {
        let rng = Rng::new(options.seed).fork("etcd", round);
        let run_round = async {
            let name = format!("round-{round}");
            let create =
                EtcdWorkload::create(target.clone(), name, stopwatch.clone(), rng, ETCD_STEP_TIMEOUT);
            let mut workload = create.await?;
            workload.start(duration);
            stop.run_until_cancelled(sleep(duration)).await;
            workload.finish().await?;
            workload.check(excuses)?;
            workload.delete().await
        };
        Box::pin(run_round).await.map_err(|violation: String| format!("round {round}: {violation}"))?;
        round += 1;
    }
    Ok(round)
}
