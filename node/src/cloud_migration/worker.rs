//! The migration worker, which runs on every node.
//!
//! It watches the jobs, then plans, dumps and uploads the groups assigned to this node, and removes the local
//! files of finished migrations. It receives no instructions: it derives its work from the replicated job.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{CompensationDone, FileDumped, FilesPlanned, GroupFailed, Kind};
use flotilla_cloud_migration::{
    Command, Failure, File, FreezeUntil, Record, Stage, State, Undo, limits, work,
};
use flotilla_env::Environment;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::Verdict;
use flotilla_raft_store::Store;
use flotilla_types::{GroupId, NodeId};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::dumper::{self, DumpError, Dumper};
use super::job_client::{JobClient, JobRpcError};
use super::jobs::{Jobs, JobsSnapshot};
use super::target;
use super::uploader::{FileUploader, UploadError};

/// How often the node looks when no record changes.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long work that came to nothing waits.
const PAUSE: Duration = Duration::from_millis(500);
/// Before a long dump the other replicas have so long to pin, too. Nobody waits for their word: one of them may be dead.
const OTHERS_PIN: Duration = Duration::from_millis(100);
/// Files of a group that are made at a time: while one reaches the disk and the record, the next is read and packed.
const DUMPS_AT_A_TIME: usize = 2;
/// How often a store that fails is tried again, with a pause between, while nothing arrives: beyond what each request tries by itself.
const STORE_TRIES: u32 = 240;

/// One piece of work: a group of a migration, under one assignment.
type Piece = (u64, u64, u32);

/// The worker of one node.
pub struct Worker {
    node: u64,
    env: Environment,
    jobs: Jobs,
    job_client: JobClient,
    dumper: Dumper,
    /// The uploader of the newest migration. All groups share it, so that its limits apply per node.
    uploader: Mutex<Option<(u64, FileUploader)>>,
}

impl Worker {
    pub fn new(node: NodeId, env: Environment, jobs: Jobs, job_client: JobClient, dumper: Dumper) -> Self {
        Self { node: node.get(), env, jobs, job_client, dumper, uploader: Mutex::default() }
    }

    /// Runs until the node stops. `store` supplies the timer that the node's periodic tasks share.
    pub async fn run(self: Arc<Self>, store: Arc<Store>) {
        let mut known = self.jobs.watch();
        let mut pieces: BTreeMap<Piece, CancellationToken> = BTreeMap::new();
        let mut pinned = BTreeSet::new();
        loop {
            let now = known.borrow_and_update().clone();
            if now.heard {
                self.pin(&now, &mut pinned);
                self.assign(&now, &mut pieces);
                self.clean_up(&now).await;
            }
            let later = store.moment_in(LOOK_INTERVAL);
            if matches!(timeout_at(later, known.changed()).await, Ok(Err(_))) {
                return;
            }
        }
    }

    /// Pins every frozen group that has a replica here, where writes are to go on before the files are made: so that any replica can
    /// make them, whichever dies.
    fn pin(&self, known: &JobsSnapshot, pinned: &mut BTreeSet<(u64, u64)>) {
        let node = self.node;
        pinned.retain(|(id, _)| !known.is_over(*id));
        for record in known.records.values().filter(|record| is_to_pin(record)) {
            let own = record.groups.iter().filter(|group| group.is_frozen() && group.nodes.contains(&node));
            for gid in own.map(|group| group.gid) {
                if !pinned.insert((record.id, gid)) {
                    continue;
                }
                let (dumper, record) = (self.dumper.clone(), record.clone());
                self.env.spawner.spawn(async move {
                if let Err(error) = dumper.pin(&record, GroupId(gid)).await {
                    info!(migration = record.id, gid, %error, "not pinned here: this node cannot stand in for another");
                }
            });
            }
        }
    }

