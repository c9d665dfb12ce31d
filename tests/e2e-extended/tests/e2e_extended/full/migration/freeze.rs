//! The write freeze: it ends with the job, even after failures.

use std::time::{Duration, Instant};

use flotilla_e2e::cluster::{Cluster, key_in_shard};
use flotilla_e2e::migration_fixture::{
    CREDENTIALS, MigrationFixture, SLOW_ARGS, TIMEOUT, TestStore, is_frozen,
};
use flotilla_e2e::migration_store::{MigrationStore, TOKEN};
use flotilla_proto::freeze_v1::FreezeRequest;
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::kv_v1::Code;
use flotilla_shardkv::api::freeze::Thaw;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY};
use flotilla_types::ShardId;

/// One group has no quorum, so the freeze times out. No group stays frozen, even if it applies the freeze
/// late.
#[tokio::test(flavor = "multi_thread")]
async fn freeze_timeout_without_quorum_thaws_all_groups() {
    let store = TestStore::in_memory().await;
    let cluster = store.share_with(Cluster::builder()).nodes(5).shards(4).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1, 2, 3]), (2, &[3, 4, 5])]).await;
    let config = cluster.config(&client).await;
    let key = |gid| {
        let shard = (0..4).find(|shard| config.owner(ShardId(*shard)).get() == gid).expect("a shard");
        key_in_shard(shard, 4, 0)
    };
    let group1_key = key(1);
    let group2_key = key(2);
    client.put(group2_key.clone(), "before").await.expect("writes");
    let fixture = MigrationFixture { store, cluster };
    fixture.cluster.kill9(&[4, 5]);
    fixture.start("silent", &["--skip-preflight", "--freeze-timeout=2000ms"]).await;
    let final_status = fixture.wait_state("error").await;
    assert_eq!(final_status["error"]["code"], "freeze_timeout", "{final_status}");
    assert!(
        final_status["error"]["message"].as_str().unwrap_or_default().contains("groups 2 "),
        "{final_status}"
    );
    fixture.wait_key_writable(&client, &group1_key).await;
    // The remaining cleanup waits for the dead nodes, so `forget` is refused without `--force`.
    let id = final_status["id"].to_string();
    fixture
        .cluster
        .flotilla(&["migration", "forget", &id])
        .await
        .expect(1, &["thaw group 2", "node 4", "--force"]);
    fixture.cluster.restart(&[4, 5]);
    let final_status = fixture.wait_finished().await;
    assert_eq!(
        (&final_status["state"], &final_status["paused"]),
        (&"error".into(), &false.into()),
        "{final_status}"
    );
    client.put(group2_key, "after").await.expect("a late freeze is thawed too");
    fixture
        .cluster
        .flotilla(&["migration", "forget", &id])
        .await
        .expect(0, &[&format!("removed migration {id}")]);
    fixture.assert_cleaned_up("silent").await;
}

