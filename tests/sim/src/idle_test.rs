//! An idle cluster says little: while all members answer, heartbeats are left out.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flotilla_node::Settings;
use tokio::time::sleep;

use crate::plan::{Overrides, Plan};
use crate::trace::Trace;
use crate::world::World;

/// How many heartbeats a node sends to another one, by how many are due while two of three are left out: the most of all pairs.
async fn listen(election_max_ms: u64) -> f64 {
    let mut plan = Plan::draw(1, &Overrides { calm: true, ..Overrides::default() });
    let Settings { heartbeat_ms, election_min_ms, .. } = Settings::default();
    plan.settings = Settings { heartbeat_ms, election_min_ms, election_max_ms, ..plan.settings };
    let trace = Arc::new(Trace::new(None).expect("no file"));
    let world = World::new(plan, trace, PathBuf::from("/sim"));
    tokio::spawn(world.net.clone().keep_alive());
    world.ids().into_iter().for_each(|id| world.start(id));
    sleep(Duration::from_secs(20)).await;
    let messages = world.net.messages.up_to(None);
    let mut heard: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for beat in messages.iter().filter(|message| message.what.contains("StreamHeartbeats request")) {
        heard.entry((beat.from, beat.to)).or_default().push(beat.sent_ns);
    }
    let by_due = |beats: &Vec<u64>| {
        let time = Duration::from_nanos(beats[beats.len() - 1] - beats[0]);
        (beats.len() - 1) as f64 * 3.0 * heartbeat_ms as f64 / time.as_millis().max(1) as f64
    };
    heard.values().filter(|beats| beats.len() > 5).map(by_due).fold(0.0, f64::max)
}

fn most(election_max_ms: u64) -> f64 {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
    runtime.block_on(listen(election_max_ms))
}

#[test]
fn an_idle_cluster_says_little() {
    let most = most(Settings::default().election_max_ms);
    // Whoever reads from the controller asks for one more.
    assert!((0.9..1.5).contains(&most), "{most} times as many heartbeats as are due");
}

#[test]
fn with_a_short_lease_no_heartbeat_is_left_out() {
    let most = most(600);
    assert!(most > 2.5, "{most}");
}
