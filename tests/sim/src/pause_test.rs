//! A paused leader does nothing at all. Once it goes on, it finds that another one leads, and follows.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::net::MachineId;
use crate::observe;
use crate::plan::{Overrides, Plan};
use crate::trace::Trace;
use crate::world::World;

const PATIENCE: Duration = Duration::from_secs(60);

/// Who leads the controller, and in which term, once that is not `other`.
async fn leader(world: &World, other: MachineId) -> (MachineId, u64) {
    let led = async {
        loop {
            let views = observe::look(world, false);
            match observe::leader(&views, 0) {
                Some((node, replica)) if node != other => return (node, replica.term),
                _ => sleep(Duration::from_millis(20)).await,
            }
        }
    };
    timeout(PATIENCE, led).await.expect("somebody leads")
}

/// What a node believes to be in the controller's group, and the term.
fn belief(world: &World, id: MachineId) -> Option<(String, u64)> {
    let view = observe::look(world, false).into_iter().find(|view| view.node == id)?;
    let replica = view.replicas?.into_iter().find(|replica| replica.gid == 0)?;
    Some((replica.role, replica.term))
}

async fn pause_a_leader() {
    let plan = Plan::draw(1, &Overrides { calm: true, ..Overrides::default() });
    let trace = Arc::new(Trace::new(None).expect("no file"));
    let world = World::new(plan, trace.clone(), PathBuf::from("/sim"));
    tokio::spawn(world.net.clone().keep_alive());
    world.ids().into_iter().for_each(|id| world.start(id));
    sleep(Duration::from_secs(5)).await;
    let (old, term) = leader(&world, 0).await;

    world.pause(old, true);
    let began = trace.now_ns();
    let (new, later) = leader(&world, old).await;
    sleep(Duration::from_secs(2)).await;
    assert!(later > term, "term {later} after {term}");
    assert_eq!(belief(&world, old), Some(("leader".to_owned(), term)), "it has gone on");

    let ended = trace.now_ns();
    world.pause(old, false);
    // What it had sent meanwhile would arrive now.
    sleep(Duration::from_millis(500)).await;
    let messages = world.net.messages.up_to(Some(ended - 1)).into_iter();
    let spoken: Vec<_> = messages.filter(|message| message.from == old && message.sent_ns > began).collect();
    assert_eq!(spoken, [], "it has spoken");
    let follows = async {
        while belief(&world, old).is_none_or(|(role, _)| role != "follower") {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(PATIENCE, follows).await.expect("the old leader follows");

    // A paused node can be killed, and the next one is not paused.
    world.pause(new, true);
    assert!(world.crash(new, true));
    world.start(new);
    sleep(Duration::from_secs(5)).await;
    assert!(world.machine(new).ask(|_| ()).is_some());
}

#[test]
fn a_paused_leader_does_nothing_and_follows_once_it_goes_on() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_time().start_paused(true).build().expect("a runtime").block_on(pause_a_leader());
}
