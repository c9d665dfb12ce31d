//! One epoch of ownership: claim the job, renew the lease, start the tasks, and release the lease at the end.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Empty, Kind, OfNode};
use flotilla_cloud_migration::work::{self, Task};
use flotilla_cloud_migration::{Command, Record, State, Undo};
use flotilla_raft_store::Group;
use flotilla_shardctrler::ShardCtrler;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, interval, sleep, timeout};
use tracing::{debug, info, warn};

use super::assignment::Nodes;
use super::tasks::{Outcome, Owner};
use super::{Supervisor, needs_owner};
use crate::cloud_migration::job_client::JobRpcError;
use crate::replica::Replicas;

/// How long a lease may stand still before somebody else ends it, and how long an owner goes on whose renewals nobody takes.
const LEASE: Duration = Duration::from_secs(3);
/// How often a lease is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How often the record is looked at when nothing else wakes the owner.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a task that came to nothing waits.
const TASK_PAUSE: Duration = Duration::from_millis(250);

/// Owns a migration until nothing is left to do, the record says that somebody else does, or this node leads no more.
pub(super) async fn own(supervisor: &Supervisor, id: u64) {
    let Some(epoch) = claim(supervisor, id).await else { return };
    info!(migration = id, epoch, "migration claimed");
    let owner = Arc::new(Owner::new(supervisor, id, epoch));
    let mut run = Run {
        owner: owner.clone(),
        running: FuturesUnordered::new(),
        started: Vec::new(),
        resting: Vec::new(),
        failing: Failing::default(),
        state: None,
        alone_from: Instant::now(),
    };
    run.drive(&supervisor.replicas).await;
    // What was still under way ends before somebody else is let in.
    drop(run);
    // In the background: this node may lead again at once, and is to own it again then.
    supervisor.env.spawner.spawn(give_back(owner));
    info!(migration = id, epoch, "migration let go");
}

/// Ends an owner's lease, so that whoever comes next need not wait for that. An owner goes when its node leads no more, and
/// just then there may be no leader to be told: it is tried until there is one, or the lease would be over anyhow.
async fn give_back(owner: Arc<Owner>) {
    let given = async {
        loop {
            // One controller that does not answer is not to take all of the time.
            let told = timeout(RENEW_INTERVAL, owner.propose(Kind::Release(Empty {}))).await;
            if !matches!(told, Err(_) | Ok(Err(JobRpcError::Unreachable(_)))) {
                return;
            }
            sleep(LOOK_INTERVAL).await;
        }
    };
    let _ = timeout(LEASE, given).await;
}

