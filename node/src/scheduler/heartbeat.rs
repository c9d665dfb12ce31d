//! Sends this node's heartbeat, with the state of its replicas, to the leader of the controller.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Beat, beat};
use flotilla_raft_store::{Group, ReplicaId, Store};
use flotilla_types::StateMachine;
use tokio::time::sleep_until;
use tracing::debug;

use super::liveness::Liveness;
use crate::controller::client::ControllerClient;
use crate::options::NodeIdentity;
use crate::replica::{Hosted, Replicas};

/// How often.
const INTERVAL: Duration = Duration::from_secs(1);

/// Sends the heartbeats. Cheap to clone.
#[derive(Clone)]
pub struct Heartbeat {
    pub identity: NodeIdentity,
    pub replicas: Replicas,
    pub controller: ControllerClient,
    /// Receives the heartbeat directly while this node leads the controller.
    pub liveness: Liveness,
}

impl Heartbeat {
    /// Runs until the node stops. `store` supplies the timer that the node's periodic tasks share.
    pub async fn run(self, store: Arc<Store>) {
        loop {
            self.send().await;
            sleep_until(store.moment_in(INTERVAL)).await;
        }
    }

    /// Sends one heartbeat.
    pub async fn send(&self) {
        let beat = self.message();
        if self.replicas.controller().is_some_and(|group| group.is_leader()) {
            self.liveness.note(beat);
        } else if let Err(status) = self.controller.beat(&beat).await {
            debug!(message = status.message(), "heartbeat not delivered to the controller's leader");
        }
    }

    fn message(&self) -> Beat {
        let replicas = &self.replicas;
        let groups = replicas.all().into_iter().map(|(id, hosted)| match hosted {
            Hosted::Controller(group) => of_group(id, &group),
            Hosted::Shards(group) => of_group(id, &group),
        });
        Beat {
            node: self.identity.node.get(),
            disk: self.identity.disk.get(),
            groups: groups.collect(),
            stopping: replicas.is_leaving(),
            stopped: replicas.problems().keys().map(|gid| gid.get()).collect(),
        }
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
