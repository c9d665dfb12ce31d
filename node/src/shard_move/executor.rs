//! Executes the actions of a shard group's leader: fetches configurations, pulls shards, tells source groups
//! to delete them, and reports to the controller.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{Restoring, restoring};
use flotilla_env::failpoints::probe;
use flotilla_proto::ctrl_v1::{Code as CtrlCode, Directory, Report, ShardConfig};
use flotilla_proto::kv_v1::{Chunk, TransferAnswer, TransferCursor, TransferPhase};
use flotilla_raft_store::{Group, ReplicaId};
use flotilla_shardkv::{Action, Outcome, ShardKv};
use flotilla_types::ConfigNum;
use futures::future::BoxFuture;
use tokio::time::{sleep, timeout, timeout_at};

use super::MoveTarget;
use crate::cloud_migration::jobs::Jobs;
use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::replica::reconciler::{ActionExecutor, Failure};

/// How long to wait for news of the next configuration before asking for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How many intervals one `FetchConfig` action waits before it ends and is started again.
const POLLS: u32 = 30;
/// A controller replica on this node updates the topology directly. It may lag, so the controller's leader is
/// still asked, once in this many intervals.
const POLLS_FIRST_HAND: u32 = 10;

/// How long one `AwaitRestore` action waits before it fails and is started again.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(600);

/// The executor for one replica of one shard group.
#[derive(Clone)]
pub struct ShardKvExecutor(Arc<Inner>);

struct Inner {
    replica: ReplicaId,
    group: Group<ShardKv>,
    topology: Topology,
    controller: ControllerClient,
    jobs: Jobs,
    target: MoveTarget,
}

impl ShardKvExecutor {
    /// Creates the executor for the replica `group`. `target` pulls shards into the same replica.
    pub fn new(
        group: Group<ShardKv>,
        topology: Topology,
        controller: ControllerClient,
        jobs: Jobs,
        target: MoveTarget,
    ) -> Self {
        Self(Arc::new(Inner { replica: group.id(), group, topology, controller, jobs, target }))
    }
}

impl ActionExecutor<ShardKv> for ShardKvExecutor {
    fn execute(&self, action: Action) -> BoxFuture<'static, Result<Outcome, Failure>> {
        let inner = self.0.clone();
        Box::pin(async move {
            match action {
                Action::FetchConfig { num } => inner.fetch_config(num).await,
                Action::Pull { shard, config, from, cursor, seal } => {
                    inner.target.pull(shard, config, from, cursor, seal).await
                }
                Action::DeleteAtSource { shard, config, from } => {
                    inner.target.delete_at_source(shard, config, from).await
                }
                Action::Report { settled } => inner.report(settled).await,
                Action::Expire { .. } => Ok(Outcome::Now(inner.group.stamp().await)),
                Action::AwaitFreeze { lease_ms, .. } => {
                    sleep(Duration::from_millis(lease_ms)).await;
                    Ok(Outcome::Lapsed)
                }
                Action::AwaitRestore { restore } => inner.await_restore(restore).await,
            }
        })
    }

    fn is_same_work(&self, one: &Action, other: &Action) -> bool {
        match (one, other) {
            (
                Action::Pull { shard, config, .. },
                Action::Pull { shard: other_shard, config: other_config, .. },
            ) => (shard, config) == (other_shard, other_config),
            _ => one == other,
        }
    }

    // Pipelining is safe because a chunk is installed only if it starts at the shard's cursor.
    fn next(&self, action: &Action, outcome: &Outcome) -> Option<Action> {
        let (&Action::Pull { shard, config, from, .. }, Outcome::Transfer(TransferAnswer::Chunk(chunk))) =
            (action, outcome)
        else {
            return None;
        };
        let cursor = self.0.target.pipelined_cursor(chunk)?;
        Some(Action::Pull { shard, config, from, cursor, seal: false })
    }

    fn comes_again(&self, action: &Action) -> bool {
        matches!(action, Action::Expire { .. })
    }

    fn mark(&self, action: &Action, outcome: &Outcome) -> Option<&'static str> {
        match (action, outcome) {
            (Action::FetchConfig { .. }, Outcome::Config(Some(_))) => Some(probe::MOVE_ADOPTED),
            (Action::Pull { cursor, .. }, Outcome::Transfer(TransferAnswer::Chunk(chunk))) => {
                Some(step(cursor, chunk))
            }
            (Action::DeleteAtSource { .. }, Outcome::SourceDeleted) => Some(probe::MOVE_ACKNOWLEDGED),
            _ => None,
        }
    }

    fn proposed(&self, action: &Action) -> Option<Box<dyn Send>> {
        let Action::Pull { shard, .. } = action else { return None };
        Some(Box::new(self.0.target.begin_cutover(*shard)?))
    }

    fn recorded(&self, action: &Action) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_committed(shard, config),
            Action::DeleteAtSource { shard, config, .. } => self.0.target.delete_committed(shard, config),
            _ => {}
        }
    }

    fn failed(&self, action: &Action, _failures: u32, failure: &Failure) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_failed(shard, config, failure),
            Action::DeleteAtSource { shard, config, from } => {
                self.0.target.delete_failed(shard, config, from, failure);
            }
            _ => {}
        }
    }
}