/// The next epoch, once no lease stands; none if that is not for this node to have.
async fn claim(supervisor: &Supervisor, id: u64) -> Option<u64> {
    let (node, replicas, job_client) = (supervisor.node.get(), &supervisor.replicas, &supervisor.job_client);
    let mut seen: Option<(u64, u64, Instant)> = None;
    loop {
        let record = record(replicas, id)?;
        if !needs_owner(&record) {
            return None;
        }
        let owner = record.owner.unwrap_or_default();
        let command = |epoch, kind| Command { id, epoch, kind: Some(kind) };
        if !owner.leased {
            return job_client
                .propose(command(0, Kind::Claim(OfNode { node })))
                .await
                .ok()
                .map(|answer| answer.token);
        }
        let unchanged =
            seen.filter(|(epoch, renewals, _)| (*epoch, *renewals) == (owner.epoch, owner.renewals));
        let (_, _, since) = *seen.insert(unchanged.unwrap_or((owner.epoch, owner.renewals, Instant::now())));
        if is_to_end(&record, node, since.elapsed()) {
            info!(
                migration = id,
                epoch = owner.epoch,
                node = owner.node,
                "the lease on the migration is over"
            );
            if job_client.propose(command(owner.epoch, Kind::Release(Empty {}))).await.is_ok() {
                continue;
            }
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// Whether `node`, which leads now, ends the lease of whoever drove this before and has not renewed it for so long.
fn is_to_end(record: &Record, node: u64, still: Duration) -> bool {
    // A lease of this very node is of its earlier life, or of one that has just let go.
    let own = record.owner.is_some_and(|owner| owner.node == node);
    // Groups are read-only for nothing, and to thaw one twice does no harm. All else waits ([`Run::alone_from`]).
    let urgent = record.state().is_terminal() && record.holds_freeze();
    own || urgent || still >= LEASE
}

/// The record as the local replica has it, if that one leads.
fn record(replicas: &Replicas, id: u64) -> Option<Record> {
    let group = replicas.controller().filter(Group::<ShardCtrler>::is_leader)?;
    group.machine().migrations().get(&id).cloned()
}

type Running = BoxFuture<'static, (Task, Outcome)>;

struct Run {
    owner: Arc<Owner>,
    running: FuturesUnordered<Running>,
    started: Vec<Task>,
    resting: Vec<(Task, Instant)>,
    failing: Failing,
    state: Option<State>,
    /// Until then others may still be at work on what is over, as they have not heard that it is: an earlier owner, nodes that send
    /// files. Groups are thawed, and nothing else is done. What arrived at the store last would otherwise stay there.
    alone_from: Instant,
}

/// Tasks that have come to nothing, and since when: what deadlines count from.
#[derive(Default)]
struct Failing(Vec<(Task, Instant)>);

impl Failing {
    /// How long a task has come to nothing; no time at all before it has once.
    fn time_of(&self, task: &Task) -> Duration {
        let since = self.0.iter().find(|(failing, _)| failing == task);
        since.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// A task ended. One that fails for good goes on failing until the record says so.
    fn ended(&mut self, task: &Task, outcome: &Outcome) {
        match outcome {
            Outcome::Done => self.0.retain(|(failing, _)| failing != task),
            Outcome::Again(_) if self.0.iter().all(|(failing, _)| failing != task) => {
                self.0.push((task.clone(), Instant::now()));
            }
            Outcome::Again(_) | Outcome::Fail(_) => {}
        }
    }
}

fn thaws(task: &Task) -> bool {
    matches!(task, Task::Undo(owed) if owed.undo() == Undo::Thaw)
}

impl Run {
    async fn drive(&mut self, replicas: &Replicas) {
        let mut lease = interval(RENEW_INTERVAL);
        let (mut renewals, mut renewed) = (FuturesUnordered::new(), Instant::now());
        let nodes = Nodes::new(self.owner.clone());
        let mut progress = replicas.controller().map(|group| group.watch());
        loop {
            let Some(record) = record(replicas, self.owner.id) else { return };
            if record.epoch() != self.owner.epoch {
                return;
            }
            // The end is looked at too, also if it leaves nothing to do: it is told, and the lock given back.
            self.look(&record);
            if !needs_owner(&record) {
                return;
            }
            if renewed.elapsed() >= LEASE {
                return warn!(
                    migration = record.id,
                    "no controller takes the renewals: somebody else may own the migration"
                );
            }
            tokio::select! {
                _ = lease.tick() => {
                    let owner = self.owner.clone();
                    let sent = Instant::now();
                    renewals.push(async move { owner.propose(Kind::Renew(Empty {})).await.map(|_| sent) });
                    self.owner.renew_freezes(&record);
                    self.keep_lock(&record);
                    nodes.look(&record);
                }
                // Not awaited where it begins: the migration may be called off while a controller is slow to answer.
                Some(answer) = renewals.next() => match answer {
                    Ok(sent) => renewed = renewed.max(sent),
                    Err(error) if error.is_over() => {
                        return warn!(migration = record.id, %error, "the migration has another owner");
                    }
                    Err(error) => debug!(migration = record.id, %error, "lease not renewed"),
                },
                Some((task, outcome)) = self.running.next() => self.ended(&record, task, outcome).await,
                () = changed(&mut progress) => {}
                () = sleep(LOOK_INTERVAL) => {}
            }
        }
    }

    /// Holds the lock while the migration goes on, in the background: nothing waits for it.
    fn keep_lock(&self, record: &Record) {
        if matches!(record.state(), State::Setup | State::Dump | State::Upload) {
            let owner = self.owner.clone();
            self.owner.env.spawner.spawn(async move {
                if let Err(why) = owner.hold_lock().await {
                    debug!(migration = owner.id, why, "lock not renewed");
                }
            });
        }
    }

    /// Starts what the record calls for. What it no longer calls for is dropped with the state it belonged to.
    fn look(&mut self, record: &Record) {
        if self.state != Some(record.state()) {
            self.running.clear();
            self.started.clear();
            self.resting.clear();
            let is_first_look = self.state.replace(record.state()).is_none();
            // An end that came under an earlier owner was told, and counted, by that one.
            if !(is_first_look && record.state().is_terminal() && self.owner.epoch > 1) {
                self.owner.entered(record);
            }
            if record.state().is_terminal() {
                self.alone_from = Instant::now() + LEASE;
                let owner = self.owner.clone();
                self.owner.env.spawner.spawn(async move { owner.release_lock().await });
            }
        }
        let now = Instant::now();
        self.resting.retain(|(_, until)| *until > now);
        let tasks = work::of_owner(record);
        self.failing.0.retain(|(task, _)| tasks.contains(task));
        for task in tasks {
            let rests = self.resting.iter().any(|(resting, _)| *resting == task);
            let early = now < self.alone_from && !thaws(&task);
            if rests || early || self.started.contains(&task) {
                continue;
            }
            self.started.push(task.clone());
            let (owner, record, waited) = (self.owner.clone(), record.clone(), self.failing.time_of(&task));
            self.running.push(Box::pin(async move {
                let outcome = owner.perform(&record, &task, waited).await;
                (task, outcome)
            }));
        }
    }

    async fn ended(&mut self, record: &Record, task: Task, outcome: Outcome) {
        self.started.retain(|started| *started != task);
        match self.judged(record, &task, outcome) {
            Outcome::Done => {}
            Outcome::Again(why) => {
                debug!(migration = self.owner.id, ?task, why, "not yet");
                // Clients wait for a thaw, and its group may only be between two leaders.
                let pause = if thaws(&task) { LOOK_INTERVAL } else { TASK_PAUSE };
                self.resting.push((task, Instant::now() + pause));
            }
            Outcome::Fail(failure) => {
                warn!(
                    migration = self.owner.id,
                    code = failure.code,
                    message = failure.message,
                    "the migration fails"
                );
                if let Err(error) = self.owner.propose(Kind::Fail(failure)).await {
                    debug!(migration = self.owner.id, %error, "failure not recorded");
                    self.resting.push((task, Instant::now() + TASK_PAUSE));
                }
            }
        }
    }

    /// What came to nothing for too long has failed.
    fn judged(&mut self, record: &Record, task: &Task, outcome: Outcome) -> Outcome {
        self.failing.ended(task, &outcome);
        let Outcome::Again(why) = outcome else { return outcome };
        match self.owner.given_up(record, task, self.failing.time_of(task), &why) {
            Some(failure) => Outcome::Fail(failure),
            None => Outcome::Again(why),
        }
    }
}

async fn changed(progress: &mut Option<tokio::sync::watch::Receiver<flotilla_raft_store::Progress>>) {
    let gone = match progress {
        Some(progress) => progress.changed().await.is_err(),
        None => true,
    };
    if gone {
        *progress = None;
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{Compensation, Freeze};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_has_all_of_its_time_from_its_first_failure() {
        let (mut failing, task) = (Failing::default(), Task::Finish);
        // A long upload went before.
        sleep(Duration::from_secs(3600)).await;
        assert_eq!(failing.time_of(&task), Duration::ZERO);
        for seconds in 0..3 {
            failing.ended(&task, &Outcome::Again(String::new()));
            assert_eq!(failing.time_of(&task).as_secs(), seconds);
            sleep(Duration::from_secs(1)).await;
        }
        failing.ended(&task, &Outcome::Fail(flotilla_cloud_migration::Failure::default()));
        assert_eq!(failing.time_of(&task).as_secs(), 3, "the record may not have heard of it");
        failing.ended(&task, &Outcome::Done);
        assert_eq!(failing.time_of(&task), Duration::ZERO);
    }

    #[test]
    fn nobody_stays_read_only_for_a_lease_on_what_is_over() {
        let owner = flotilla_cloud_migration::Owner { node: 1, epoch: 3, leased: true, renewals: 7 };
        let freeze = Freeze { id: 1, config: 1, started_ms: 1, ..Freeze::default() };
        let mut record = Record { owner: Some(owner), freeze: Some(freeze), ..Record::default() };
        let at_once = |record: &Record| is_to_end(record, 2, Duration::ZERO);
        record.set_state(State::Upload);
        assert!(!at_once(&record), "its owner may be alive");
        assert!(is_to_end(&record, 2, LEASE) && is_to_end(&record, 1, Duration::ZERO));

        record.set_state(State::Cancelled);
        record.freeze = Some(Freeze { ended_ms: 2, ..freeze });
        record.compensations = vec![Compensation::new(Undo::Thaw, 1), Compensation::new(Undo::Store, 0)];
        assert!(at_once(&record), "group 1 is read-only for nothing");
        record.compensations.remove(0);
        assert!(!at_once(&record), "the store can wait");
    }
}