    /// Starts what is this node's, and stops what no longer is.
    fn assign(self: &Arc<Self>, known: &JobsSnapshot, pieces: &mut BTreeMap<Piece, CancellationToken>) {
        let node = self.node;
        let own = known.records.values().flat_map(|record| {
            work::of_node(record, node).map(|group| (record.id, group.gid, group.assignment))
        });
        let own: Vec<Piece> = own.collect();
        pieces.retain(|piece, stop| {
            let stays = own.contains(piece) && !stop.is_cancelled();
            if !stays {
                stop.cancel();
            }
            stays
        });
        for piece in own {
            if pieces.contains_key(&piece) {
                continue;
            }
            let stop = self.env.spawner.token().child_token();
            pieces.insert(piece, stop.clone());
            let assignment = Assignment { worker: self.clone(), piece, stop, store: Mutex::default() };
            self.env.spawner.spawn(assignment.run());
        }
    }

    /// Removes what this node holds of migrations that are over, and says so.
    async fn clean_up(&self, known: &JobsSnapshot) {
        let (node, staging) = (self.node, &self.dumper.staging);
        let owed = known.records.values().filter(|record| record.owes(Undo::Local, node));
        owed.map(Record::dump_id).filter(|id| known.is_over(*id)).for_each(|id| staging.close(id));
        let held = match staging.local() {
            Ok(held) => held,
            Err(error) => return warn!(%error, "cannot list the local files of migrations"),
        };
        for id in held.into_iter().filter(|id| known.is_over(*id)) {
            let staging = staging.clone();
            // Gigabytes may go, just when groups are thawed: not on a thread that serves others.
            if let Err(error) = dumper::blocking(move || staging.discard(id)).await {
                warn!(migration = id, %error, "local files of the migration not removed");
                return;
            }
        }
        for record in known
            .records
            .values()
            .filter(|record| work::may_discard(record) && record.owes(Undo::Local, node))
        {
            let done = CompensationDone { undo: Undo::Local.into(), of: node, unreached: false };
            let command = Command { id: record.id, epoch: 0, kind: Some(Kind::CompensationDone(done)) };
            if let Err(error) = self.job_client.propose(command).await {
                tracing::debug!(migration = record.id, %error, "removal of local files not recorded yet");
            }
        }
    }

    fn uploader(&self, record: &Record) -> Result<FileUploader, ObjstoreError> {
        let mut held = self.uploader.lock();
        if let Some((_, uploader)) = held.as_ref().filter(|(id, _)| *id == record.id) {
            return Ok(uploader.clone());
        }
        let Dumper { staging, metrics, .. } = &self.dumper;
        let uploader = FileUploader::open(&self.env, &self.job_client, staging, metrics, record)?;
        *held = Some((record.id, uploader.clone()));
        Ok(uploader)
    }
}

fn is_to_pin(record: &Record) -> bool {
    let until = record.options.as_ref().map_or(FreezeUntil::Dumped, |options| options.freeze_until());
    until == FreezeUntil::Pinned && record.needs_freeze() && !record.state().is_terminal()
}

/// The work on one group that is assigned to this node.
struct Assignment {
    worker: Arc<Worker>,
    piece: Piece,
    stop: CancellationToken,
    store: Mutex<TargetHealth>,
}

/// What is known of the store.
#[derive(Default)]
struct TargetHealth {
    /// The most of the group's files and parts that were there.
    arrived: u64,
    /// How often it has failed since.
    failures: u32,
    /// When it did so first.
    failing_since: Option<Instant>,
}

impl TargetHealth {
    /// These are the group's files.
    fn look(&mut self, files: &[File]) {
        let parts = |file: &File| file.upload.as_ref().map_or(0, |upload| u64::from(upload.parts_done));
        let there = |file: &File| parts(file) + u64::from(file.stage() == Stage::Done);
        let arrived: u64 = files.iter().map(there).sum();
        if arrived > self.arrived {
            *self = Self { arrived, ..Self::default() };
        }
    }

    /// A store that may come back is waited for, though not for long by writers; one that says no is believed.
    fn failed(&mut self, record: &Record, error: &ObjstoreError) -> WorkerError {
        self.failures += 1;
        let failing = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        if !error.is_retryable() {
            return WorkerError::Hopeless(target::failure(error, State::Upload));
        }
        if self.failures >= STORE_TRIES {
            let limit = format!("{STORE_TRIES} tries in which nothing arrived");
            return WorkerError::Hopeless(target::given_up(error, State::Upload, &limit));
        }
        match record.frozen_patience_ms().filter(|ms| failing >= Duration::from_millis(*ms)) {
            Some(ms) => WorkerError::Hopeless(target::given_up_frozen(error, State::Upload, ms)),
            None => WorkerError::Passing(error.to_string()),
        }
    }
}

