//! Graceful shutdown and restart under load: no acknowledged write is lost, no request fails, and every
//! leader transfers leadership before it stops.
//!
//! The rolling restart does not assert on client latency, which means little on a host that runs other tests.
//! `flotilla-lab bench restart` measures it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_e2e::load::Appenders;
use flotilla_e2e::raw_requests;
use flotilla_proto::kv_v1::{Code, CommandRequest};
use tokio::task::JoinSet;

const ALL_NODES: &[u64] = &[1, 2, 3];

/// Writes one key in a loop. Returns the longest gap between two acknowledgements, and all errors.
async fn write_loop(client: Client, key: String, stop: Arc<AtomicBool>) -> (Duration, Vec<String>) {
    let mut longest = Duration::ZERO;
    let mut failed = Vec::new();
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        match client.put(key.clone(), "value").await {
            Ok(_) => {
                longest = longest.max(last.elapsed());
                last = Instant::now();
            }
            Err(error) => failed.push(error.to_string()),
        }
    }
    (longest, failed)
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_transfers_leaders_and_loses_no_writes() {
    let _permit = limiter::acquire(Weight::Medium).await;
    let cluster = Cluster::builder().shards(6).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, ALL_NODES), (2, ALL_NODES), (3, ALL_NODES)]).await;
    let config = cluster.config(&client).await;
    let appenders = Appenders::start(&cluster, 3).await;
    let stop = Arc::<AtomicBool>::default();
    let mut writers = JoinSet::new();
    for gid in [1, 2, 3] {
        let key = key_in_shard(shards_of(&config, gid)[0], 6, 0);
        writers.spawn(write_loop(cluster.client().await, key, stop.clone()));
    }
    appenders.wait_for_acks(30).await;
    let mut total_transfers = 0;
    for node in ALL_NODES {
        let led = count_led_groups(&cluster, *node).await;
        total_transfers += led;
        let before = Instant::now();
        cluster.stop(&[*node]).await;
        println!("node {node} led {led}, stopped within {:?}", before.elapsed());
        let logged_transfers = cluster.node(*node).log_text().matches("leadership transferred").count();
        assert_eq!(logged_transfers, led, "node {node} led {led} groups, but transferred {logged_transfers}");
        appenders.wait_for_acks(10).await;
        cluster.restart(&[*node]);
        cluster
            .wait_view("every replica follows a leader", |view| {
                let followers =
                    |gid: u64| view.replicas(gid).filter(|entry| entry.replica.leader_node != 0).count();
                let counts = [0, 1, 2, 3].map(followers);
                if counts == [3; 4] { Ok(()) } else { Err(format!("{counts:?}")) }
            })
            .await;
        appenders.wait_for_acks(10).await;
    }
    assert!(total_transfers > 0, "no node led a group, so the test is vacuous");
    stop.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        let (longest, failed) = writer.expect("a writer does not panic");
        println!("longest gap {longest:?}");
        assert!(failed.is_empty(), "{failed:?}");
    }
    appenders.stop_and_verify(&client).await;
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

/// The callers use raw gRPC, without the client library's retries. A write that is applied must have been
/// acknowledged or reported as timed out; shutdown must not just drop its connection.
#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_completes_in_flight_calls() {
    const CALLERS: u64 = 32;
    let _permit = limiter::acquire(Weight::Medium).await;
    let (cluster, client) = Cluster::builder().shards(4).start_with_groups(&[(1, ALL_NODES)]).await;
    let leader = cluster.wait_leader(1).await;
    let transfer = cluster.flotilla(&["ctl", "transfer-leader", "1", &leader.to_string()]).await;
    transfer.expect(0, &[]);
    let total_acked = Arc::<AtomicU64>::default();
    let mut callers = JoinSet::new();
    for caller in 1..=CALLERS {
        let mut kv = cluster.kv_client(leader);
        let total_acked = total_acked.clone();
        let key = format!("caller-{caller}");
        callers.spawn(async move {
            let mut acked = 0;
            let mut is_unknown = false;
            loop {
                let append = raw_requests::append(raw_requests::write_id(caller, acked + 1), &key, "x");
                let Ok(response) = kv.command(CommandRequest { gid: 1, ..append }).await else {
                    return (key, acked, is_unknown);
                };
                match response.into_inner().reply.expect("a reply").code() {
                    Code::Ok => {
                        acked += 1;
                        is_unknown = false;
                        total_acked.fetch_add(1, Ordering::Relaxed);
                    }
                    code => is_unknown |= code == Code::Timeout,
                }
            }
        });
    }
    eventually("the callers write", Duration::from_secs(30), async || {
        match total_acked.load(Ordering::Relaxed) {
            acked if acked < 20 * CALLERS => Err(format!("{acked} writes")),
            _ => Ok(()),
        }
    })
    .await;
    cluster.stop(&[leader]).await;
    for (key, acked, is_unknown) in callers.join_all().await {
        let stored =
            client.get(key.clone()).await.expect("a read").map_or(0, |found| found.value.len() as u64);
        assert!(
            stored == acked || is_unknown && stored == acked + 1,
            "{key}: {stored} stored, {acked} acknowledged"
        );
    }
    cluster.restart(&[leader]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

/// The kernel closes the connections of a killed process, so the followers can start an election immediately.
/// Otherwise they would reject votes for `election_max_ms` and then wait for an election timeout, which takes
/// seven seconds here.
#[tokio::test(flavor = "multi_thread")]
async fn killed_leader_is_replaced_before_election_timeout() {
    let (cluster, client) =
        Cluster::builder().shards(4).stable_leaders().start_with_groups(&[(1, ALL_NODES)]).await;
    client.put("key", "before").await.expect("a write");
    // The write needed only two replicas, but the election needs both survivors.
    let leader = cluster
        .wait_view("every replica has caught up with the leader", |view| {
            let leader = view.leader(1).ok_or("no leader")?;
            let count =
                view.replicas(1).filter(|entry| entry.replica.applied == leader.replica.applied).count();
            if count == ALL_NODES.len() { Ok(leader.node) } else { Err(format!("{count} replicas")) }
        })
        .await;
    cluster.kill9(&[leader]);
    client.put("key", "after").await.expect("a write on the new leader");
    let logs = ALL_NODES.iter().map(|node| cluster.node(*node).log_text()).collect::<String>();
    let is_early_election = |line: &str| line.contains("is presumed dead") && line.contains("g1-i");
    assert!(logs.lines().any(is_early_election), "no follower of group 1 has campaigned before its timeout");
    cluster.restart(&[leader]);
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}

/// Returns the number of groups that `node` leads.
async fn count_led_groups(cluster: &Cluster, node: u64) -> usize {
    let view = cluster.view().await;
    [0, 1, 2, 3].iter().filter(|gid| view.leader(**gid).is_some_and(|entry| entry.node == node)).count()
}
