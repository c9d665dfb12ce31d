//! Tests that an idle cluster skips Raft heartbeats while all members respond.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node::NodeSettings;
use tokio::time::sleep;

use crate::plan::{Overrides, SimPlan};
use crate::trace::Trace;
use crate::world::World;

/// Returns the highest heartbeat rate between any two nodes, relative to the rate expected when two of every
/// three heartbeats are skipped.
async fn measure_heartbeat_ratio(election_max_ms: u64) -> f64 {
    let mut plan = SimPlan::from_seed(1, &Overrides { no_faults: true, ..Overrides::default() });
    let NodeSettings { heartbeat_ms, election_min_ms, .. } = NodeSettings::default();
    plan.settings = NodeSettings { heartbeat_ms, election_min_ms, election_max_ms, ..plan.settings };
    let trace = Arc::new(Trace::new(None).expect("no trace file to create"));
    let world = World::new(plan, trace, PathBuf::from("/sim"));
    tokio::spawn(world.net.clone().keep_alive());
    world.host_ids().into_iter().for_each(|id| world.start(id));
    sleep(Duration::from_secs(20)).await;
    let messages = world.net.messages.up_to(None);
    let mut sent_times: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for heartbeat in
        messages.iter().filter(|message| message.description.contains("StreamHeartbeats request"))
    {
        sent_times.entry((heartbeat.from, heartbeat.to)).or_default().push(heartbeat.sent_ns);
    }
    let ratio_to_expected = |heartbeats: &Vec<u64>| {
        let time = Duration::from_nanos(heartbeats[heartbeats.len() - 1] - heartbeats[0]);
        (heartbeats.len() - 1) as f64 * 3.0 * heartbeat_ms as f64 / time.as_millis().max(1) as f64
    };
    sent_times.values().filter(|heartbeats| heartbeats.len() > 5).map(ratio_to_expected).fold(0.0, f64::max)
}

fn max_heartbeat_ratio(election_max_ms: u64) -> f64 {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(measure_heartbeat_ratio(election_max_ms))
}

#[test]
fn idle_cluster_skips_heartbeats() {
    let ratio = max_heartbeat_ratio(NodeSettings::default().election_max_ms);
    // A read from the controller triggers an extra heartbeat.
    assert!((0.9..1.5).contains(&ratio), "{ratio} times the expected heartbeat rate");
}

#[test]
fn short_lease_disables_heartbeat_skipping() {
    let ratio = max_heartbeat_ratio(600);
    assert!(ratio > 2.5, "{ratio}");
}