/// `forget --force` deletes the job immediately. The dead node removes its local files when it restarts.
#[tokio::test(flavor = "multi_thread")]
async fn forced_forget_succeeds_with_a_dead_node() {
    let fixture = MigrationFixture::new().await;
    fixture.start("forgotten", SLOW_ARGS).await;
    let status = fixture.wait_status("dump", |status| status["bytes_dumped"].as_u64() > Some(0)).await;
    let node = status["groups"][0]["node"].as_u64().expect("assigned");
    fixture.cluster.kill9(&[node]);
    fixture.cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["cancelled 1"]);
    let id = status["id"].to_string();
    let pending_cleanup = format!("delete local files on node {node}");
    fixture
        .wait_status("one cleanup pending", |status| {
            status["cleanup_pending"] == serde_json::json!([pending_cleanup])
        })
        .await;
    fixture.cluster.flotilla(&["migration", "forget", &id]).await.expect(1, &[&pending_cleanup]);
    fixture
        .cluster
        .flotilla(&["migration", "forget", &id, "--force"])
        .await
        .expect(0, &[&format!("removed migration {id}")]);
    fixture.cluster.restart(&[node]);
    let local = fixture.cluster.node(node).data_dir().join("migration").join(format!("m{id}"));
    let started = Instant::now();
    while local.exists() {
        assert!(started.elapsed() < TIMEOUT, "{} still exists", local.display());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Thawing a group during the dump breaks the consistent cut, so the job must fail and write no manifest.
#[tokio::test(flavor = "multi_thread")]
async fn manual_thaw_fails_the_migration() {
    let fixture = MigrationFixture::new().await;
    fixture.start("thawed", &["--freeze-until=dumped", "--dump-bytes-per-second=1000000"]).await;
    let status = fixture.wait_state("dump").await;
    let freeze = status["freeze"]["id"].as_u64().expect("a freeze");
    let leader = fixture.cluster.wait_leader(1).await;
    let service = fixture.cluster.peer_service(leader);
    let request = FreezeRequest { gid: 1, step: Some(Step::Thaw(Thaw { freeze, now_ms: 0 })) };
    let response = FreezeServiceClient::new(service).step(request).await.expect("a response").into_inner();
    assert_eq!(response.code(), Code::Ok, "{response:?}");
    fixture.wait_failed("freeze_broken").await;
    fixture.wait_writable().await;
    fixture.assert_cleaned_up("thawed").await;
    let url = fixture.store.url("thawed");
    let args = ["backup", "verify", &url, "--credentials-file", &fixture.store.credentials_file()];
    fixture.cluster.flotilla(&args).await.expect(1, &["MANIFEST"]);
}

/// A job cannot start while an operator holds the migration lock, and a running job holds that lock itself.
#[tokio::test(flavor = "multi_thread")]
async fn job_holds_the_migration_lock() {
    let fixture = MigrationFixture::new().await;
    let admin = fixture.cluster.client().await.admin();
    let ttl = Duration::from_secs(60);
    let held = admin.lock_migrations("an operator", ttl, Duration::ZERO).await.expect("the lock is free");
    fixture.start("locked", &[]).await;
    let final_status = fixture.wait_failed("locked").await;
    assert!(
        final_status["error"]["message"].as_str().unwrap_or_default().contains("an operator"),
        "{final_status}"
    );
    fixture.wait_writable().await;
    admin.unlock_migrations(held.token).await.expect("the token is current");
    fixture.start("locks", SLOW_ARGS).await;
    fixture.wait_status("frozen", is_frozen).await;
    let refused = admin.lock_migrations("an operator", ttl, Duration::ZERO).await;
    assert!(refused.expect_err("the job holds the lock").to_string().contains("migration 2"));
    assert_eq!(fixture.wait_finished().await["state"], "done");
    // The 5 s wait is much shorter than the lock's TTL of 15 s, so this succeeds only if the job released it.
    let acquired = admin.lock_migrations("an operator", ttl, Duration::from_secs(5)).await;
    acquired.expect("the job releases the lock");
}

/// No access key, secret, token or presigned URL appears in any response or log.
#[tokio::test(flavor = "multi_thread")]
async fn secrets_never_appear_in_responses_or_logs() {
    use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
    use flotilla_proto::migration_v1::{FilesRequest, GetRequest, ListRequest, PartsRequest};

    let fixture = MigrationFixture::new().await;
    let store = MigrationStore::start(&fixture.store);
    let args = ["backup", "start", &store.url, "--credentials", CREDENTIALS];
    let args: Vec<&str> = args.into_iter().chain(SLOW_ARGS.iter().copied()).collect();
    fixture.cluster.flotilla(&args).await.expect(0, &["started"]);
    let mut output = fixture.cluster.flotilla(&["--json", "migration", "status", "--wait"]).await.stdout;
    let final_status = fixture.wait_finished().await;
    assert_eq!(final_status["state"], "done", "{final_status}");
    for node in fixture.cluster.nodes() {
        let mut grpc = MigrationServiceClient::new(fixture.cluster.service(node));
        let get = GetRequest { id: 0, stale: true };
        output += &format!("{:?}", grpc.get(get).await.expect("a response"));
        let list = ListRequest { stale: true, ..ListRequest::default() };
        output += &format!("{:?}", grpc.list(list).await.expect("a response"));
        let files = FilesRequest { id: 1, from: 0, limit: 0, stale: true };
        let files = grpc.files(files).await.expect("a response").into_inner();
        for file in &files.files {
            let parts = PartsRequest { id: 1, file: file.index };
            output += &format!("{:?}", grpc.parts(parts).await.expect("a response"));
        }
        output += &format!("{files:?}");
    }
    for command in [&["migration", "status"][..], &["--json", "backup", "list"], &["--json", "status"]] {
        output += &fixture.cluster.flotilla(command).await.stdout;
    }
    // Guard against a vacuous search: the output must contain the job's details.
    assert!(output.contains(&store.url) && output.contains("timeline"), "{output}");
    for secret in [ACCESS_KEY, SECRET_KEY, "X-Amz-Signature", "X-Amz-Credential", TOKEN] {
        assert!(!output.contains(secret), "{secret} is in a response");
        assert!(!fixture.cluster.logs().contains(secret), "{secret} is in a log");
        assert!(!store.log().contains(secret), "{secret} is in the store's log");
    }
}
