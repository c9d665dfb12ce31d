//! Job queues and caches that we did not write, with their producers and workers on different nodes.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use flotilla_e2e::cluster::binary::run_program;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_test_support::tools;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use super::super::{Connection, LeavingClients, SHARDS, address, start};
use super::{PROGRAM_TIMEOUT, ServerMode, file, start_reference};

/// How long the replication is held up before some of the kills, as by a failing network.
const STALL: Duration = Duration::from_secs(1);
/// Lets BullMQ notice an abandoned job in seconds instead of a minute.
const SHORT_LOCKS: &str = r#"{"lockDuration": 5000, "stalledInterval": 2000, "runRetryDelay": 500}"#;
const DEFAULT_OPTIONS: &str = "{}";
const PROGRAMS: [&str; 2] = ["bullmq_jobs.js", "rq_jobs.py"];

/// Runs a program of the folder `applications`, which must succeed, and returns its output.
async fn run(name: &str, arguments: &[String], worker_options: &str) -> String {
    let interpreter = match name.rsplit_once('.') {
        Some((_, "js")) => tools::pinned("node"),
        Some((_, "php")) => tools::system("php"),
        _ => tools::pinned("python"),
    };
    let arguments = [&[file(&format!("applications/{name}"))], arguments].concat();
    let env_vars = [("PYTHONDONTWRITEBYTECODE", "1"), ("WORKER_OPTIONS", worker_options)];
    run_program(&interpreter, &arguments, Stdio::null(), &env_vars).await.expect(0, &[]).stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn celery_dramatiq_rq_bullmq_sidekiq_and_django_redis_work_unchanged() {
    tools::system("sidekiq");
    let cluster = start(Cluster::builder().weight(Weight::Medium).stable_leaders()).await;
    let nodes = [1, 2].map(|node| address(&cluster, node));
    let [python, node] = ["features.py", "bullmq_features.js"].map(|name| run(name, &nodes, DEFAULT_OPTIONS));
    let both = Box::pin(futures::future::join(python, node));
    let (_, output) = timeout(PROGRAM_TIMEOUT, both).await.expect("the applications finish");
    assert!(output.contains("BullMQ passed"), "{output}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_clients_agree_on_a_node_and_leave_it_when_it_is_killed() {
    let cluster = start(Cluster::builder().weight(Weight::Medium)).await;
    let clients = LeavingClients::with_sentinels(&[1, 2, 3].map(|node| address(&cluster, node))).await;
    cluster.kill9(&[1]);
    assert!(clients.leave().await);
    cluster.restart(&[1]);
    cluster.finish().await;
}

/// Runs `check` with the address of a real server, and then with that of a node.
async fn check_on_both(check: impl AsyncFn(String)) {
    let server = tools::pinned("redis-server");
    let cluster = start(Cluster::single_node().weight(Weight::Heavy)).await;
    let (_reference, reference) = start_reference(&server, cluster.dir(), ServerMode::Standalone).await;
    for (name, address) in [("Valkey", reference), ("Flotilla", address(&cluster, 1))] {
        println!("running on {name}");
        timeout(PROGRAM_TIMEOUT, Box::pin(check(address))).await.expect("the check ends");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bullmq_trims_and_drains_a_backlog() {
    check_on_both(async |server| drop(run("bullmq_backlog.js", &[server], DEFAULT_OPTIONS).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn laravel_moves_a_backlog_of_due_jobs() {
    check_on_both(async |server| drop(run("laravel_backlog.php", &[server], DEFAULT_OPTIONS).await)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rq_worker_starts_with_a_backlog_of_expired_jobs() {
    const REGISTRY: &str = "rq:finished:default";
    let python = tools::pinned("python");
    // The index of a sorted set has this order. In any other, each member would rewrite a page.
    let mut jobs: Vec<String> = (0..300_000).map(|number| format!("{number:036}")).collect();
    jobs.sort_by_cached_key(|job| xxh3_64(job.as_bytes()));
    let entry = |(index, job): (usize, &String)| {
        let expiry = if index % 15 == 0 { index } else { 9_000_000_000 + index };
        format!("{expiry} {job}")
    };
    let entries: Vec<String> = jobs.iter().enumerate().map(entry).collect();
    check_on_both(async |server| {
        let url = format!("redis://{server}");
        let mut connection = Connection::connect(server, None).await;
        for entries in entries.chunks(5000) {
            connection.expect(&format!("ZADD {REGISTRY} {}", entries.join(" ")), ":5000").await;
        }
        for [command, argument] in [["enqueue", "os.getpid"], ["worker", "--burst"]] {
            super::run(&python, &["-m", "rq.cli", command, "--url", &url, argument], Stdio::null()).await;
        }
        connection.expect(&format!("ZCARD {REGISTRY}"), ":280001").await;
    })
    .await;
}

/// One run of one of the [`PROGRAMS`].
struct Jobs {
    dir: TempDir,
    /// The load balancers of the producer and of the workers.
    balancers: [Proxy; 2],
}

impl Jobs {
    async fn new(producer: String, workers: String) -> Self {
        let faults = LinkFaults::default();
        let balancers = [Proxy::start(producer, faults).await, Proxy::start(workers, faults).await];
        Self { dir: tempfile::tempdir().expect("a directory"), balancers }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Waits until `count` more jobs have been acknowledged, and some have run.
    async fn advance(&self, count: usize) {
        let lines = |name| self.read(name).lines().count();
        let target = lines("acknowledged") + count;
        let finished = lines("finished");
        let deadline = Instant::now() + PROGRAM_TIMEOUT + Duration::from_secs(count as u64);
        while lines("acknowledged") < target || lines("finished") == finished {
            assert!(Instant::now() < deadline, "the queue makes no progress");
            sleep(Duration::from_millis(200)).await;
        }
    }

    /// Adds jobs until `faults` ends, and lets them finish. Returns how many acknowledged ones never ran.
    async fn count_lost(&self, program: &str, options: &str, faults: impl Future<Output = ()>) -> usize {
        let [producer, workers] = self.balancers.each_ref().map(Proxy::address);
        let arguments = [producer, workers, self.dir.path().display().to_string()];
        let mut running = Box::pin(run(program, &arguments, options));
        tokio::select! {
            output = &mut running => panic!("{program} ended early: {output}"),
            () = faults => std::fs::write(self.path("stop"), "").expect("the directory is writable"),
        }
        let output = timeout(PROGRAM_TIMEOUT, running).await.expect("the queue becomes empty");
        let [acknowledged, finished] = ["acknowledged", "finished"].map(|name| self.read(name));
        let distinct: BTreeSet<&str> = finished.lines().collect();
        let lost = acknowledged.lines().filter(|job| !distinct.contains(job)).count();
        let repeated = finished.lines().count() - distinct.len();
        print!(
            "{program}: {} acknowledged, {lost} lost, {repeated} repeated, {output}",
            acknowledged.lines().count()
        );
        lost
    }
}

/// Starts a shard move and kills a leader, in even rounds after a [`STALL`]. Then restarts it.
async fn move_and_kill(cluster: &Cluster, jobs: &Jobs, round: u32) {
    let client = cluster.client().await;
    let shard = round % SHARDS;
    let owner = cluster.config(&client).await.shards[shard as usize];
    let victim = cluster.wait_leader(owner).await;
    let others: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != victim).collect();
    cluster.move_no_wait(&client, shard, 3 - owner).await;
    if round.is_multiple_of(2) {
        others.iter().for_each(|node| cluster.proxy(*node).hold_requests_after(0));
        sleep(STALL).await;
    }
    cluster.kill9(&[victim]);
    for (balancer, node) in jobs.balancers.iter().zip(others) {
        balancer.set_target(&address(cluster, node));
        cluster.proxy(node).cut_all();
        cluster.proxy(node).heal();
    }
    cluster.wait_leader_other_than(owner, victim).await;
    cluster.restart(&[victim]);
    cluster.wait_settled(&client).await;
}

async fn check_no_job_is_lost(programs: &[&str], count: usize, kills: u32, options: &str) {
    let cluster = start(Cluster::builder().weight(Weight::Heavy).link_faults(LinkFaults::default())).await;
    let step = count.div_ceil(kills as usize + 1);
    for program in programs {
        let jobs = Jobs::new(address(&cluster, 1), address(&cluster, 2)).await;
        let faults = Box::pin(async {
            jobs.advance(step).await;
            for round in 0..kills {
                Box::pin(move_and_kill(&cluster, &jobs, round)).await;
                jobs.advance(step).await;
            }
        });
        assert_eq!(jobs.count_lost(program, options, faults).await, 0, "{program} lost jobs");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_queues_lose_nothing_while_leaders_are_killed_and_shards_move() {
    Box::pin(check_no_job_is_lost(&PROGRAMS, 30, 2, SHORT_LOCKS)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn bullmq_loses_none_of_ten_thousand_jobs() {
    Box::pin(check_no_job_is_lost(&["bullmq_jobs.js"], 10_000, 10, DEFAULT_OPTIONS)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn rq_loses_none_of_ten_thousand_jobs() {
    Box::pin(check_no_job_is_lost(&["rq_jobs.py"], 10_000, 10, DEFAULT_OPTIONS)).await;
}

/// Returns the jobs that one failover of Valkey loses, with `appendfsync always` on both servers.
async fn count_lost_on_valkey(program: &str, stall: Option<Duration>) -> usize {
    let server = tools::pinned("redis-server");
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let (mut process, primary) = start_reference(&server, dirs[0].path(), ServerMode::Standalone).await;
    let (_process, replica) = start_reference(&server, dirs[1].path(), ServerMode::Standalone).await;
    for address in [&primary, &replica] {
        let mut connection = Connection::connect(address.clone(), None).await;
        connection.expect("CONFIG SET appendonly yes appendfsync always", "+OK").await;
    }
    let link = Proxy::start(primary.clone(), LinkFaults::default()).await;
    let mut control = Connection::connect(replica.clone(), None).await;
    control.expect(&format!("REPLICAOF {}", link.address().replace(':', " ")), "+OK").await;
    eventually("the replica is in sync", WAIT_TIMEOUT, async || {
        let info = control.run("INFO replication").await;
        if info.contains("master_link_status:up") { Ok(()) } else { Err(info) }
    })
    .await;
    let jobs = Jobs::new(primary.clone(), primary).await;
    let faults = Box::pin(async {
        jobs.advance(5000).await;
        if let Some(stall) = stall {
            link.hold_responses_after(0);
            sleep(stall / 2).await;
            // Only a job that still waits can be lost, and BullMQ's workers often have none left.
            jobs.balancers[1].hold_requests_after(0);
            sleep(stall / 2).await;
        }
        process.kill().await.expect("the primary runs");
        control.expect("REPLICAOF NO ONE", "+OK").await;
        for balancer in &jobs.balancers {
            balancer.set_target(&replica);
            balancer.heal();
        }
        jobs.advance(5000).await;
    });
    jobs.count_lost(program, DEFAULT_OPTIONS, faults).await
}

/// Also shows that the programs can detect a lost job.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn job_queues_lose_jobs_on_valkey_if_replication_stalls_before_a_failover() {
    for program in PROGRAMS {
        Box::pin(count_lost_on_valkey(program, None)).await;
        assert!(Box::pin(count_lost_on_valkey(program, Some(STALL))).await > 0, "{program}");
    }
}
