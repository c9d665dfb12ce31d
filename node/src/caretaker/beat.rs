//! Tells the controller's leader, again and again, that this node is alive, and what its replicas are doing.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{Beat, beat};
use flotilla_raft_store::{Group, ReplicaId};
use flotilla_types::StateMachine;
use tokio::time::sleep_until;
use tracing::debug;

use crate::hosted::Hosted;
use crate::replicas::Replicas;

/// How often.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub async fn beat_forever(replicas: Replicas) {
    loop {
        send(&replicas).await;
        sleep_until(replicas.node().store.moment_in(INTERVAL)).await;
    }
}

/// Says it once.
pub async fn send(replicas: &Replicas) {
    let beat = beat_of(replicas);
    let node = replicas.node();
    if replicas.controller().is_some_and(|group| group.is_leader()) {
        node.beats.note(beat);
    } else if let Err(status) = node.controller.beat(&beat).await {
        debug!(message = status.message(), "the controller's leader was not told that this node is alive");
    }
}

fn beat_of(replicas: &Replicas) -> Beat {
    let node = replicas.node();
    let groups = replicas.all().into_iter().map(|(id, hosted)| match hosted {
        Hosted::Controller(group) => of_group(id, &group),
        Hosted::Shards(group) => of_group(id, &group),
    });
    Beat {
        node: node.options.node.get(),
        disk: node.store.identity().disk.get(),
        groups: groups.collect(),
        stopping: replicas.is_leaving(),
        stopped: replicas.problems().keys().map(|gid| gid.get()).collect(),
    }
}

fn of_group<M: StateMachine>(id: ReplicaId, group: &Group<M>) -> beat::Group {
    let leads = group.is_leader();
    let (heard, voters) = (group.heard(group.patience()), group.members().voters);
    let lags = group.lag().into_iter();
    let lags = lags.filter(|(member, _)| heard.contains(member) && voters.contains_key(member));
    let lags = lags.filter_map(|(member, lag)| Some((member.get(), lag?)));
    beat::Group {
        gid: id.gid.get(),
        incarnation: id.incarnation.get(),
        member: id.member.get(),
        leads,
        term: group.watch().borrow().term,
        lags: lags.collect(),
        fills: group.fills(),
    }
}
