//! Tests that a paused leader does nothing, and becomes a follower of the new leader when it resumes.

use std::time::Duration;

use tokio::time::sleep;

use flotilla_sim::host::Crash;
use flotilla_sim::net::HostId;
use flotilla_sim::observe::{self, Digests};
use flotilla_sim::plan::{Overrides, SimPlan};
use flotilla_sim::world::World;

use crate::scripted::{new_world, wait_until};

/// Waits for a controller leader other than `excluded`, and returns its host and term.
async fn wait_for_leader(world: &World, excluded: HostId) -> (HostId, u64) {
    let elected = || {
        let views = observe::poll_nodes(world, Digests::Skip);
        let (node, replica) = observe::find_leader(&views, 0)?;
        (node != excluded).then_some((node, replica.term))
    };
    wait_until("a leader is elected", elected).await
}

/// Returns the role and term of a node's controller replica.
fn role_and_term(world: &World, id: HostId) -> Option<(String, u64)> {
    let view = observe::poll_nodes(world, Digests::Skip).into_iter().find(|view| view.node == id)?;
    let replica = view.replicas?.into_iter().find(|replica| replica.gid == 0)?;
    Some((replica.role, replica.term))
}

#[tokio::test(start_paused = true)]
async fn paused_leader_is_silent_and_steps_down_on_resume() {
    let plan = SimPlan::from_seed(1, &Overrides { no_faults: true, ..Overrides::default() });
    let world = new_world(plan);
    world.start_all();
    sleep(Duration::from_secs(5)).await;
    let (old, term) = wait_for_leader(&world, 0).await;

    *world.net.messages.sends.lock() = Some(Vec::new());
    world.pause(old);
    let started = world.trace.now_ns();
    let (new, new_term) = wait_for_leader(&world, old).await;
    sleep(Duration::from_secs(2)).await;
    assert!(new_term > term, "term {new_term} after {term}");
    assert_eq!(
        role_and_term(&world, old),
        Some(("leader".to_owned(), term)),
        "the paused node changed state"
    );

    let ended = world.trace.now_ns();
    world.resume(old);
    // Any message sent during the pause would be delivered now.
    sleep(Duration::from_millis(500)).await;
    let mut sent = world.net.messages.sends.lock().take().expect("it was set");
    assert!(sent.iter().any(|(from, _)| *from == old), "the resumed node sent nothing");
    sent.retain(|(from, sent_ns)| *from == old && (started + 1..ended).contains(sent_ns));
    assert_eq!(sent, [], "the paused node sent messages");
    wait_until("the old leader follows", || {
        role_and_term(&world, old).filter(|(role, _)| role == "follower")
    })
    .await;

    // A paused node can be killed, and its next incarnation is not paused.
    world.pause(new);
    assert!(world.crash(new, Crash::Kill));
    world.start(new);
    sleep(Duration::from_secs(5)).await;
    assert!(world.host(new).with_node(|_| ()).is_some());
}
