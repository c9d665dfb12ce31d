//! redis-py with its default retries on nodes 2 and 3, while node 1, which leads its keys, fails and returns.

use std::process::Stdio;

use flotilla_chaos::{FaultClass, HostCapabilities, ObservedCluster, RunTag};
use flotilla_e2e::cluster::binary::{self, command_with_pdeathsig};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::ports;
use flotilla_test_support::tools;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use super::{PROGRAM_TIMEOUT, file};
use crate::OBSERVED_CLUSTER_LOCK;

const FAULTS: [FaultClass; 3] = [FaultClass::Pause, FaultClass::CutPeers, FaultClass::Kill];

/// Runs `failover.py` around one fault. Returns its problems if it fails.
async fn run_round(
    cluster: &ObservedCluster,
    fault: FaultClass,
    name: &str,
    socket_timeout: &str,
) -> Option<String> {
    let hashtag = Box::pin(cluster.key_of_victim(name)).await.expect("the config");
    let mut command = Command::from(command_with_pdeathsig(&tools::pinned("python")));
    command.args([&file("failover.py"), &hashtag, socket_timeout]).args(&cluster.redis_endpoints()[1..3]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut program = command.spawn().expect("Python starts");
    let mut input = program.stdin.take().expect("a pipe");
    let mut lines = BufReader::new(program.stdout.take().expect("a pipe")).lines();

    // A program that has ended prints nothing, and its exit status says why.
    if lines.next_line().await.expect("the program's output").is_some() {
        let until_served = async {
            drop(input.write_all(b"failed\n").await);
            lines.next_line().await.expect("the program's output");
        };
        Box::pin(cluster.inject(fault, until_served)).await.expect("the fault takes effect");
        Box::pin(cluster.place_leaders()).await.expect("node 1 returns");
    }
    drop(input);
    let output = program.wait_with_output().await.expect("the program ends");
    (!output.status.success())
        .then(|| format!("{}\n{}", output.status, String::from_utf8_lossy(&output.stderr)))
}

async fn assert_rounds_pass(rounds: u32, socket_timeout: &str) {
    let _cluster_guard = OBSERVED_CLUSTER_LOCK.lock().await;
    let _permit = limiter::acquire(Weight::Medium).await;
    let capabilities = HostCapabilities::detect(&RunTag::current());
    let dir = tempfile::tempdir().expect("a directory");
    let http = [(); 4].map(|()| format!("127.0.0.1:{}", ports::allocate()));
    let flotilla = binary::flotilla_path();
    let cluster = ObservedCluster::start(&flotilla, dir.path(), &http, &FAULTS, &capabilities);
    let cluster = Box::pin(cluster).await.expect("the cluster starts");
    Box::pin(cluster.place_leaders()).await.expect("node 1 leads a group");
    let mut failed_rounds = 0;
    for round in 1..=rounds {
        for fault in FAULTS {
            let name = format!("{}-{round}-", fault.name());
            let running = Box::pin(run_round(&cluster, fault, &name, socket_timeout));
            let problems = timeout(PROGRAM_TIMEOUT, running).await.expect("the clients make progress");
            println!("round {round} of {}: {}", fault.name(), problems.as_deref().unwrap_or("passed"));
            failed_rounds += u32::from(problems.is_some());
        }
    }
    assert_eq!(failed_rounds, 0, "the output has their problems");
}

/// A busy host can stall for longer than redis-py's default timeout, after which it resends as with Redis.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_healthy_nodes_lose_and_double_nothing() {
    assert_rounds_pass(1, "120").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn clients_of_healthy_nodes_lose_and_double_nothing_in_30_rounds_with_the_default_timeout() {
    assert_rounds_pass(30, "default").await;
}
