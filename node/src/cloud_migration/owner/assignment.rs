//! Assigns each group to a node, and reassigns the groups of a node that stops answering.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Assign, Kind};
use flotilla_cloud_migration::work::Task;
use flotilla_cloud_migration::{Failure, FreezeUntil, Group, Record, State};
use flotilla_proto::ctrl_v1::Directory;
use flotilla_proto::migration_v1::{WorkRequest, WorkResponse};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::warn;

use super::stall::Stalls;
use super::tasks::{Outcome, Owner, failure};

/// Once writes go on, whoever has what is left to send is waited for this many times longer.
const ALONE_TIMES: u64 = 30;

impl Owner {
    /// What a node says of its work; none if it does not answer.
    pub async fn work_of(&self, node: u64) -> Option<WorkResponse> {
        self.job_client.worker_status(node, WorkRequest { id: self.id, flush: false }).await
    }

    /// Gives a group to the best node that answers: one whose replica is not just coming or going, that has it open and does not lead
    /// it, with the least to do.
    pub async fn assign(&self, record: &Record, gid: u64, without: u64) -> Outcome {
        let Some(group) = record.group(gid) else { return Outcome::Done };
        let mut best: Option<(bool, bool, bool, usize, u64, u64)> = None;
        let known = self.topology.now();
        let readers: Vec<u64> = group.readers().filter(|node| *node != without).collect();
        for node in readers {
            let Some(work) = self.work_of(node).await else { continue };
            let held = work.groups.iter().find(|held| held.gid == gid);
            let leads = held.is_some_and(|held| held.leads);
            let load = record.groups.iter().filter(|group| group.node == node).count();
            // Groups that are given away at the same moment are to go to different nodes.
            let turn = node.wrapping_add(gid) % group.nodes.len().max(1) as u64;
            let rank = (!is_settled(&known.directory, gid, node), held.is_none(), leads, load, turn, node);
            best = Some(best.map_or(rank, |best| best.min(rank)));
        }
        let Some((.., node)) = best else {
            return Outcome::Again(format!("no node of group {gid} answers"));
        };
        let assign = Assign { gid, node, after: group.assignment };
        self.propose(Kind::Assign(assign)).await.map_or_else(Outcome::from, |_| Outcome::Done)
    }
}

/// Whether a node has a replica of the group that is not new: one that is may wait for its snapshot for long.
fn is_settled(directory: &Directory, gid: u64, node: u64) -> bool {
    directory.group(gid).is_some_and(|group| {
        let first_new = group.change.as_ref().map_or(u64::MAX, |change| change.first_new);
        group.replicas.iter().any(|replica| replica.node == node && replica.member < first_new)
    })
}

/// Watches over the nodes at work.
pub(super) struct Nodes {
    owner: Arc<Owner>,
    heard: Arc<Mutex<BTreeMap<u64, Instant>>>,
    stalls: Stalls,
}

impl Nodes {
    pub fn new(owner: Arc<Owner>) -> Self {
        Self { owner, heard: Arc::default(), stalls: Stalls::default() }
    }

    /// Asks every node that has something to do, in the background, and gives the work of the silent ones to others.
    pub fn look(&self, record: &Record) {
        if !matches!(record.state(), State::Dump | State::Upload) {
            return;
        }
        let patience =
            Duration::from_millis(record.options.clone().unwrap_or_default().filled().node_timeout_ms);
        for group in record.groups.iter().filter(|group| group.node != 0 && group.has_work()) {
            let now = Instant::now();
            let since = *self.heard.lock().entry(group.node).or_insert(now);
            let (owner, heard, record, group) =
                (self.owner.clone(), self.heard.clone(), record.clone(), group.clone());
            let spawner = self.owner.env.spawner.clone();
            let stalls = self.stalls.clone();
            spawner.spawn(async move {
                if let Some(work) = owner.work_of(group.node).await {
                    heard.lock().insert(group.node, Instant::now());
                    if let Some(message) = stalls.look(&record, &group, &work) {
                        owner.give_up(&record, message).await;
                    }
                } else if since.elapsed() > patience {
                    owner.replace(&record, &group, since.elapsed()).await;
                }
            });
        }
    }
}

impl Owner {
    /// While the group is read-only, or where every replica has pinned it, another one can make the same files. Else only this
    /// node has them, and it is waited for. Nobody is waited for without end.
    async fn replace(&self, record: &Record, group: &Group, silent: Duration) {
        let until = record.options.clone().unwrap_or_default().freeze_until();
        // Every replica has pinned then; one that has not says so, and the next one is asked.
        let elsewhere = until == FreezeUntil::Pinned && group.readers().any(|node| node != group.node);
        let why = if record.needs_freeze() || elsewhere {
            warn!(
                migration = record.id,
                node = group.node,
                gid = group.gid,
                "a silent node's work goes to another one"
            );
            match self.assign(record, group.gid, group.node).await {
                Outcome::Again(why) => why,
                Outcome::Done | Outcome::Fail(_) => return,
            }
        } else {
            format!("it alone holds files of group {}", group.gid)
        };
        if silent <= lost_after(record) {
            return;
        }
        let message = format!("node {} has been silent for {} s, and {why}", group.node, silent.as_secs());
        self.give_up(record, message).await;
    }

    async fn give_up(&self, record: &Record, message: String) {
        if let Err(error) = self.propose(Kind::Fail(failure("node_lost", record, message, true))).await {
            tracing::debug!(%error, "failure not recorded");
        }
    }

    /// The end of a task that has come to nothing for so long, if nobody is to wait for it any longer: its group is gone.
    pub fn given_up(&self, record: &Record, task: &Task, silent: Duration, why: &str) -> Option<Failure> {
        let (Task::Prove(gid) | Task::Assign(gid)) = task else { return None };
        let message = format!("group {gid} has not answered for {} s: {why}", silent.as_secs());
        (silent > lost_after(record)).then(|| failure("node_lost", record, message, true))
    }
}

/// How long somebody silent without whom it cannot go on is waited for.
fn lost_after(record: &Record) -> Duration {
    let patience_ms = record.options.clone().unwrap_or_default().filled().node_timeout_ms;
    Duration::from_millis(record.frozen_patience_ms().unwrap_or(patience_ms.saturating_mul(ALONE_TIMES)))
}
