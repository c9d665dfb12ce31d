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
    let builder = Cluster::builder().setting("move_bytes_per_second", "\"3MiB/s\"");
    let cluster = builder.env_vars(&[("FLOTILLA_NODE_LOST_AFTER_MS", "1h")]).start().await;

    let unset = settings(&cluster, &[]).await;
    let rate = &unset["move-bytes-per-second"];
    assert_eq!(summary(rate), json!([3 << 20, "3MiB/s", "node"]));
    assert_eq!(rate["unit"], "bytes_per_second");
    assert_eq!(rate["nodes"], json!({ "1": 3 << 20, "2": 3 << 20, "3": 3 << 20 }));
    assert_eq!(summary(&unset["node-lost-after-ms"]), json!([3_600_000, "1h", "controller-leader"]));
    assert_eq!(summary(&unset["rebalance-pause-seconds"]), json!([120, "2m", "default"]));

    let changed = settings(&cluster, &["move-bytes-per-second=50MB/s", "node-lost-after-ms=90000"]).await;
    assert_eq!(summary(&changed["move-bytes-per-second"]), json!([50_000_000, "50MB/s", "cluster"]));
    assert_eq!(summary(&changed["node-lost-after-ms"]), json!([90_000, "90s", "cluster"]));
    cluster.flotilla(&["ctl", "settings"]).await.expect(0, &["50MB/s", "controller-leader"]);

    // The invalid second change prevents the first.
    cluster.flotilla(&["ctl", "settings", "auto-rebalance=1", "moves-max=0"]).await.expect(2, &["moves-max"]);
    let reset = settings(&cluster, &["move-bytes-per-second=default"]).await;
    assert_eq!(summary(&reset["auto-rebalance"]), json!([0, "0", "default"]));
    assert_eq!(&reset["move-bytes-per-second"], rate);
    cluster.finish().await;
}
