//! What a running client sees of a cutover from 2 to 3 shards.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::BTreeMap;

use flotilla_admin::cutover;
use flotilla_client::{
    Bytes, Client, ClientError, ErrorKind, LockOptions, Ops, ScanOptions, ScanRange, Watch, WatchItem,
    WatchOptions,
};
use flotilla_cloud_migration::CutoverState;
use flotilla_proto::restore_v1::RunRequest;
use flotilla_proto::v1::WatchRequest;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_sim::migration_workload::url;
use flotilla_sim::net::{self, FIRST_CLIENT_HOST};
use flotilla_sim::plan::SimPlan;
use flotilla_types::cluster_version::SUPPORTED;
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout};

use super::scripted::{Cluster, cut_over, cut_over_until, restore, source_and_standby};
use crate::scripted::{SECOND, start_continuous_backup};

async fn clusters() -> (Cluster, Cluster) {
    Box::pin(source_and_standby([SUPPORTED; 2])).await
}

async fn connect(cluster: &Cluster, number: u64) -> Client {
    Box::pin(cluster.world.workload_context().connect(number)).await.unwrap()
}

fn key(number: usize) -> Bytes {
    format!("key{number:02}").into()
}

/// Applies the items of `watch` to `cache` up to the end of a list.
async fn list(watch: &mut Watch, cache: &mut BTreeMap<Bytes, Bytes>) {
    loop {
        match watch.next().await.unwrap() {
            WatchItem::Listed(row) => assert_eq!(cache.insert(row.key, row.found.value), None),
            WatchItem::Reset { shard } => cache.retain(|key, _| watch.shard_of(key) != shard),
            WatchItem::ListDone => return,
            _ => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_whose_replies_were_lost_apply_once_in_the_successor() {
    let (source, standby) = clusters().await;
    let client = connect(&source, 1).await.with_timeout(60 * SECOND);
    client.put("warm", "up").await.unwrap();
    source.world.host_ids().into_iter().for_each(|node| source.world.net.block(node, FIRST_CLIENT_HOST + 1));
    let increments = futures::future::join_all((0..12).map(|number| client.increment(key(number), 1)));
    let txn = client.txn((12..24).fold(Ops::new(), |ops, number| ops.increment(key(number), 1)));
    let operator = async {
        sleep(SECOND).await;
        assert_eq!(source.client.count("key").await.unwrap(), 24);
        cut_over(&source, &standby).await.unwrap();
        // A node without a quorum names the successor, but cannot answer the retries.
        sleep(SECOND).await;
        source.world.kill_all();
        source.world.start(1);
        source.world.net.heal_all();
    };
    let (increments, txn, ()) = tokio::join!(Box::pin(increments), Box::pin(txn), Box::pin(operator));
    txn.unwrap();
    assert!(increments.into_iter().all(|result| result.unwrap().value == 1));
    for number in 0..24 {
        assert_eq!(standby.client.get(key(number)).await.unwrap().unwrap().value, "1");
    }
}

#[tokio::test(start_paused = true)]
async fn calls_locks_scans_and_watches_go_on_in_the_successor() {
    let (source, standby) = clusters().await;
    let client = connect(&source, 1).await;
    for number in 0..40 {
        client.put(key(number), "old").await.unwrap();
    }
    let range = || ScanRange::Prefix("key".into());
    let options = LockOptions { ttl: 4 * SECOND, ..LockOptions::default() };
    let lock = client.lock("lock", options.clone()).await.unwrap();
    let contender = connect(&source, 2).await;
    let waiter = tokio::spawn(async move { contender.lock("lock", options).await });
    let mut scan = client.scan(range(), ScanOptions { page: 3, ..ScanOptions::default() });
    let mut scanned = scan.next_page().await.unwrap().unwrap();
    let mut cache = BTreeMap::new();
    let mut listing = client.list_and_watch(range(), WatchOptions::default()).await.unwrap();
    list(&mut listing, &mut cache).await;
    let mut plain = client.watch(range(), WatchOptions::default()).await.unwrap();
    let mut gateway = KvClient::new(net::connect(&source.world.client_env(1), &net::address(1)));
    let request = WatchRequest { prefix: "key".into(), ..WatchRequest::default() };
    let mut shared = Box::pin(gateway.watch(request.clone())).await.unwrap().into_inner();
    client.delete(key(39)).await.unwrap();
    plain.next().await.unwrap();

    // The transaction reads in the source and commits in the successor.
    let transaction = client.transact(|tx| {
        let client = client.clone();
        async move {
            let version = tx.version(key(0)).await?;
            while client.registry().shards == 2 {
                let started = Instant::now();
                client.increment("calls", 1).await?;
                assert!(started.elapsed() < SECOND, "a call took {:?}", started.elapsed());
            }
            tx.put("transacted", "yes");
            Ok::<_, ClientError>(version)
        }
    });
    let ended = async {
        loop {
            if let Err(error) = plain.next().await {
                return (error, Instant::now());
            }
        }
    };
    let done = cut_over(&source, &standby).map(|result| result.map(|()| Instant::now()).unwrap());
    let (version, (error, ended_at), done_at) =
        tokio::join!(Box::pin(transaction), Box::pin(ended), Box::pin(done));
    assert_eq!(version.unwrap(), standby.client.get(key(0)).await.unwrap().unwrap().version);
    assert!(standby.client.get("transacted").await.unwrap().is_some());
    assert!(error.kind() == ErrorKind::Compacted && error.to_string().contains("cutover"), "{error}");
    assert!(ended_at < done_at + SECOND, "the watch ended {:?} after the cutover", ended_at - done_at);
    assert_eq!(client.admin().registry().await.unwrap().shards, 2, "an admin stays with the source");
    let mut keys = Vec::new();
    let status = loop {
        match shared.message().await {
            Ok(response) => keys.extend(response.unwrap().events.into_iter().map(|event| event.key)),
            Err(status) => break status,
        }
        assert!(done_at.elapsed() < 10 * SECOND, "the gateway's watch outlives the cutover");
    };
    // The fence ends the watch before there is a successor, which the next attempt names.
    assert_eq!((keys, status.code()), (vec![key(39)], tonic::Code::FailedPrecondition), "{status}");
    sleep(SECOND).await;
    let refusal = Box::pin(gateway.watch(request)).await.unwrap_err();
    assert!(refusal.metadata().contains_key("flotilla-successor"), "{refusal}");

    source.world.kill_all();
    while let Some(page) = scan.next_page().await.unwrap() {
        scanned.extend(page);
    }
    assert_eq!(Vec::from_iter(scanned.into_iter().map(|row| row.0)), Vec::from_iter((0..39).map(key)));
    list(&mut listing, &mut cache).await;
    assert_eq!(Vec::from_iter(cache.into_keys()), Vec::from_iter((0..39).map(key)));
    timeout(20 * SECOND, lock.lost()).await.unwrap_err();
    let token = lock.token();
    assert!(!waiter.is_finished() && lock.release().await.unwrap());
    assert!(waiter.await.unwrap().unwrap().token() > token);
}

#[tokio::test(start_paused = true)]
async fn waiting_call_stays_with_the_source_if_a_committed_cutover_is_cancelled() {
    let (source, standby) = clusters().await;
    let client = connect(&source, 1).await;
    cut_over_until(&source, &standby, CutoverState::Committed).await;
    // The standby is now an empty cluster that accepts writes.
    restore(&standby, RunRequest { abandon: true, force: true, ..RunRequest::default() }).await.unwrap();
    let error = client.with_timeout(SECOND).put("key", "early").await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("cutover"), "{error}");
    let cancel = async {
        sleep(SECOND).await;
        cutover::cancel(&source.client.admin(), Some(&standby.client.admin()), false).await.unwrap();
    };
    tokio::join!(Box::pin(client.put("key", "late")), Box::pin(cancel)).0.unwrap();
    let operator = source.client.admin();
    assert_eq!(operator.client().get("key").await.unwrap().unwrap().value, "late");
    assert_eq!(operator.registry().await.unwrap().fence, None);
}

#[tokio::test(start_paused = true)]
async fn client_follows_two_cutovers_also_if_it_starts_after_them() {
    let (first, second) = clusters().await;
    let idle = connect(&first, 1).await;
    idle.put("key", "first").await.unwrap();
    cut_over(&first, &second).await.unwrap();
    let plan = SimPlan { seed: 3, shards: 1, ..second.world.plan.clone() };
    let third = second.start_second(plan).await;
    start_continuous_backup(&second.world, "second/", 3_600_000, 1000).await;
    restore(&third, RunRequest { url: url("second/"), follow: true, ..RunRequest::default() }).await.unwrap();
    cut_over(&second, &third).await.unwrap();
    sleep(SECOND).await;
    assert_eq!(idle.cluster(), third.world.cluster());
    let from = idle.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    idle.put("key", "third").await.unwrap();

    first.world.kill_all();
    first.world.start_all();
    let late = connect(&first, 2).await;
    let mut watch =
        late.watch(ScanRange::All, WatchOptions { from, ..WatchOptions::default() }).await.unwrap();
    assert!(matches!(watch.next().await.unwrap(), WatchItem::Event(event) if event.value == "third"));
    let error = late.admin().client().get("key").await.unwrap_err();
    assert!(error.to_string().contains(&second.world.cluster().to_string()), "{error}");
}
