//! `flotilla-lab bench migration`, small: every figure is there, they fit together, and nothing is left.

use serde_json::Value;

use flotilla_e2e::cluster::Cluster;

use super::fixture::{Fixture, Store};

fn number(report: &Value, field: &str) -> f64 {
    report[field].as_f64().unwrap_or_else(|| panic!("{field} is no number in {report}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_is_measured() {
    let Some(store) = Store::start() else { return };
    let fixture = Fixture::empty(store, 8, &[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let into = Cluster::builder().shards(4).tiny_tables().start().await;
    into.join(&into.client().await, &[(1, &[1, 2, 3])]).await;
    let (url, keys, endpoints) =
        (fixture.store.url("bench"), fixture.store.keys(), into.endpoints().join(","));
    let words = ["--json", "bench", "migration", "--to", &url, "--credentials-file", &keys];
    let sizes = ["--bytes=8000000", "--value-size=1000", "--freezes=2", "--restore-into", &endpoints];
    let report = fixture.cluster.lab(&[&words[..], &sizes[..]].concat()).await.expect(0, &[]).json();

    let freezes = report["freezes"].as_array().expect("freezes");
    assert_eq!((number(&report, "nodes"), freezes.len()), (3.0, 2), "{report}");
    for freeze in freezes {
        assert!(number(freeze, "barrier_ms") <= number(freeze, "read_only_ms"), "{report}");
        assert!(number(freeze, "client_gap_ms") > 0.0 && number(freeze, "groups") == 2.0, "{report}");
    }
    let states: Vec<&str> =
        report["cancels"].as_array().into_iter().flatten().filter_map(|one| one["state"].as_str()).collect();
    // Setup may be over between the look and the command.
    assert!(states.ends_with(&["dump", "upload"]) && states.len() == 3, "{report}");
    for one in report["cancels"].as_array().expect("cancels") {
        assert!(number(one, "answered_ms") <= number(one, "tidied_ms"), "{report}");
    }
    let carry = &report["carries"][0];
    // 8000 values of 1000 bytes and their keys; hexadecimal digits shrink to half.
    let (raw, files) = (number(carry, "raw_mib"), number(carry, "files_mib"));
    assert!((7.6..9.0).contains(&raw) && (0.4..0.7).contains(&(files / raw)), "{report}");
    for field in ["dump_mib_per_s", "dump_mib_per_core_s", "upload_mib_per_s", "plain_mib_per_s"] {
        assert!(number(carry, field) > 0.0, "{field}: {report}");
    }
    let ratio = number(carry, "upload_mib_per_s") / number(carry, "plain_mib_per_s");
    assert!((number(carry, "upload_ratio") / ratio - 1.0).abs() < 0.01, "{report}");
    let restore = &report["restore"];
    assert!(number(restore, "served_s") <= number(restore, "replicated_s"), "{report}");
    assert!(number(restore, "keys") >= 8000.0 && number(restore, "groups") == 1.0, "{report}");
    assert!(number(&report, "writes") > 100.0 && number(&report, "refused") > 0.0, "{report}");
    assert_eq!(report["complaints"], serde_json::json!([]), "{report}");

    let gone = fixture.cluster.flotilla(&["migration", "verify", &url, "--credentials-file", &keys]).await;
    gone.expect(1, &["MANIFEST"]);
    fixture.assert_tidy("bench").await;
    let nobody = ["bench", "migration", "--to", "http://127.0.0.1:1", "--credentials-file", &keys];
    fixture.cluster.lab(&nobody).await.expect(2, &["s3://bucket/prefix"]);
}
