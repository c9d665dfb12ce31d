//! What the controller's leader does for the cluster without being asked: replicas leave lost and drained nodes, those that have
//! stopped are replaced, replicas and leaders spread evenly.
//!
//! ```text
//!   every node --beat, once a second--> Beats (memory of the controller's leader)
//!                                         |
//!   directory (replicated) --------> placement, leadership (pure) --> ChangeReplicas, proposed     --> the group's leader
//!                                                                 '-> hand over, asked of a leader --> another one leads
//! ```
//!
//! It decides nothing that it would have to remember: a new leader of the controller works out the same from the directory, once it
//! has heard the nodes.

pub mod beat;
pub mod beats;
mod reach;
mod stopped;
pub mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Record, State, work};
use flotilla_proto::ctrl_v1::{Directory, GroupRecord};
use flotilla_raft_store::{Group, Role};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::command::{ChangeReplicas, Kind};
use flotilla_shardctrler::api::settings::NODE_LOST_AFTER_MS_MIN;
use flotilla_shardctrler::api::{Code, Command, GroupState};
use flotilla_shardctrler::leadership::{self, Transfer};
use flotilla_shardctrler::placement::{self, Health, Stopped};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use self::stopped::Stops;
use crate::options::Settings;
use crate::replicas::Local;

/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The most transfers of one look.
const TRANSFERS_MAX: usize = 4;

/// Shorter ones are refused now, but directories of earlier versions may say them: they count as this.
const LOST_AFTER_MIN: Duration = Duration::from_millis(NODE_LOST_AFTER_MS_MIN);

/// What the cluster's settings say, or else this node's.
pub struct Rules {
    /// After so long a silence a node is given up, and so is a replica that has stopped; 0: never.
    pub node_lost_after: Duration,
    /// So many groups may be changing at a time.
    pub replica_changes_max: usize,
    /// Leaders uneven for so long are spread; 0: never.
    pub balance_leaders_after: Duration,
    /// Replicas likewise.
    pub balance_replicas_after: Duration,
}

impl Rules {
    /// As they are now.
    pub fn of(directory: &Directory, own: &Settings) -> Self {
        let set = directory.settings.unwrap_or_default();
        let changes = set.replica_changes_max.unwrap_or(own.replica_changes_max);
        let lost_after = Duration::from_millis(set.node_lost_after_ms.unwrap_or(own.node_lost_after_ms));
        Self {
            node_lost_after: if lost_after.is_zero() { lost_after } else { lost_after.max(LOST_AFTER_MIN) },
            replica_changes_max: usize::try_from(changes).unwrap_or(usize::MAX),
            balance_leaders_after: Duration::from_millis(
                set.balance_leaders_after_ms.unwrap_or(own.balance_leaders_after_ms),
            ),
            balance_replicas_after: Duration::from_millis(
                set.balance_replicas_after_ms.unwrap_or(own.balance_replicas_after_ms),
            ),
        }
    }
}

/// How every node of the directory is.
pub fn health(local: &Local, directory: &Directory) -> BTreeMap<u64, Health> {
    let lost_after = Rules::of(directory, &local.options.settings).node_lost_after;
    let nodes = directory.nodes.iter().map(|record| record.node);
    nodes.map(|node| (node, local.beats.health(node, lost_after))).collect()
}

/// Runs until the group stops.
pub async fn keep(group: Group<ShardCtrler>, local: Arc<Local>) {
    let mut progress = group.watch();
    let mut care =
        Care { group, local, term: 0, uneven_since: None, crowded_since: None, stops: Stops::default() };
    while progress.wait_for(|progress| progress.role == Role::Leader).await.is_ok() {
        care.look().await;
        sleep_until(care.local.store.moment_in(LOOK_INTERVAL)).await;
    }
}

struct Care {
    group: Group<ShardCtrler>,
    local: Arc<Local>,
    /// The term in which this replica leads; 0: it does not.
    term: u64,
    /// Since when leaders have been uneven.
    uneven_since: Option<Instant>,
    /// Since when some nodes have hosted too many replicas, and others too few.
    crowded_since: Option<Instant>,
    stops: Stops,
}

impl Care {
    async fn look(&mut self) {
        if !self.group.is_leader() {
            self.term = 0;
            return;
        }
        let term = self.group.watch().borrow().term;
        if self.term != term {
            // What was heard in an earlier term says nothing of who was silent since.
            (self.term, self.uneven_since, self.crowded_since) = (term, None, None);
            self.stops = Stops::default();
            self.local.beats.begin();
        }
        let machine = self.group.machine();
        let nodes = machine.directory().nodes.iter().map(|record| record.node);
        if !self.local.beats.is_early(nodes) {
            self.place(&machine).await;
        }
        self.spread(&self.group.machine()).await;
    }

