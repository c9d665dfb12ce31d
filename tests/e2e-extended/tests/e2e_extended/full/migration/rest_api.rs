//! The REST API on any node: a hundred concurrent starts, and cancellation in every state.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, shards_of};
use flotilla_e2e::migration_fixture::{CREDENTIALS, MigrationFixture, TIMEOUT, TestStore};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use serde_json::{Value, json};

const START: &str = "POST /api/cloud-migration";
const GET_LATEST: &str = "GET /api/cloud-migration";
const CANCEL: &str = "PUT /api/cloud-migration/cancel";
/// Keeps the freeze until the end, with a rate limit low enough to observe the upload state.
const LONG_FREEZE_ARGS: &[&str] =
    &["--skip-preflight", "--freeze-until=done", "--upload-bytes-per-second=200000"];

/// The expected value of a gauge.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Gauge {
    Nonzero,
    Zero,
}

struct RestFixture {
    fixture: MigrationFixture,
    client: Client,
    /// A key of group 1.
    key: String,
    /// The only node of group 2. While it is down, a migration cannot leave the setup state.
    group2_node: u64,
    /// A node that is neither `group2_node` nor the initial controller leader.
    other_node: u64,
}

/// Covers concurrent starts, cancellation in each state, a crash of the job owner during setup, and secrets
/// in HTTP responses.
#[tokio::test(flavor = "multi_thread")]
async fn any_node_starts_and_cancels_via_rest() {
    let api = RestFixture::start().await;
    api.assert_one_concurrent_start_wins().await;
    for (node, state, dump_limit) in [
        (api.other_node, "dump", "--dump-bytes-per-second=100000"),
        (api.group2_node, "upload", "--dump-bytes-per-second=1000000"),
    ] {
        api.fixture.start(state, &[LONG_FREEZE_ARGS, &[dump_limit]].concat()).await;
        api.fixture.wait_state(state).await;
        api.wait_parts_in_flight(if state == "upload" { Gauge::Nonzero } else { Gauge::Zero }).await;
        api.cancel(node, state).await;
        assert_eq!(api.fixture.wait_finished().await["paused"], false);
        api.wait_parts_in_flight(Gauge::Zero).await;
        api.fixture.assert_cleaned_up(state).await;
    }
    api.fixture.cluster.kill9(&[api.group2_node]);
    api.start_half_frozen("setup").await;
    api.cancel(api.other_node, "setup").await;
    api.assert_survives_owner_crash_in_setup().await;
    api.assert_no_secret_served().await;
}

impl RestFixture {
    async fn start() -> Self {
        let store = TestStore::in_memory().await;
        let cluster = store.share_with(Cluster::builder()).shards(8).http().start().await;
        let leader = cluster.wait_leader(0).await;
        let others: Vec<u64> = cluster.nodes().into_iter().filter(|node| *node != leader).collect();
        let group2_node = others[0];
        let other_node = others[1];
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[group2_node])]).await;
        let key = key_in_shard(shards_of(&cluster.config(&client).await, 1)[0], 8, 0);
        let fixture = MigrationFixture { store, cluster };
        fixture.fill(4000).await;
        Self { fixture, client, key, group2_node, other_node }
    }

    /// Holds the migration lock, so that the winning job stays in `init` until all requests have been
    /// answered.
    async fn assert_one_concurrent_start_wins(&self) {
        let store = &self.fixture.store;
        let cluster = &self.fixture.cluster;
        assert_eq!(cluster.http(1, GET_LATEST, "").await, (204, String::new()));
        let admin = self.client.admin();
        let ttl = Duration::from_secs(60);
        let held = admin.lock_migrations("an operator", ttl, Duration::ZERO).await;
        let held = held.expect("the lock is free");
        let url = store.url("many");
        let body = json!({ "target": url, "credentials": CREDENTIALS, "skip_preflight": true }).to_string();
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
        admin.unlock_migrations(held.token).await.expect("the token is current");
    }

    /// Cancels the active job through `node`, and waits for the thaw.
    async fn cancel(&self, node: u64, state: &str) {
        let cluster = &self.fixture.cluster;
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "1".to_owned()), "in {state}");
        self.fixture.wait_key_writable(&self.client, &self.key).await;
        let status = self.fixture.status().await;
        let expected_event = format!("cancelled in {state}");
        let events = status["timeline"].as_array();
        let is_in_timeline =
            events.is_some_and(|events| events.iter().any(|event| event["description"] == expected_event));
        assert!(is_in_timeline && status["state"] == "cancelled", "not {expected_event}: {status}");
        assert_eq!(cluster.http(node, CANCEL, "").await, (200, "0".to_owned()), "in {state}");
    }

    /// Waits until the in-flight parts gauge of group 2's worker is as expected.
    async fn wait_parts_in_flight(&self, expected: Gauge) {
        eventually("the in-flight parts gauge has the expected value", TIMEOUT, async || {
            let (_, metrics) = self.fixture.cluster.http(self.group2_node, "GET /metrics", "").await;
            let is_zero = metrics.contains("flotilla_migration_upload_requests_in_flight 0\n");
            if is_zero == (expected == Gauge::Zero) { Ok(()) } else { Err(metrics) }
        })
        .await;
    }

    /// Starts a job and waits until it has frozen group 1. The job then waits for group 2, whose node is
    /// down.
    async fn start_half_frozen(&self, prefix: &str) -> Value {
        self.fixture.start(prefix, &["--skip-preflight"]).await;
        let is_half_frozen =
            |status: &Value| status["state"] == "setup" && status["groups"][0]["frozen"] == true;
        self.fixture.wait_status("half frozen", is_half_frozen).await
    }

    /// The next owner must continue with the existing freeze instead of starting a new one.
    async fn assert_survives_owner_crash_in_setup(&self) {
        let before = self.start_half_frozen("orphan").await;
        let owner = before["owner"]["node"].as_u64().expect("the job has an owner");
        self.fixture.cluster.kill9(&[owner]);
        self.fixture.cluster.restart(&[owner, self.group2_node]);
        // The owner has led the controller, so this request waits for an election.
        let (status, text) = self.fixture.cluster.http(self.surviving_node(owner), GET_LATEST, "").await;
        assert_eq!((status, &parse_id(&text)), (200, &before["id"]), "{text}");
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
        assert_eq!(index(&final_status), index(&before), "group 1 was frozen again: {final_status}");
        self.fixture.verify("orphan").await;
        self.fixture.assert_cleaned_up("orphan").await;
    }

    fn surviving_node(&self, killed: u64) -> u64 {
        let mut nodes = self.fixture.cluster.nodes().into_iter();
        nodes.find(|node| ![killed, self.group2_node].contains(node)).expect("there are three nodes")
    }

    async fn assert_no_secret_served(&self) {
        for node in self.fixture.cluster.nodes() {
            let (_, newest) = self.fixture.cluster.http(node, GET_LATEST, "").await;
            let (_, metrics) = self.fixture.cluster.http(node, "GET /metrics", "").await;
            let served = newest + &metrics;
            // Guard against a vacuous search: the responses must contain the job's details.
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
