//! The REST API on any node: a hundred concurrent starts, and cancellation in every state.

use std::time::{Duration, Instant};

use flotilla_client::{Client, ErrorKind};
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_proto::kv_v1::Code;
use serde_json::{Value, json};

use super::fixture::{MigrationFixture, TIMEOUT, TestStore};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};

const START: &str = "POST /api/cloud-migration";
const GET_LATEST: &str = "GET /api/cloud-migration";
const CANCEL: &str = "PUT /api/cloud-migration/cancel";
/// Read-only to the end, and slow enough to be caught in dump and in upload.
const LONG_FREEZE_ARGS: &[&str] = &[
    "--skip-preflight",
    "--freeze-until=done",
    "--dump-bytes-per-second=1000000",
    "--upload-bytes-per-second=200000",
];

struct RestFixture {
    fixture: MigrationFixture,
    client: Client,
    /// Of group 1.
    key: String,
    /// Has group 2 for itself: while it is dead, no migration gets out of its setup.
    group2_node: u64,
    /// Neither `group2_node` nor, at first, the controller's leader.
    other_node: u64,
}

/// Scenarios 2 and 3, 7 in setup, and 20 over HTTP.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_starts_and_cancels_via_rest() {
    let Some(api) = RestFixture::start().await else { return };
    api.assert_one_concurrent_start_wins().await;
    let mut waits = Vec::new();
    for (node, state) in [(api.other_node, "dump"), (api.group2_node, "upload")] {
        api.fixture.start(state, LONG_FREEZE_ARGS).await;
        api.fixture.wait_status(state, |status| status["state"] == state).await;
        api.wait_parts_in_flight(state == "upload").await;
        waits.push(api.cancel(node, state).await);
        assert_eq!(api.fixture.wait_finished().await["paused"], false);
        api.wait_parts_in_flight(false).await;
        api.fixture.assert_cleaned_up(state).await;
    }
    api.fixture.cluster.kill9(&[api.group2_node]);
    api.start_half_frozen("setup").await;
    waits.push(api.cancel(api.other_node, "setup").await);
    waits.sort();
    assert!(waits[1] < Duration::from_secs(1), "writes waited {waits:?} for the thaw");
    api.assert_survives_owner_crash_in_setup().await;
    api.assert_no_secret_served().await;
}

impl RestFixture {
    async fn start() -> Option<Self> {
        let store = TestStore::start()?;
        let cluster = Cluster::builder().shards(8).http().start().await;
        let leader = cluster.wait_leader(0).await;
        let others: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
        let (group2_node, other_node) = (others[0], others[1]);
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[group2_node])]).await;
        let key = key_in_shard(shards_of(&cluster.config(&client).await, 1)[0], 8, 0);
        let fixture = MigrationFixture { store, cluster };
        fixture.fill(4000).await;
        Some(Self { fixture, client, key, group2_node, other_node })
    }

    /// An operator has the lock, so that the winner stays where it begins until everybody has asked.
    async fn assert_one_concurrent_start_wins(&self) {
        let (store, cluster) = (&self.fixture.store, &self.fixture.cluster);
        assert_eq!(cluster.http(1, GET_LATEST, "").await, (204, String::new()));
        let (admin, ttl) = (self.client.admin(), Duration::from_secs(60));
        let held = admin.lock("cloud-migration", "an operator", ttl, Duration::ZERO).await;
        let held = held.expect("nobody has it");
        let (url, credentials) = (store.url("many"), store.credentials_file());
        let body =
            json!({ "target": url, "credentials_file": credentials, "skip_preflight": true }).to_string();
        let requests = (0..100).map(|i| cluster.http(i % 3 + 1, START, &body));
        let responses = futures::future::join_all(requests).await;
        let (accepted, conflicts): (Vec<_>, Vec<_>) =
            responses.iter().partition(|(status, _)| *status == 200);
        assert_eq!((accepted.len(), conflicts.len()), (1, 99), "{responses:?}");
        let id = parse_id(&accepted[0].1);
        assert!(
            conflicts.iter().all(|(status, text)| *status == 409 && parse_id(text) == id),
            "{responses:?}"
        );
        self.cancel(2, "init").await;
        admin.unlock("cloud-migration", held.token).await.expect("its own");
    }

    /// Calls off what goes on, at this node. Gives how long a write waited for the thaw.
    async fn cancel(&self, node: u64, state: &str) -> Duration {
        let cluster = &self.fixture.cluster;
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "1".to_owned()), "in {state}");
        let started = Instant::now();
        while let Err(error) = self.client.put(self.key.clone(), "x").await {
            assert_eq!(error.kind(), ErrorKind::Refused(Code::ReadOnly), "in {state}: {error}");
        }
        let waited = started.elapsed();
        assert!(waited < Duration::from_secs(5), "in {state}: writes waited {waited:?}");
        let status = self.fixture.status().await;
        let (expected_event, events) = (format!("cancelled in {state}"), status["timeline"].as_array());
        let is_in_timeline =
            events.is_some_and(|events| events.iter().any(|event| event["what"] == expected_event));
        assert!(is_in_timeline && status["state"] == "cancelled", "not {expected_event}: {status}");
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "0".to_owned()), "in {state}");
        waited
    }

    /// Waits until the metrics of the node that sends group 2 say so.
    async fn wait_parts_in_flight(&self, expect_in_flight: bool) {
        eventually("the gauge tells what is in flight", TIMEOUT, async || {
            let (_, metrics) = self.fixture.cluster.http(self.group2_node, "GET /metrics", "").await;
            if metrics.contains("upload_parts_in_flight 0\n") == expect_in_flight {
                Err(metrics)
            } else {
                Ok(())
            }
        })
        .await;
    }

    /// Starts one that has frozen group 1 and waits for group 2, whose node is dead.
    async fn start_half_frozen(&self, prefix: &str) -> Value {
        self.fixture.start(prefix, &["--skip-preflight"]).await;
        let is_half_frozen =
            |status: &Value| status["state"] == "setup" && status["groups"][0]["frozen"] == true;
        self.fixture.wait_status("half frozen", is_half_frozen).await
    }

    /// Whoever comes next goes on with the very freeze that it finds.
    async fn assert_survives_owner_crash_in_setup(&self) {
        let before = self.start_half_frozen("orphan").await;
        let owner = before["owner"]["node"].as_u64().expect("somebody froze group 1");
        self.fixture.cluster.kill9(&[owner]);
        self.fixture.cluster.restart(&[owner, self.group2_node]);
        let final_status = self.fixture.wait_finished().await;
        assert_eq!(final_status["state"], "done", "{final_status}");
        assert!(
            final_status["owner"]["epoch"].as_u64() > before["owner"]["epoch"].as_u64(),
            "{final_status}"
        );
        assert_eq!(
            (&final_status["id"], &final_status["freeze"]["id"]),
            (&before["id"], &before["freeze"]["id"]),
            "{final_status}"
        );
        let index = |status: &Value| status["groups"][0]["frozen_index"].as_u64();
        assert_eq!(index(&final_status), index(&before), "group 1 was frozen anew: {final_status}");
        self.fixture.verify("orphan").await;
        self.fixture.assert_cleaned_up("orphan").await;
    }

    async fn assert_no_secret_served(&self) {
        for node in self.fixture.cluster.nodes() {
            let (_, newest) = self.fixture.cluster.http(node, GET_LATEST, "").await;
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

fn parse_id(response: &str) -> Value {
    let response: Value = serde_json::from_str(response).expect("JSON");
    response["id"].clone()
}
