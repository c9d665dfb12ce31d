//! A small run of `flotilla-lab bench migration`: the report is complete and consistent, and the run cleans
//! up after itself.

use serde_json::Value;

use flotilla_e2e::cluster::Cluster;

use super::fixture::{MigrationFixture, TestStore};

fn number(report: &Value, field: &str) -> f64 {
    report[field].as_f64().unwrap_or_else(|| panic!("{field} is not a number in {report}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn bench_migration_reports_consistent_results_and_cleans_up() {
    let Some(store) = TestStore::start() else { return };
    let fixture = MigrationFixture::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let restore_cluster = fixture.store.share_with(Cluster::builder()).shards(4).tiny_ssts().start().await;
    restore_cluster.join(&restore_cluster.client().await, &[(1, &[1, 2, 3])]).await;
    let (url, credentials, endpoints) =
        (fixture.store.url("bench"), fixture.store.credentials_file(), restore_cluster.endpoints().join(","));
    let args = ["--json", "bench", "migration", "--to", &url, "--credentials-file", &credentials];
    let sizes = ["--bytes=8000000", "--value-size=1000", "--freezes=2", "--restore-into", &endpoints];
    let report = fixture.cluster.lab(&[&args[..], &sizes[..]].concat()).await.expect(0, &[]).json();

    let freezes = report["freezes"].as_array().expect("freezes");
    assert_eq!((number(&report, "nodes"), freezes.len()), (3.0, 2), "{report}");
    for freeze in freezes {
        assert!(number(freeze, "barrier_ms") <= number(freeze, "read_only_ms"), "{report}");
        assert!(number(freeze, "client_gap_ms") > 0.0 && number(freeze, "groups") == 2.0, "{report}");
    }
    let states: Vec<&str> = report["cancels"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|item| item["state"].as_str())
        .collect();
    // The setup state may end between the poll and the cancel command, so the first entry is not checked.
    assert!(states.ends_with(&["dump", "upload"]) && states.len() == 3, "{report}");
    for item in report["cancels"].as_array().expect("cancels") {
        assert!(number(item, "response_ms") <= number(item, "cleanup_ms"), "{report}");
    }
    let upload = &report["backups"][0];
    // 8000 values of 1000 bytes plus their keys. The values are hex digits, which compress to half.
    let (raw, files) = (number(upload, "raw_mib"), number(upload, "files_mib"));
    assert!((7.6..9.0).contains(&raw) && (0.4..0.7).contains(&(files / raw)), "{report}");
    for field in ["dump_mib_per_s", "dump_mib_per_core_s", "upload_mib_per_s", "baseline_mib_per_s"] {
        assert!(number(upload, field) > 0.0, "{field}: {report}");
    }
    let ratio = number(upload, "upload_mib_per_s") / number(upload, "baseline_mib_per_s");
    assert!((number(upload, "upload_ratio") / ratio - 1.0).abs() < 0.01, "{report}");
    let restore = &report["restore"];
    assert!(number(restore, "served_s") <= number(restore, "replicated_s"), "{report}");
    assert!(number(restore, "keys") >= 8000.0 && number(restore, "groups") == 1.0, "{report}");
    assert!(number(&report, "writes") > 100.0 && number(&report, "refused") > 0.0, "{report}");
    assert_eq!(report["violations"], serde_json::json!([]), "{report}");

    let verify_output =
        fixture.cluster.flotilla(&["migration", "verify", &url, "--credentials-file", &credentials]).await;
    verify_output.expect(1, &["MANIFEST"]);
    fixture.assert_cleaned_up("bench").await;
    let invalid_args =
        ["bench", "migration", "--to", "http://127.0.0.1:1", "--credentials-file", &credentials];
    fixture.cluster.lab(&invalid_args).await.expect(2, &["s3://bucket/prefix"]);
}
