//! The REST API on any node: a hundred concurrent starts, and cancellation in every state.

use std::time::{Duration, Instant};

use flotilla_client::{Client, Kind};
use flotilla_e2e::cluster::{Cluster, eventually, key_of, shards_of};
use flotilla_proto::kv_v1::Code;
use serde_json::{Value, json};

use super::fixture::{Fixture, Store, TIMEOUT};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

const START: &str = "POST /api/cloud-migration";
const NEWEST: &str = "GET /api/cloud-migration";
const CANCEL: &str = "PUT /api/cloud-migration/cancel";
/// Read-only to the end, and slow enough to be caught in dump and in upload.
const LONG: &[&str] = &[
    "--skip-preflight",
    "--freeze-until=done",
    "--dump-bytes-per-second=1000000",
    "--upload-bytes-per-second=200000",
];

struct RestApi {
    fixture: Fixture,
    client: Client,
    /// Of group 1.
    key: String,
    /// Has group 2 for itself: while it is dead, no migration gets out of its setup.
    alone: u64,
    /// Neither `alone` nor, at first, the controller's leader.
    third: u64,
}

/// Scenarios 2 and 3, 7 in setup, and 20 over HTTP.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_starts_it_and_calls_it_off() {
    let Some(api) = RestApi::open().await else { return };
    api.one_of_a_hundred_wins().await;
    let mut waits = Vec::new();
    for (node, state) in [(api.third, "dump"), (api.alone, "upload")] {
        api.fixture.start(state, LONG).await;
        api.fixture.until(state, |status| status["state"] == state).await;
        api.until_parts_are_in_flight(state == "upload").await;
        waits.push(api.call_off(node, state).await);
        assert_eq!(api.fixture.over().await["paused"], false);
        api.until_parts_are_in_flight(false).await;
        api.fixture.assert_tidy(state).await;
    }
    api.fixture.cluster.kill9(&[api.alone]);
    api.half_frozen("setup").await;
    waits.push(api.call_off(api.third, "setup").await);
    waits.sort();
    assert!(waits[1] < Duration::from_secs(1), "writes waited {waits:?} for the thaw");
    api.the_owner_dies_in_setup().await;
    api.no_secret_is_served().await;
}

impl RestApi {
    async fn open() -> Option<Self> {
        let store = Store::start()?;
        let cluster = Cluster::builder().shards(8).http().start().await;
        let leader = cluster.wait_leader(0).await;
        let others: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
        let (alone, third) = (others[0], others[1]);
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[alone])]).await;
        let key = key_of(shards_of(&cluster.config(&client).await, 1)[0], 8, 0);
        let fixture = Fixture { store, cluster };
        fixture.fill(4000).await;
        Some(Self { fixture, client, key, alone, third })
    }

    /// An operator has the lock, so that the winner stays where it begins until everybody has asked.
    async fn one_of_a_hundred_wins(&self) {
        let (store, cluster) = (&self.fixture.store, &self.fixture.cluster);
        assert_eq!(cluster.http(1, NEWEST, "").await, (204, String::new()));
        let (admin, ttl) = (self.client.admin(), Duration::from_secs(60));
        let held = admin.lock("cloud-migration", "an operator", ttl, Duration::ZERO).await;
        let held = held.expect("nobody has it");
        let (url, keys) = (store.url("many"), store.keys());
        let wish = json!({ "target": url, "credentials_file": keys, "skip_preflight": true }).to_string();
        let asked = (0..100).map(|i| cluster.http(i % 3 + 1, START, &wish));
        let answers = futures::future::join_all(asked).await;
        let (won, told): (Vec<_>, Vec<_>) = answers.iter().partition(|(status, _)| *status == 200);
        assert_eq!((won.len(), told.len()), (1, 99), "{answers:?}");
        let id = id_in(&won[0].1);
        assert!(told.iter().all(|(status, text)| *status == 409 && id_in(text) == id), "{answers:?}");
        self.call_off(2, "init").await;
        admin.unlock("cloud-migration", held.token).await.expect("its own");
    }

    /// Calls off what goes on, at this node. Gives how long a write waited for the thaw.
    async fn call_off(&self, node: u64, state: &str) -> Duration {
        let cluster = &self.fixture.cluster;
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "1".to_owned()), "in {state}");
        let began = Instant::now();
        while let Err(error) = self.client.put(self.key.clone(), "x").await {
            assert_eq!(error.kind(), Kind::Refused(Code::ReadOnly), "in {state}: {error}");
        }
        let waited = began.elapsed();
        assert!(waited < Duration::from_secs(5), "in {state}: writes waited {waited:?}");
        let status = self.fixture.status().await;
        let (last, events) = (format!("cancelled in {state}"), status["timeline"].as_array());
        let is_told = events.is_some_and(|events| events.iter().any(|event| event["what"] == last));
        assert!(is_told && status["state"] == "cancelled", "not {last}: {status}");
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "0".to_owned()), "in {state}");
        waited
    }

    /// Waits until the metrics of the node that sends group 2 say so.
    async fn until_parts_are_in_flight(&self, some: bool) {
        eventually("the gauge tells what is in flight", TIMEOUT, async || {
            let (_, metrics) = self.fixture.cluster.http(self.alone, "GET /metrics", "").await;
            if metrics.contains("upload_parts_in_flight 0\n") == some { Err(metrics) } else { Ok(()) }
        })
        .await;
    }

    /// Starts one that has frozen group 1 and waits for group 2, whose node is dead.
    async fn half_frozen(&self, prefix: &str) -> Value {
        self.fixture.start(prefix, &["--skip-preflight"]).await;
        let half = |status: &Value| status["state"] == "setup" && status["groups"][0]["frozen"] == true;
        self.fixture.until("half frozen", half).await
    }

    /// Whoever comes next goes on with the very freeze that it finds.
    async fn the_owner_dies_in_setup(&self) {
        let before = self.half_frozen("orphan").await;
        let owner = before["owner"]["node"].as_u64().expect("somebody froze group 1");
        self.fixture.cluster.kill9(&[owner]);
        self.fixture.cluster.restart(&[owner, self.alone]);
        let over = self.fixture.over().await;
        assert_eq!(over["state"], "done", "{over}");
        assert!(over["owner"]["epoch"].as_u64() > before["owner"]["epoch"].as_u64(), "{over}");
        assert_eq!((&over["id"], &over["freeze"]["id"]), (&before["id"], &before["freeze"]["id"]), "{over}");
        let index = |status: &Value| status["groups"][0]["frozen_index"].as_u64();
        assert_eq!(index(&over), index(&before), "group 1 was frozen anew: {over}");
        self.fixture.verify("orphan").await;
        self.fixture.assert_tidy("orphan").await;
    }

    async fn no_secret_is_served(&self) {
        for node in self.fixture.cluster.nodes() {
            let (_, newest) = self.fixture.cluster.http(node, NEWEST, "").await;
            let (_, metrics) = self.fixture.cluster.http(node, "GET /metrics", "").await;
            let served = newest + &metrics;
            // Something that must be found, or nothing was looked through.
            assert!(served.contains("s3://") && served.contains("flotilla_migration_progress"), "{served}");
            for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-"] {
                assert!(!served.contains(secret), "node {node} serves {secret}");
            }
        }
    }
}

fn id_in(answer: &str) -> Value {
    let answer: Value = serde_json::from_str(answer).expect("JSON");
    answer["id"].clone()
}
