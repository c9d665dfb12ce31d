//! Polls all nodes periodically and after important steps, and checks the invariants on every poll.
//!
//! A probe wakes the monitor as soon as the task that hit it yields, before simulated time advances. Only
//! periodic polls are added to the trace. The monitor is an ordinary task, however, so changing
//! `TRIGGER_PROBES` changes the scheduling and thus the course of every seed.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{HistoryLine, NodeView};
use flotilla_node::code_probe;
use flotilla_types::GroupId;
use flotilla_workload::HistorySink as _;
use futures::FutureExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::observe::{self, Digests};
use crate::world::World;

/// The interval between periodic polls.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// One in this many periodic polls computes digests and is stored in the history.
const RECORD_EVERY_POLLS: u64 = 5;
/// The probes that signal a change of leader, shard ownership, replica data or freeze state.
const TRIGGER_PROBES: [&str; 8] = [
    code_probe::ELECTION_WON,
    code_probe::SNAPSHOT_INSTALLED,
    code_probe::CONFIG_APPLIED,
    code_probe::MOVE_SEALED,
    code_probe::MOVE_INSTALLED,
    code_probe::MOVE_DELETED,
    code_probe::MOVE_ACKNOWLEDGED,
    code_probe::GROUP_FROZEN,
];

/// The task that polls the nodes.
pub struct Monitor {
    world: Arc<World>,
    polls: u64,
    has_seen_divergence: bool,
    /// Notified when one of `TRIGGER_PROBES` is hit.
    probe_hit: Arc<Notify>,
}

impl Monitor {
    /// Creates the monitor and registers its probe hook.
    pub fn new(world: Arc<World>) -> Self {
        let probe_hit = Arc::new(Notify::new());
        let notify = probe_hit.clone();
        // In a large cluster, both the number of probes and the cost of a poll grow with its size.
        let follows_probes = !world.plan.scale;
        world.failpoints.on_probe(move |probe| {
            if follows_probes && TRIGGER_PROBES.contains(&probe) {
                notify.notify_one();
            }
        });
        Self { world, polls: 0, has_seen_divergence: false, probe_hit }
    }

    /// Polls until the task is aborted.
    pub async fn run(mut self) {
        loop {
            let next = Instant::now() + POLL_INTERVAL;
            while timeout_at(next, self.probe_hit.notified()).await.is_ok() {
                self.poll_after_probe();
            }
            // Discard a pending notification, which the periodic poll covers.
            let _ = self.probe_hit.notified().now_or_never();
            self.poll();
        }
    }

    fn poll_after_probe(&self) {
        observe::poll_nodes(&self.world, Digests::Skip).iter().for_each(|view| self.world.check_view(view));
        self.world.count("polls_after_probes", 1);
    }

    /// No random fault loses a committed entry, so a reported divergence is a bug in Raft or a false alarm.
    fn check_divergence(&mut self) {
        for (id, host) in self.world.hosts().filter(|(id, _)| !self.world.is_lost(*id)) {
            let replicas = host.with_node(|node| node.status().replicas).unwrap_or_default();
            if let Some(replica) = replicas.iter().find(|it| it.diverged || it.mismatch.is_some()) {
                let message = format!(
                    "group {} on node {id} reports a divergence: {:?}, {:?}",
                    replica.gid, replica.last_error, replica.mismatch
                );
                self.world.record_violation("replica-consistency", message);
                self.has_seen_divergence = true;
            }
        }
    }

    /// Checks that no learner has an entry of a leader that has not committed one. The loss of that leader
    /// could leave a majority without a candidate that can win.
    fn check_learners(&self, views: &[NodeView]) {
        let group =
            |node, gid| self.world.host(node).with_node(|it| it.replicas().shard_group(GroupId(gid)))?;
        for (node, learner) in observe::replicas(views).filter(|(_, replica)| replica.role == "learner") {
            let gid = learner.gid;
            let Some((leader_node, leader)) = observe::find_leader(views, gid) else { continue };
            let Some(state) = group(leader_node, gid).map(|it| it.status().raft_state) else { continue };
            let has_committed = state.applied_term >= leader.term || state.committed > state.applied;
            // The role in the view is published a moment after the log has changed.
            let replica = group(node, gid).filter(|it| it.members().learners.contains_key(&it.id().member));
            let last_term = replica.and_then(|it| it.last_log_id()).map(|(term, _)| term);
            if !has_committed && (learner.incarnation, last_term) == (leader.incarnation, Some(leader.term)) {
                let message = format!(
                    "the learner of group {gid} on node {node} has an entry of term {}, whose leader has \
                     committed none",
                    leader.term
                );
                self.world.record_violation("learners", message);
            }
        }
    }

    fn poll(&mut self) {
        self.polls += 1;
        let should_record = self.polls.is_multiple_of(RECORD_EVERY_POLLS);
        if self.world.plan.scale && !should_record {
            return;
        }
        for (id, host) in self.world.hosts() {
            let stats = host.disk.stats();
            self.world.trace.record(&("disk", id, stats.syncs, stats.errors, stats.hash));
        }
        if should_record && !self.has_seen_divergence {
            self.check_divergence();
        }
        let digests = if should_record { Digests::Compute } else { Digests::Skip };
        let views = observe::poll_nodes(&self.world, digests);
        self.check_learners(&views);
        for view in views {
            self.world.trace.record(&view);
            self.world.check_view(&view);
            if should_record {
                self.world.history.put(HistoryLine::View(view));
            }
        }
    }
}