/// Why a piece of work stands still.
enum WorkerError {
    /// The migration is over, or somebody else does it.
    Over,
    /// Tried again after a pause.
    Passing(String),
    /// This node cannot do it.
    Hopeless(Failure),
}

impl From<JobRpcError> for WorkerError {
    fn from(error: JobRpcError) -> Self {
        match error {
            _ if error.is_over() => WorkerError::Over,
            // It would be the same the next time.
            JobRpcError::Refused { verdict: Verdict::Invalid | Verdict::TooMany, message } => {
                let code = "record_refused".to_owned();
                WorkerError::Hopeless(Failure { code, message, ..Failure::default() })
            }
            _ => WorkerError::Passing(error.to_string()),
        }
    }
}

impl Assignment {
    /// Until the group's files are all there, or the record says that this is no longer this node's.
    async fn run(self) {
        let over = self.stop.clone().drop_guard();
        while !self.stop.is_cancelled() {
            let done = tokio::select! {
                () = self.stop.cancelled() => break,
                done = self.step() => done,
            };
            match done {
                Ok(()) => {}
                Err(WorkerError::Over) => break,
                Err(WorkerError::Passing(why)) => {
                    tracing::debug!(migration = self.piece.0, gid = self.piece.1, why, "not yet");
                    self.worker.dumper.metrics.problem(&why);
                    sleep(PAUSE).await;
                }
                Err(WorkerError::Hopeless(failure)) => {
                    let (id, gid, _) = self.piece;
                    warn!(
                        migration = id,
                        gid,
                        code = failure.code,
                        message = failure.message,
                        "this node cannot carry the group"
                    );
                    let failed = GroupFailed { gid, failure: Some(failure) };
                    let _ = self.propose(Kind::GroupFailed(failed)).await;
                    sleep(PAUSE).await;
                }
            }
        }
        drop(over);
    }

    fn hopeless(&self, error: &DumpError, record: &Record) -> WorkerError {
        if matches!(error, DumpError::Stopped) {
            return WorkerError::Over;
        }
        let node = self.worker.node;
        let (code, message) = (error.code().to_owned(), format!("node {node}: {error}"));
        WorkerError::Hopeless(Failure { code, phase: record.state, message, retryable: error.is_retryable() })
    }

    async fn propose(&self, kind: Kind) -> Result<(), JobRpcError> {
        let (id, _, assignment) = self.piece;
        let command = Command { id, epoch: assignment.into(), kind: Some(kind) };
        self.worker.job_client.propose(command).await.map(drop)
    }

    /// As far as the present state goes; then waits for the record to change.
    async fn step(&self) -> Result<(), WorkerError> {
        let (id, gid, _) = self.piece;
        let mut known = self.worker.jobs.watch();
        let record = known.borrow_and_update().records.get(&id).cloned();
        let record = record.ok_or(WorkerError::Over)?;
        let group = record.group(gid).ok_or(WorkerError::Over)?;
        if !group.planned_all {
            return self.plan(&record).await;
        }
        let own = self.files().await?;
        match record.state() {
            State::Dump => self.dump(&record, &own).await,
            State::Upload => self.send(&record, own).await,
            _ => {
                let _ = timeout(LOOK_INTERVAL, known.changed()).await;
                Ok(())
            }
        }
    }

    /// The group's files, as the record has them now. What has arrived speaks for the store.
    async fn files(&self) -> Result<Vec<File>, WorkerError> {
        let (id, gid, _) = self.piece;
        let mut files = self.worker.job_client.files(id).await?;
        files.retain(|file| file.gid == gid);
        self.store.lock().look(&files);
        Ok(files)
    }

