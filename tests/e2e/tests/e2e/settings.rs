//! `flotilla ctl settings` shows the effective value and the source of each cluster setting.

use flotilla_e2e::cluster::Cluster;
use serde_json::{Value, json};

/// Applies `changes` and returns all settings.
async fn settings(cluster: &Cluster, changes: &[&str]) -> Value {
    let arguments = [&["--json", "ctl", "settings"], changes].concat();
    cluster.flotilla(&arguments).await.expect(0, &[]).json()["settings"].clone()
}

fn summary(setting: &Value) -> Value {
    json!([setting["value"], setting["display"], setting["source"]])
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_show_effective_values_and_accept_units() {
    let cluster = Cluster::builder().start().await;

    let unset = settings(&cluster, &[]).await;
    let rate = &unset["move-bytes-per-second"];
    assert_eq!(summary(rate), json!([0, "0", "default"]));
    assert_eq!(rate["unit"], "bytes_per_second");
    assert_eq!(summary(&unset["node-lost-after"]), json!([600_000, "10m", "default"]));
    assert_eq!(summary(&unset["rebalance-pause"]), json!([30, "30s", "default"]));

    let changed = settings(&cluster, &["move-bytes-per-second=50MB/s", "node-lost-after=90000ms"]).await;
    assert_eq!(summary(&changed["move-bytes-per-second"]), json!([50_000_000, "50MB/s", "cluster"]));
    assert_eq!(summary(&changed["node-lost-after"]), json!([90_000, "90s", "cluster"]));
    cluster.flotilla(&["ctl", "settings"]).await.expect(0, &["50MB/s", "90s"]);

    // The invalid second change prevents the first.
    cluster.flotilla(&["ctl", "settings", "auto-rebalance=1", "moves-max=0"]).await.expect(2, &["moves-max"]);
    let reset = settings(&cluster, &["move-bytes-per-second=default"]).await;
    assert_eq!(summary(&reset["auto-rebalance"]), json!([0, "0", "default"]));
    assert_eq!(&reset["move-bytes-per-second"], rate);
    cluster.finish().await;
}