// The step of a move that a chunk is.
fn step(cursor: &TransferCursor, chunk: &Chunk) -> &'static str {
    match cursor.phase() {
        _ if chunk.last.is_some() => probe::MOVE_INSTALLED,
        TransferPhase::Delta => probe::MOVE_DELTA,
        TransferPhase::Rows if cursor.key.is_empty() => probe::MOVE_FIRST_CHUNK,
        TransferPhase::Rows | TransferPhase::Sessions => probe::MOVE_MID_COPY,
    }
}

impl Inner {
    // Nothing is adopted, so nothing is served, before the controller has recorded that the group exists:
    // until then a member that comes up with an empty disk may still initialise it anew, and must not be able
    // to lose anything.
    fn is_recorded(&self) -> bool {
        let known = self.topology.now();
        let mut records = known.directory.groups.iter();
        records.any(|record| {
            let same =
                (record.gid, record.incarnation) == (self.replica.gid.get(), self.replica.incarnation.get());
            same && record.initialised && !record.is_void(self.replica.member.get())
        })
    }

    // The topology is pushed, so waiting for it to say that the number exists costs nothing; the interval
    // makes it a poll.
    async fn fetch_config(&self, num: ConfigNum) -> Result<Outcome, Failure> {
        if !self.is_recorded() {
            return Err(Failure("the controller has not recorded yet that this group exists".to_owned()));
        }
        for turn in 1..=POLLS {
            let mut known = self.topology.watch();
            let there = known.wait_for(|known| known.config.num >= num.get());
            match timeout_at(self.group.store().moment_in(POLL_INTERVAL), there).await {
                Ok(Ok(known)) if known.config.num == num.get() => {
                    return self.own((*known.config).clone(), &known.directory);
                }
                Err(_) if self.topology.is_first_hand() && turn % POLLS_FIRST_HAND != 0 => continue,
                // The topology is past this configuration, or an update may have been lost: ask the
                // controller.
                _ => {}
            }
            let answer = self.controller.config(num).await;
            let answer = answer.map_err(|status| Failure(format!("controller: {}", status.message())))?;
            if let Some((config, directory)) = answer {
                return self.own(config, &directory);
            }
        }
        Ok(Outcome::Config(None))
    }

    // A group that left may join again under its gid, and lives on here until this node has heard of its end.
    // What a configuration gives to the new life is not the old one's: both would serve it. The directory is
    // as new as the configuration, so it knows the life that is meant.
    fn own(&self, config: ShardConfig, directory: &Directory) -> Result<Outcome, Failure> {
        // A group begins with the configuration before its Join, in which it has nothing.
        let own = self.replica.incarnation.get();
        let life = directory.group_at(self.replica.gid.get(), config.num.max(own));
        match life.filter(|life| life.incarnation == own) {
            Some(_) => Ok(Outcome::Config(Some(config))),
            None => Err(Failure(format!("configuration {} is for another life of this group", config.num))),
        }
    }

    // Pushed like everything that this node knows of the migrations, so waiting costs nothing.
    async fn await_restore(&self, restore: u64) -> Result<Outcome, Failure> {
        let mut known = self.jobs.watch();
        let over =
            known.wait_for(|known| known.restoring.as_ref().is_some_and(|found| is_over(found, restore)));
        let over = timeout(RESTORE_TIMEOUT, over).await;
        let found = over.ok().and_then(Result::ok).and_then(|known| known.restoring.clone());
        match found.map(|found| (found.outcome(), found.fresh)) {
            Some((restoring::Outcome::Published, _)) => Ok(Outcome::RestorePublished),
            Some((restoring::Outcome::Abandoned, fresh)) => Ok(Outcome::RestoreAbandoned(ConfigNum(fresh))),
            Some((restoring::Outcome::Open, _)) | None => {
                Err(Failure("the restore is still open".to_owned()))
            }
        }
    }

    async fn report(&self, settled: ConfigNum) -> Result<Outcome, Failure> {
        let report = Report {
            gid: self.replica.gid.get(),
            incarnation: self.replica.incarnation.get(),
            initialised: true,
            settled: settled.get(),
            member: self.replica.member.get(),
        };
        let response = self.controller.report(report).await;
        let response = response.map_err(|status| Failure(format!("controller: {}", status.message())))?;
        match response.code() {
            CtrlCode::Ok => Ok(Outcome::Reported),
            _ => Err(Failure(format!("controller: {}", response.message))),
        }
    }
}

fn is_over(found: &Restoring, restore: u64) -> bool {
    found.id == restore && !found.is_open()
}
