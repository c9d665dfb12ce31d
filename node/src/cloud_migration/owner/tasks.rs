//! The I/O behind each task of a migration's owner.

use std::time::Duration;

use flotilla_cloud_migration::command::{
    CompensationDone, Empty, Frozen, Kind, OfGroup, Registered, SetProgress,
};
use flotilla_cloud_migration::record::Ack;
use flotilla_cloud_migration::work::Task;
use flotilla_cloud_migration::{Command, Compensation, Failure, Freeze, Group, Record, State, Undo};
use flotilla_dump::{Manifest, Plan};
use flotilla_env::Environment;
use flotilla_env::failpoints::failpoint;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::{ChangeResponse, Verdict};
use flotilla_types::{ConfigNum, GroupId};
use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Supervisor;
use crate::cloud_migration::freeze::{self, FreezeSpec};
use crate::cloud_migration::job_client::{JobClient, JobRpcError};
use crate::cloud_migration::metrics::Metrics;
use crate::cloud_migration::target;
use crate::controller::topology::Topology;
use crate::replica::Replicas;
use crate::replica::peers::Peers;

/// How long a group stays read-only when it hears nothing of the owner: longer than finding a new one takes.
pub(super) const FREEZE_LEASE: Duration = Duration::from_secs(30);
/// How long a target that does not answer is asked before the migration gives up, while no writer waits for it.
const TARGET_PATIENCE: Duration = Duration::from_secs(120);
/// How long after a thaw its freeze comes again on a simulation's bad days.
const LATE: Duration = Duration::from_millis(300);

/// An owner of one migration, under one epoch.
pub(super) struct Owner {
    pub env: Environment,
    pub replicas: Replicas,
    pub topology: Topology,
    pub peers: Peers,
    pub metrics: Metrics,
    pub job_client: JobClient,
    pub id: u64,
    pub epoch: u64,
    /// Held while the cluster's lock is renewed or given back; true once it was.
    pub lock_given_back: Mutex<bool>,
}

/// What became of a task.
pub(super) enum Outcome {
    /// The record says so.
    Done,
    /// Not yet, for this reason: try again.
    Again(String),
    /// The migration cannot go on.
    Fail(Failure),
}

impl From<JobRpcError> for Outcome {
    fn from(error: JobRpcError) -> Self {
        Outcome::Again(error.to_string())
    }
}

impl Owner {
    pub fn new(supervisor: &Supervisor, id: u64, epoch: u64) -> Self {
        Self {
            env: supervisor.env.clone(),
            replicas: supervisor.replicas.clone(),
            topology: supervisor.topology.clone(),
            peers: supervisor.peers.clone(),
            metrics: supervisor.metrics.clone(),
            job_client: supervisor.job_client.clone(),
            id,
            epoch,
            lock_given_back: Mutex::default(),
        }
    }

    /// One command in this owner's name.
    pub async fn propose(&self, kind: Kind) -> Result<ChangeResponse, JobRpcError> {
        self.job_client.propose(Command { id: self.id, epoch: self.epoch, kind: Some(kind) }).await
    }

    /// A state was seen for the first time.
    pub fn entered(&self, record: &Record) {
        let (state, progress) = (record.state(), record.progress);
        info!(migration = record.id, epoch = self.epoch, %state, progress, "migration state");
        if let Some(error) = record.error.as_ref().filter(|_| state == State::Error) {
            warn!(migration = record.id, code = error.code, phase = %error.phase(), message = error.message, "migration failed");
        }
        if state.is_terminal() {
            let seconds = record.updated_ms.saturating_sub(record.created_ms) as f64 / 1000.0;
            info!(migration = record.id, %state, seconds, "migration over");
            self.metrics.over(record);
        }
    }