    async fn plan(&self, record: &Record) -> Result<(), WorkerError> {
        let (_, gid, _) = self.piece;
        let until = record.options.clone().unwrap_or_default().freeze_until();
        if until == FreezeUntil::Pinned && record.group(gid).is_some_and(|group| !group.is_pinned()) {
            let pinned = self.worker.dumper.pin(record, GroupId(gid)).await;
            let pin = pinned.map_err(|error| self.hopeless(&error, record))?;
            // Splitting a large shard into files reads all of it. Report the checkpoint first, so that
            // writers do not wait for that.
            let file_bytes = record.options.clone().unwrap_or_default().filled().file_bytes;
            if pin.machine().exports().iter().any(|exported| exported.bytes > file_bytes) {
                sleep(OTHERS_PIN).await;
                self.propose(Kind::FilesPlanned(FilesPlanned { gid, ..FilesPlanned::default() })).await?;
            }
        }
        let plan = self.worker.dumper.plan(record, GroupId(gid), &self.stop).await;
        let plan = plan.map_err(|error| self.hopeless(&error, record))?;
        let from = record.group(gid).map_or(0, |group| group.planned as usize);
        let rest = plan.get(from..).unwrap_or_default();
        let mut batches = rest.chunks(limits::FILES_PER_COMMAND_MAX).peekable();
        let mut at = from;
        loop {
            let files = batches.next().unwrap_or_default().to_vec();
            let (count, last) = (files.len(), batches.peek().is_none());
            let planned = FilesPlanned { gid, from: u32::try_from(at).unwrap_or(u32::MAX), files, last };
            self.propose(Kind::FilesPlanned(planned)).await?;
            at += count;
            if last {
                break;
            }
        }
        info!(migration = record.id, gid, files = plan.len(), "group planned");
        self.heard(|record| record.group(gid).is_some_and(|group| group.planned_all)).await;
        Ok(())
    }

    /// Makes the group's files as far as they are not here. Also those that another node had made, or this one on another disk: once
    /// the group is thawed it is too late.
    async fn dump(&self, record: &Record, files: &[File]) -> Result<(), WorkerError> {
        let staging = &self.worker.dumper.staging;
        let is_here = |file: &File| {
            file.dumped
                .as_ref()
                .is_some_and(|dumped| staging.has(record.dump_id(), file.index, dumped.length))
        };
        let making: Vec<BoxFuture<'_, Result<(), WorkerError>>> = files
            .iter()
            .filter(|file| !is_here(file))
            .map(|file| -> BoxFuture<'_, Result<(), WorkerError>> { Box::pin(self.make(record, file)) })
            .collect();
        stream::iter(making).buffer_unordered(DUMPS_AT_A_TIME).try_collect::<()>().await?;
        // Others may take hours yet, and to ask for the files again is to ask the controller for those of all groups.
        while !self.heard(|record| record.state() != State::Dump).await && files.iter().all(is_here) {}
        Ok(())
    }

    /// Makes one file, or makes it again, and says what it holds.
    async fn make(&self, record: &Record, file: &File) -> Result<(), WorkerError> {
        let dumped = self.worker.dumper.dump(record, file, &self.stop).await;
        let dumped = dumped.map_err(|error| self.hopeless(&error, record))?;
        self.worker.dumper.metrics.problem("");
        self.propose(Kind::FileDumped(FileDumped { file: file.index, dumped: Some(dumped) })).await?;
        Ok(())
    }

    /// Sends the group's files, several at a time: the sender bounds what is under way on this node. Beside those the record hears
    /// of as many that have arrived.
    async fn send(&self, record: &Record, files: Vec<File>) -> Result<(), WorkerError> {
        let gid = self.piece.1;
        let uploader = self.worker.uploader(record);
        let uploader = uploader.map_err(|error| self.store.lock().failed(record, &error))?;
        let rest: Vec<File> = files.into_iter().filter(|file| file.stage() != Stage::Done).collect();
        let at_a_time = 4 * record.options.clone().unwrap_or_default().filled().parallel_parts as usize;
        let sending: Vec<BoxFuture<'_, Result<(), WorkerError>>> = rest
            .iter()
            .map(|file| -> BoxFuture<'_, Result<(), WorkerError>> {
                Box::pin(self.send_one(&uploader, record, file))
            })
            .collect();
        stream::iter(sending).buffer_unordered(at_a_time.max(1)).try_collect::<()>().await?;
        self.heard(|record| record.group(gid).is_none_or(|group| group.done >= group.planned)).await;
        Ok(())
    }

