//! Tests that a paused leader does nothing, and becomes a follower of the new leader when it resumes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use flotilla_sim::host::Crash;
use flotilla_sim::net::HostId;
use flotilla_sim::observe::{self, Digests};
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::trace::Trace;
use flotilla_sim::world::World;

use crate::scripted::WAIT_TIMEOUT;

/// Waits for a controller leader other than `excluded`, and returns its host and term.
async fn wait_for_leader(world: &World, excluded: HostId) -> (HostId, u64) {
    let elected = async {
        loop {
            let views = observe::poll_nodes(world, Digests::Skip);
            match observe::find_leader(&views, 0) {
                Some((node, replica)) if node != excluded => return (node, replica.term),
                _ => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(WAIT_TIMEOUT, elected).await.expect("a leader is elected")
}

/// Returns the role and term of a node's controller replica.
fn role_and_term(world: &World, id: HostId) -> Option<(String, u64)> {
    let view = observe::poll_nodes(world, Digests::Skip).into_iter().find(|view| view.node == id)?;
    let replica = view.replicas?.into_iter().find(|replica| replica.gid == 0)?;
    Some((replica.role, replica.term))
}

async fn pause_a_leader() {
    let plan = SimPlan::from_seed(1, &Overrides { no_faults: true, ..Overrides::default() });
    let trace = Arc::new(Trace::new(None).expect("no trace file to create"));
    let world = World::new(plan, trace.clone(), PathBuf::from("/sim"));
    tokio::spawn(world.net.clone().keep_alive());
    world.host_ids().into_iter().for_each(|id| world.start(id));
    sleep(Duration::from_secs(5)).await;
    let (old, term) = wait_for_leader(&world, 0).await;

    world.pause(old);
    let started = trace.now_ns();
    let (new, new_term) = wait_for_leader(&world, old).await;
    sleep(Duration::from_secs(2)).await;
    assert!(new_term > term, "term {new_term} after {term}");
    assert_eq!(
        role_and_term(&world, old),
        Some(("leader".to_owned(), term)),
        "the paused node changed state"
    );

    let ended = trace.now_ns();
    world.resume(old);
    // Any message sent during the pause would be delivered now.
    sleep(Duration::from_millis(500)).await;
    let messages = world.net.messages.up_to(Some(ended - 1)).into_iter();
    let sent: Vec<_> = messages.filter(|message| message.from == old && message.sent_ns > started).collect();
    assert_eq!(sent, [], "the paused node sent messages");
    let follows = async {
        while role_and_term(&world, old).is_none_or(|(role, _)| role != "follower") {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(WAIT_TIMEOUT, follows).await.expect("the old leader follows");

    // A paused node can be killed, and its next incarnation is not paused.
    world.pause(new);
    assert!(world.crash(new, Crash::Kill));
    world.start(new);
    sleep(Duration::from_secs(5)).await;
    assert!(world.host(new).with_node(|_| ()).is_some());
}

#[test]
fn paused_leader_is_silent_and_steps_down_on_resume() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().expect("a runtime").block_on(pause_a_leader());
}