    /// Performs one task. `waited` is how long it has come to nothing.
    pub fn perform<'a>(
        &'a self,
        record: &'a Record,
        task: &'a Task,
        waited: Duration,
    ) -> BoxFuture<'a, Outcome> {
        match task {
            Task::Begin => Box::pin(self.begin(record, waited)),
            Task::Pin => Box::pin(self.pin(record, waited)),
            Task::Freeze(gid) => Box::pin(self.freeze(record, *gid, waited)),
            Task::Prove(gid) => Box::pin(self.prove(record, *gid)),
            Task::Assign(gid) => Box::pin(self.assign(record, *gid, 0)),
            Task::Advance(State::Upload) => Box::pin(self.plan(record, waited)),
            Task::Advance(state) => Box::pin(self.advance(*state)),
            Task::Finish => Box::pin(self.finish(record, waited)),
            Task::Undo(owed) => Box::pin(self.undo(record, owed, waited)),
        }
    }

    async fn advance(&self, state: State) -> Outcome {
        let to = SetProgress { state: state.into(), ..SetProgress::default() };
        self.propose(Kind::SetProgress(to)).await.map_or_else(Outcome::from, |_| Outcome::Done)
    }

    /// The target is there and free; a migration store has given a name.
    async fn begin(&self, record: &Record, waited: Duration) -> Outcome {
        if let Some(not_yet) = self.take_lock(record, waited).await {
            return not_yet;
        }
        let name = async {
            let target = target::open(&self.env, record)?;
            if target.has_manifest().await? {
                let url = record.target.clone().unwrap_or_default().url;
                return Err(ObjstoreError::Exists { key: format!("{url}/MANIFEST.json") });
            }
            if record.external_id.is_empty() { target.register().await } else { Ok(None) }
        };
        match name.await {
            Ok(None) => {}
            Ok(Some(external_id)) => {
                if let Err(error) = self.propose(Kind::Registered(Registered { external_id })).await {
                    return error.into();
                }
            }
            Err(error) => return self.at_target(record, &error, waited),
        }
        // What is not written yet when the groups are pinned is written while they are read-only. Who took a dump over pins nothing.
        if record.freeze.is_none() {
            self.job_client.flush_all().await;
        }
        self.advance(State::Setup).await
    }

    /// A target that does not answer is given time; one that says no is believed.
    fn at_target(&self, record: &Record, error: &ObjstoreError, waited: Duration) -> Outcome {
        let phase = record.state();
        if !error.is_retryable() {
            return Outcome::Fail(target::failure(error, phase));
        }
        let frozen_ms = record.frozen_patience_ms();
        if waited < frozen_ms.map_or(TARGET_PATIENCE, Duration::from_millis) {
            return Outcome::Again(error.to_string());
        }
        Outcome::Fail(match frozen_ms {
            Some(ms) => target::given_up_frozen(error, phase, ms),
            None => target::given_up(error, phase, &format!("{} s", TARGET_PATIENCE.as_secs())),
        })
    }

    async fn pin(&self, record: &Record, waited: Duration) -> Outcome {
        match self.propose(Kind::Pin(Empty {})).await {
            Ok(_) => Outcome::Done,
            Err(JobRpcError::Refused { verdict: Verdict::Refused, message }) => {
                let patience = record.options.clone().unwrap_or_default().filled().drain_timeout_ms;
                if waited < Duration::from_millis(patience) {
                    return Outcome::Again(message);
                }
                let message = format!("moves did not end within {patience} ms: {message}");
                Outcome::Fail(failure("drain_timeout", record, message, true))
            }
            Err(error) => error.into(),
        }
    }

    async fn freeze(&self, record: &Record, gid: u64, waited: Duration) -> Outcome {
        let Some(pinned) = record.freeze else { return Outcome::Again("nothing is pinned".to_owned()) };
        match self.ask_to_freeze(record, gid, pinned).await {
            Ok(ack) => {
                let frozen = Frozen { gid, freeze: pinned.id, ack: Some(ack) };
                self.propose(Kind::Frozen(frozen)).await.map_or_else(Outcome::from, |_| Outcome::Done)
            }
            Err(why) => {
                let patience = record.options.clone().unwrap_or_default().filled().freeze_timeout_ms;
                if waited < Duration::from_millis(patience) {
                    return Outcome::Again(why.to_string());
                }
                let silent: Vec<String> = record
                    .groups
                    .iter()
                    .filter(|group| !group.is_frozen())
                    .map(|group| group.gid.to_string())
                    .collect();
                let groups = silent.join(", ");
                let message = format!("groups {groups} did not become read-only within {patience} ms: {why}");
                Outcome::Fail(failure("freeze_timeout", record, message, true))
            }
        }
    }

    async fn ask_to_freeze(
        &self,
        record: &Record,
        gid: u64,
        pinned: Freeze,
    ) -> Result<Ack, crate::replica::reconciler::Failure> {
        let lease_ms = u64::try_from(FREEZE_LEASE.as_millis()).unwrap_or(u64::MAX);
        let spec = FreezeSpec { freeze: pinned.id, migration: record.id, lease_ms };
        let peers = &self.peers;
        freeze::freeze(peers, GroupId(gid), ConfigNum(pinned.config), spec).await
    }

    async fn prove(&self, record: &Record, gid: u64) -> Outcome {
        let (Some(pinned), Some(group)) = (record.freeze, record.group(gid)) else {
            return Outcome::Again("nothing is frozen".to_owned());
        };
        let Some(ack) = group.ack else {
            return Outcome::Again(format!("group {gid} has not acknowledged the freeze"));
        };
        let config = ConfigNum(pinned.config);
        match freeze::prove(&self.peers, GroupId(gid), config, pinned.id, ack).await {
            Ok(true) => {
                let proven = Kind::Proven(OfGroup { gid });
                self.propose(proven).await.map_or_else(Outcome::from, |_| Outcome::Done)
            }
            Ok(false) => {
                let message = format!(
                    "group {gid} was thawed or written to during the freeze: there is no single moment to carry"
                );
                Outcome::Fail(failure("freeze_broken", record, message, true))
            }
            Err(why) => Outcome::Again(why.to_string()),
        }
    }

    /// The plan is complete: it goes first, so that what lies in the store can be told to be whole.
    async fn plan(&self, record: &Record, waited: Duration) -> Outcome {
        let files = match self.job_client.files(self.id).await {
            Ok(files) => files,
            Err(error) => return error.into(),
        };
        let plan = Plan::of(record, &files).to_json();
        let put = async { target::open(&self.env, record)?.put_plan(&record.folder(), &plan).await };
        match put.await {
            Ok(()) => self.advance(State::Upload).await,
            Err(error) => self.at_target(record, &error, waited),
        }
    }

    /// Everything is there: the manifest makes it a dump.
    async fn finish(&self, record: &Record, waited: Duration) -> Outcome {
        let files = match self.job_client.files(self.id).await {
            Ok(files) => files,
            Err(error) => return error.into(),
        };
        let manifest = match Manifest::of(record, &files) {
            Ok(manifest) => manifest,
            Err(error) => return Outcome::Fail(failure("manifest", record, error.to_string(), false)),
        };
        let put = async {
            // No reason to fail a dump that is whole.
            match target::open_hastily(&self.env, record)?.abort_empty_uploads(&record.folder()).await {
                Ok(aborted) => self.metrics.aborted(aborted),
                Err(error) => {
                    warn!(migration = record.id, %error, "empty uploads may stay: see migration gc")
                }
            }
            let target = target::open(&self.env, record)?;
            // The first of them may have been sent hours ago.
            target.look_at_sent(&manifest).await?;
            target.put_manifest(&manifest.to_json()).await?;
            target.acknowledge().await
        };
        match put.await {
            Ok(()) => self.advance(State::Done).await,
            Err(error @ (ObjstoreError::NotFound { .. } | ObjstoreError::Replaced { .. })) => {
                let message = format!(
                    "what was uploaded is not there any more ({error}): see who else removes or writes objects there, then retry"
                );
                Outcome::Fail(failure(error.code(), record, message, true))
            }
            Err(error) => self.at_target(record, &error, waited),
        }
    }

    async fn undo(&self, record: &Record, owed: &Compensation, waited: Duration) -> Outcome {
        let undone = match owed.undo() {
            Undo::Thaw => self.thaw(record, owed.of).await,
            Undo::Store => self.tidy_store(record).await.map_err(|error| error.to_string()),
            Undo::Local => return Outcome::Done,
        };
        let unreached = undone.is_err();
        if let Err(why) = undone {
            if !thaws_by_itself(owed, waited) {
                return Outcome::Again(why);
            }
            warn!(migration = record.id, gid = owed.of, why, "a silent group is left to thaw by itself");
        }
        let done = CompensationDone { undo: owed.undo, of: owed.of, unreached };
        self.propose(Kind::CompensationDone(done)).await.map_or_else(Outcome::from, |_| Outcome::Done)
    }

    async fn thaw(&self, record: &Record, gid: u64) -> Result<(), String> {
        let pinned = record.freeze.ok_or("the migration has no freeze to thaw")?;
        let config = pinned.config;
        if self.topology.now().directory.torn_down(gid, config) {
            return Ok(());
        }
        let thawed = freeze::thaw(&self.peers, GroupId(gid), ConfigNum(config), pinned.id).await;
        thawed.map_err(|why| why.to_string())?;
        if self.env.faults.fires(failpoint::LATE_FREEZE) {
            sleep(LATE).await;
            let refused = self.ask_to_freeze(record, gid, pinned).await;
            tracing::debug!(gid, ?refused, "a freeze after its thaw");
        }
        Ok(())
    }

    async fn tidy_store(&self, record: &Record) -> Result<(), ObjstoreError> {
        let target = target::open(&self.env, record)?;
        let aborted = target.abort_uploads(&record.folder()).await?;
        self.metrics.aborted(aborted);
        let keep = record.options.as_ref().is_some_and(|options| options.keep_objects);
        if !keep {
            target.delete_objects(&record.folder()).await?;
        }
        Ok(())
    }

    /// Lets the groups' leases begin anew while the freeze is on, in the background: nothing waits for it.
    pub fn renew_freezes(&self, record: &Record) {
        let Some(pinned) = record.freeze.filter(|_| record.needs_freeze()) else { return };
        for group in record.groups.iter().filter(|group| Group::is_frozen(group)) {
            let (peers, gid) = (self.peers.clone(), GroupId(group.gid));
            self.env.spawner.spawn(async move {
                if let Err(why) = freeze::renew(&peers, gid, ConfigNum(pinned.config), pinned.id).await {
                    tracing::debug!(%gid, %why, "freeze not renewed");
                }
            });
        }
    }
}

/// Whether a thaw that has come to nothing for so long is nobody's business any more. The group's own lease has ended the freeze by now, or
/// does so when it comes back; and joins, leaves and moves wait for this.
fn thaws_by_itself(owed: &Compensation, waited: Duration) -> bool {
    owed.undo() == Undo::Thaw && waited >= 2 * FREEZE_LEASE
}

pub(super) fn failure(code: &str, record: &Record, message: String, retryable: bool) -> Failure {
    Failure { code: code.to_owned(), phase: record.state, message, retryable }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dead_group_holds_up_moves_for_a_minute_at_most() {
        let (thaw, store) = (Compensation::new(Undo::Thaw, 2), Compensation::new(Undo::Store, 0));
        let minute = Duration::from_secs(60);
        assert!(thaws_by_itself(&thaw, minute) && !thaws_by_itself(&thaw, FREEZE_LEASE));
        assert!(!thaws_by_itself(&store, 60 * minute), "what lies there stays there");
    }
}