    async fn send_one(
        &self,
        uploader: &FileUploader,
        record: &Record,
        file: &File,
    ) -> Result<(), WorkerError> {
        let (id, assignment) = (record.dump_id(), self.piece.2);
        let staging = &self.worker.dumper.staging;
        let length = file.dumped.as_ref().map_or(0, |dumped| dumped.length);
        if !staging.has(id, file.index, length) {
            self.make(record, file).await?;
        }
        match uploader.send(record, file, assignment, &self.stop).await {
            Ok(()) => {}
            Err(UploadError::Record(error)) => return Err(error.into()),
            Err(error @ UploadError::NotDumped(_)) => return Err(WorkerError::Passing(error.to_string())),
            Err(UploadError::Store(error)) => {
                if matches!(error, ObjstoreError::LocalDamaged { .. }) {
                    warn!(migration = id, file = file.index, %error, "a local file is made again");
                    let _ = staging.remove(id, file.index);
                }
                // Much may have arrived since it failed last.
                self.files().await?;
                return Err(self.store.lock().failed(record, &error));
            }
        }
        self.worker.dumper.metrics.problem("");
        if !record.options.as_ref().is_some_and(|options| options.keep_files) {
            // It is there; the disk is better used for something else. A busy one takes its time even for that.
            let (staging, index) = (staging.clone(), file.index);
            let _ = dumper::blocking(move || staging.remove(id, index)).await;
        }
        Ok(())
    }

    /// Waits until this node has heard what it said itself; not for ever. False: the time was up first.
    async fn heard(&self, is_heard: impl Fn(&Record) -> bool) -> bool {
        let id = self.piece.0;
        let mut known = self.worker.jobs.watch();
        let heard = known.wait_for(|known| known.records.get(&id).is_none_or(&is_heard));
        timeout(LOOK_INTERVAL, heard).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_cloud_migration::{Freeze, Upload};

    use super::*;

    #[test]
    fn a_store_is_given_up_when_nothing_arrives_any_more() {
        let busy = ObjstoreError::Busy { doing: String::new(), said: String::new() };
        let sent =
            |parts_done| File { upload: Some(Upload { parts_done, ..Upload::default() }), ..File::default() };
        let mut store = TargetHealth::default();
        for parts in 1..4 {
            store.look(&[sent(parts)]);
            let goes_on = (1..STORE_TRIES)
                .all(|_| matches!(store.failed(&Record::default(), &busy), WorkerError::Passing(_)));
            assert!(goes_on, "{parts} parts arrived");
        }
        store.look(&[sent(1)]);
        let WorkerError::Hopeless(failure) = store.failed(&Record::default(), &busy) else {
            panic!("it loses and takes the same again, and is waited for");
        };
        assert!(
            failure.message.ends_with("given up after 240 tries in which nothing arrived"),
            "{failure:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn writers_wait_for_a_store_no_longer_than_for_a_group() {
        let busy = ObjstoreError::Busy { doing: String::new(), said: String::new() };
        let frozen = Record { freeze: Some(Freeze::default()), ..Record::default() };
        let mut store = TargetHealth::default();
        for seconds in [29, 1] {
            assert!(matches!(store.failed(&frozen, &busy), WorkerError::Passing(_)));
            sleep(Duration::from_secs(seconds)).await;
        }
        assert!(matches!(store.failed(&Record::default(), &busy), WorkerError::Passing(_)), "nobody waits");
        assert!(matches!(store.failed(&frozen, &busy), WorkerError::Hopeless(_)));
    }

    #[test]
    fn what_the_record_never_takes_ends_it() {
        let refused = |verdict| JobRpcError::Refused { verdict, message: "files: too many".to_owned() };
        assert!(matches!(WorkerError::from(refused(Verdict::TooMany)), WorkerError::Hopeless(_)));
        assert!(matches!(WorkerError::from(refused(Verdict::Refused)), WorkerError::Passing(_)));
        assert!(matches!(WorkerError::from(refused(Verdict::Fenced)), WorkerError::Over));
    }
}
