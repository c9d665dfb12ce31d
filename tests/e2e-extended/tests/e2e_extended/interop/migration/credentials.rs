//! Invalid targets and bad credentials, on a server that checks signatures. A failed backup or restore
//! reports an error code, and the cluster accepts writes afterwards.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_e2e::cluster::binary::CommandOutput;
use flotilla_e2e::migration_fixture::{CREDENTIALS, MigrationFixture, TestStore, assert_failed};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_test_support::seaweed::SECRET_KEY;

/// An address on which no server listens.
const UNREACHABLE_ADDRESS: &str = "127.0.0.1:9";

struct ErrorFixture {
    fixture: MigrationFixture,
    client: Client,
    /// A URL that holds a dump, and one that does not.
    existing_url: String,
    unused_url: String,
    /// Names of credentials files: valid, with a wrong secret, with an unreachable endpoint, and nonexistent.
    valid_credentials: String,
    wrong_credentials: String,
    unreachable_credentials: String,
    missing_credentials: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_targets_and_credentials_report_error_codes() {
    let store = TestStore::seaweed();
    let fixture = MigrationFixture::empty(store, 8, &[(1, &[1, 2, 3])]).await;
    fixture.fill(4000).await;
    migrate_over_flaky_network(&fixture).await;
    let store = &fixture.store;
    let client = fixture.cluster.client().await;
    let cases = ErrorFixture {
        existing_url: store.url("taken"),
        unused_url: store.url("free"),
        valid_credentials: CREDENTIALS.to_owned(),
        wrong_credentials: store.write_credentials("wrong", "another-secret", &store.address()),
        unreachable_credentials: store.write_credentials("nowhere", SECRET_KEY, UNREACHABLE_ADDRESS),
        missing_credentials: "missing".to_owned(),
        client,
        fixture,
    };
    let starting = async {
        cases.assert_starts_refused().await;
        cases.assert_jobs_fail_without_preflight().await;
        cases.assert_groups_thaw_after_credentials_are_revoked().await;
    };
    // Run both concurrently, because an unreachable store is retried for 13 s.
    tokio::join!(Box::pin(cases.assert_restores_refused()), Box::pin(starting));
}

/// With `--keep-files`, a retry uploads the dump of the failed attempt instead of dumping the current data.
#[tokio::test(flavor = "multi_thread")]
async fn retry_uploads_kept_files() {
    let fixture = MigrationFixture::with_store(TestStore::seaweed()).await;
    let store = &fixture.store;
    fixture.start("kept", &["--keep-files", "--dump-bytes-per-second=1000000"]).await;
    fixture.wait_state("dump").await;
    store.write_credentials("keys", "another-secret", &store.address());
    let first = fixture.wait_state("error").await;
    assert_eq!(first["files_kept"], true, "{first}");
    store.write_credentials("keys", SECRET_KEY, &store.address());
    fixture.wait_finished().await;
    fixture.cluster.flotilla(&["put", "after", "x"]).await.expect(0, &[]);
    fixture.cluster.flotilla(&["migration", "retry", "--wait"]).await.expect(0, &["attempt 2", "done"]);
    assert_eq!(fixture.wait_finished().await["files_of"], first["id"]);
    assert_eq!(store.manifest("kept").await["sums"]["data"]["rows"], 8000);
    fixture.verify("kept").await;
    fixture.assert_cleaned_up("kept").await;
}

/// Runs a migration while connections to the object store are cut at random. Other object store faults are
/// tested in `cloud-migration/objstore/tests/objstore/upload.rs`.
async fn migrate_over_flaky_network(fixture: &MigrationFixture) {
    let link_faults = LinkFaults { delay_max: Duration::from_millis(5), cut_per_mille: 80 };
    let proxy = Proxy::start(fixture.store.address(), link_faults).await;
    let credentials = fixture.store.write_credentials("flaky", SECRET_KEY, &proxy.address());
    let url = fixture.store.url("taken");
    let args = ["backup", "start", &url, "--credentials", &credentials, "--skip-preflight", "--codec=none"];
    fixture.cluster.flotilla(&args).await.expect(0, &["started"]);
    fixture.wait_status("three connections cut", |_| proxy.cuts() >= 3).await;
    proxy.heal();
    assert_eq!(fixture.wait_finished().await["state"], "done");
    fixture.verify("taken").await;
    fixture.assert_cleaned_up("taken").await;
}

impl ErrorFixture {
    async fn start(&self, url: &str, credentials: &str, extra_args: &[&str]) -> CommandOutput {
        let args = [&["backup", "start", url, "--credentials", credentials][..], extra_args].concat();
        self.fixture.cluster.flotilla(&args).await
    }