    async fn place(&mut self, before: &ShardCtrler) {
        let unreached = reach::check(&self.local, before.directory()).await;
        // That may have taken a while.
        let machine = &*self.group.machine();
        let directory = machine.directory();
        let rules = Rules::of(directory, &self.local.options.settings);
        let health = health(&self.local, directory);
        let stopped = self.stops.look(directory, &self.local.beats, rules.node_lost_after);
        let hold = |change: &ChangeReplicas| carried_by(machine, change);
        let mut plan = placement::plan(directory, &health, &stopped, rules.replica_changes_max, hold);
        plan.obstacles.extend(unreached);
        if self.local.beats.set_obstacles(&plan.obstacles) {
            plan.obstacles.iter().for_each(|obstacle| warn!("{obstacle}"));
        }
        let balance = self.balance(machine, &health, &stopped, rules.balance_replicas_after);
        let balance = balance.filter(|_| plan.changes.is_empty() && plan.room > 0);
        for change in plan.changes.into_iter().chain(balance) {
            self.propose(change).await;
        }
    }

    /// What makes nodes host equally many replicas, once they have not done so for long enough.
    fn balance(
        &mut self,
        machine: &ShardCtrler,
        health: &BTreeMap<u64, Health>,
        stopped: &Stopped,
        after: Duration,
    ) -> Option<ChangeReplicas> {
        let leads = |group: &GroupRecord, node| self.local.beats.leader(group) == Some(node);
        // A migration or a restore has use for the replicas where they are.
        let is_carried = machine.migrations().values().any(|record| !record.state().is_terminal())
            || machine.restoring().is_some_and(|restoring| restoring.is_open());
        let wanted = !after.is_zero() && !is_carried;
        let Some(change) =
            wanted.then(|| placement::balance(machine.directory(), health, stopped, leads)).flatten()
        else {
            self.crowded_since = None;
            return None;
        };
        let since = *self.crowded_since.get_or_insert_with(Instant::now);
        (since.elapsed() >= after).then_some(change)
    }

    async fn propose(&self, change: ChangeReplicas) {
        let ChangeReplicas { gid, add, remove, .. } = change;
        info!(gid, add, remove, cause = ?change.cause(), "replicas change");
        let command = Command { request_id: 0, now_ms: 0, kind: Some(Kind::ChangeReplicas(change)) };
        match self.group.propose(command).await {
            Ok(response) if response.code() == Code::Ok => {}
            Ok(response) => warn!(gid, message = response.message, "the change is refused"),
            Err(error) => warn!(gid, %error, "the change is not made"),
        }
    }

    async fn spread(&mut self, machine: &ShardCtrler) {
        let directory = machine.directory();
        let (rules, beats) = (Rules::of(directory, &self.local.options.settings), &self.local.beats);
        let there = directory.groups.iter().filter(|group| group.state() != GroupState::TornDown);
        let cost = |group: &GroupRecord| self.local.reports.cost(group, &machine.latest().shards);
        let held = beats.held(there.clone().flat_map(|group| &group.replicas).map(|replica| replica.node));
        let led = beats.led(there, cost);
        let fit = |group: &_, node| beats.is_fit(group, node);
        let transfers = leadership::spread(directory, &led, &held, fit, TRANSFERS_MAX);
        let drained = |node| directory.node(node).is_some_and(|record| record.drained);
        let (away, even): (Vec<Transfer>, Vec<Transfer>) =
            transfers.into_iter().partition(|transfer| drained(transfer.from));
        if even.is_empty() {
            self.uneven_since = None;
        }
        let mut due = away;
        if !even.is_empty() && !rules.balance_leaders_after.is_zero() {
            let since = *self.uneven_since.get_or_insert_with(Instant::now);
            due.extend(even.into_iter().filter(|_| since.elapsed() >= rules.balance_leaders_after));
        }
        let carried_out = due.iter().map(|transfer| self.transfer(directory, transfer));
        futures::future::join_all(carried_out).await;
    }

    async fn transfer(&self, directory: &Directory, transfer: &Transfer) {
        let Transfer { gid, from, to } = *transfer;
        info!(gid, from, to, "leader moves");
        let Some(record) = directory.group(gid) else { return };
        if let Err(why) = transfer::carry_out(&self.local, record, to).await {
            info!(gid, from, to, %why, "leader stays");
            self.local.beats.failed(gid, to);
        }
    }
}

/// Why a replica that could leave its node stays for now: a migration may read it, or the node has files that nobody else has. A drain
/// would call that node safe to stop.
fn carried_by(machine: &ShardCtrler, change: &ChangeReplicas) -> Option<String> {
    let ChangeReplicas { gid, remove, .. } = *change;
    let needs =
        |record: &&Record| record.state() < State::Upload || work::of_node(record, remove).next().is_some();
    let id = machine.migrations().values().find(needs)?.id;
    Some(format!(
        "the replica of group {gid} stays on node {remove} while migration {id} needs it: wait, or flotilla migration cancel"
    ))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::ClusterSettings;

    use super::*;

    #[test]
    fn a_short_silence_in_an_older_directory_counts_as_the_shortest() {
        for (set_ms, counts_ms) in [(0, 0), (1, 8000), (9000, 9000)] {
            let settings = ClusterSettings { node_lost_after_ms: Some(set_ms), ..ClusterSettings::default() };
            let directory = Directory { settings: Some(settings), ..Directory::default() };
            let rules = Rules::of(&directory, &Settings::default());
            assert_eq!(rules.node_lost_after, Duration::from_millis(counts_ms));
        }
    }
}