    /// Asserts that each invalid start reports its error code and whether a retry may help, creates no job,
    /// and freezes no group.
    async fn assert_starts_refused(&self) {
        let cases: [(&str, &str, &str, i32); 8] = [
            ("ftp://dumps/x", &self.valid_credentials, "options_invalid", 2),
            ("s3://me:hush@dumps/x", &self.valid_credentials, "options_invalid", 2),
            ("s3://Dumps/x", &self.valid_credentials, "target_invalid", 1),
            ("s3://no-such-bucket/x", &self.valid_credentials, "target_no_bucket", 1),
            (&self.existing_url, &self.valid_credentials, "target_exists", 1),
            (&self.unused_url, &self.missing_credentials, "target_credentials", 1),
            (&self.unused_url, &self.wrong_credentials, "target_denied", 1),
            (&self.unused_url, &self.unreachable_credentials, "target_unreachable", 1),
        ];
        for (url, credentials, code, exit_code) in cases {
            let output = self.start(url, credentials, &[]).await.expect(exit_code, &[code]);
            let is_retryable = output.stderr.contains("a retry may succeed");
            assert_eq!(is_retryable, code == "target_unreachable", "{}", output.stderr);
            assert!(!output.stderr.contains("hush"), "{}", output.stderr);
            self.client.put("mine", "x").await.expect("nothing is frozen");
        }
        let jobs = self.fixture.cluster.flotilla(&["--json", "backup", "list"]).await.json();
        assert_eq!(jobs.as_array().map(Vec::len), Some(1), "{jobs}");
    }

    /// With `--skip-preflight`, the job is created and then fails with the same error code.
    async fn assert_jobs_fail_without_preflight(&self) {
        for (url, credentials, code) in [
            (&self.unused_url, &self.wrong_credentials, "target_denied"),
            (&self.existing_url, &self.valid_credentials, "target_exists"),
        ] {
            self.start(url, credentials, &["--skip-preflight"]).await.expect(0, &["started"]);
            assert_failed(&self.fixture.wait_finished().await, code, "init");
            self.client.put("mine", "x").await.expect("nothing is frozen");
        }
    }

    /// The secret becomes invalid during the freeze. The groups must thaw, and the cleanup of the object
    /// store must stay pending until the secret is valid again.
    async fn assert_groups_thaw_after_credentials_are_revoked(&self) {
        let store = &self.fixture.store;
        let credentials = store.write_credentials("rotated", SECRET_KEY, &store.address());
        self.start(&self.unused_url, &credentials, &["--dump-bytes-per-second=1000000"])
            .await
            .expect(0, &["started"]);
        self.fixture.wait_state("dump").await;
        store.write_credentials("rotated", "another-secret", &store.address());
        let final_status = self.fixture.wait_state("error").await;
        self.fixture.wait_writable().await;
        self.fixture.assert_no_freeze_expired();
        assert_failed(&final_status, "target_denied", "dump");
        let pending = self.fixture.status().await["cleanup_pending"].to_string();
        assert!(pending.contains("object store"), "the store cleanup is not pending: {pending}");
        store.write_credentials("rotated", SECRET_KEY, &store.address());
        self.fixture.wait_finished().await;
        self.fixture.assert_cleaned_up("free").await;
    }

    /// Asserts that each invalid restore fails in the check phase, before it changes anything.
    async fn assert_restores_refused(&self) {
        let cases: [(&str, &str, &str); 6] = [
            ("ftp://dumps/x", &self.valid_credentials, "target_invalid"),
            ("s3://no-such-bucket/x", &self.valid_credentials, "target_no_bucket"),
            (&self.existing_url, &self.missing_credentials, "target_credentials"),
            (&self.existing_url, &self.wrong_credentials, "target_denied"),
            (&self.existing_url, &self.unreachable_credentials, "target_unreachable"),
            (&self.unused_url, &self.valid_credentials, "object_missing"),
        ];
        let requests = cases.map(|(url, credentials, code)| async move {
            let args = ["restore", url, "--credentials", credentials];
            let retry_hint = if code == "target_unreachable" { "; a retry may succeed" } else { "" };
            self.fixture
                .cluster
                .flotilla(&args)
                .await
                .expect(1, &[&format!("({code}, in check{retry_hint})")]);
        });
        futures::future::join_all(requests).await;
    }
}
