//! Clients of the etcd API on one keyspace, whose history [`flotilla_checker::etcd`] checks.
//!
//! A keyspace has two writers, a holder of leases, two contenders for a lock, the reference watcher, and a
//! client with two more watchers. All keyspaces use the same keys, so a row of another one would be noticed.
//!
//! [`EtcdWorkload::finish`] also checks that every lease ends and takes its keys with it,
//! and that every watcher catches up.

mod clients;
mod connection;
mod requests;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::etcd::{self, Counts, Excuses, KeyspaceHistory, revision_of};
use flotilla_env::Rng;
use flotilla_env::net::GrpcService;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{self, CallRequest, CreateRequest, DeleteRequest, failure, response};
use flotilla_etcd_messages::rpc::{
    LeaseLeasesRequest, LeaseLeasesResponse, WatchCreateRequest, WatchResponse,
};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::clients::Client;
pub use self::connection::EtcdConnection;
use self::requests::{ALL_KEYS, put, single};
use crate::stopwatch::Stopwatch;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The connections to all nodes.
#[derive(Clone)]
pub struct EtcdTarget {
    /// To their etcd ports.
    pub etcd: Vec<GrpcService>,
    /// To their client ports, where keyspaces are managed.
    pub admin: Vec<GrpcService>,
}

/// What the clients of one keyspace share.
struct Keyspace {
    name: String,
    stopwatch: Stopwatch,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    history: KeyspaceHistory,
    /// The highest revision in a reply.
    revision: i64,
    /// The newest lease to which writers may attach keys.
    lease: i64,
    /// The next revision of each watcher, or 0 if it starts afresh.
    cursors: [i64; watcher::OTHERS.end],
    /// Whether the writers have stopped. All watchers then follow all keys, because etcd sends no progress on
    /// a stream with a watcher that starts after the current revision.
    is_quiet: bool,
    /// The first error that no valid request may get.
    wrong_error: Option<Status>,
}

/// One keyspace with its clients. Dropping it aborts them.
pub struct EtcdWorkload {
    keyspace: Arc<Keyspace>,
    target: EtcdTarget,
    rng: Rng,
    generation: Bytes,
    id: u64,
    step_timeout: Duration,
    writers: Tasks,
    watchers: Tasks,
}

#[derive(Default)]
struct Tasks {
    stop: CancellationToken,
    running: JoinSet<()>,
}

impl Tasks {
    async fn stop(&mut self) {
        let Self { stop, running } = std::mem::take(self);
        stop.cancel();
        running.join_all().await;
    }
}

/// Evaluates `$attempt` until it is `Some`, for at most `$limit`. `$step` describes it in the error.
macro_rules! retry {
    ($limit:expr, $step:expr, $attempt:expr) => {{
        let deadline = Instant::now() + $limit;
        loop {
            match $attempt {
                Some(value) => break Ok(value),
                None if Instant::now() > deadline => break Err(format!("timed out waiting for {}", $step)),
                None => sleep(RETRY_INTERVAL).await,
            }
        }
    }};
}

impl EtcdWorkload {
    /// Creates the keyspace `name`. All random choices come from `rng`. Each step of this and the other
    /// methods is retried for `step_timeout`.
    ///
    /// # Errors
    /// Fails if the cluster does not create it in time.
    pub async fn create(
        target: EtcdTarget,
        name: String,
        stopwatch: Stopwatch,
        rng: Rng,
        step_timeout: Duration,
    ) -> Result<Self, String> {
        let mut workload = Self {
            keyspace: Arc::new(Keyspace { name, stopwatch, state: Mutex::default() }),
            target,
            generation: [rng.next_u64(), rng.next_u64()].map(u64::to_be_bytes).concat().into(),
            rng,
            id: 0,
            step_timeout,
            writers: Tasks::default(),
            watchers: Tasks::default(),
        };
        let create = CreateRequest { generation: workload.generation.clone(), ..CreateRequest::default() };
        let created = workload.manage(Kind::Create(create)).await?;
        workload.id = created.keyspace.as_ref().ok_or(format!("the creation gave {created:?}"))?.id;
        let mut client = workload.client(&workload.target);
        retry!(step_timeout, "the first list", client.list_reference().await.then_some(()))?;
        Ok(workload)
    }

    /// Returns the keyspace's name.
    pub fn name(&self) -> &str {
        &self.keyspace.name
    }

    /// Returns the bytes that the stored key of each of the keyspace's rows contains.
    pub fn generation(&self) -> &[u8] {
        &self.generation
    }

    /// Starts the clients, which slow down after `busy`. It may be called again after a finish.
    pub fn start(&mut self, busy: Duration) {
        self.keyspace.state.lock().is_quiet = false;
        let busy_until = Instant::now() + busy;
        let client =
            |tasks: &Tasks| Client { busy_until, stop: tasks.stop.clone(), ..self.client(&self.target) };
        let [first, second, holder, locker, contender] = [(); 5].map(|()| client(&self.writers));
        let [reference, others] = [(); 2].map(|()| client(&self.watchers));
        self.writers.running.spawn(first.write());
        self.writers.running.spawn(second.write());
        self.writers.running.spawn(holder.hold_leases());
        self.writers.running.spawn(locker.take_locks());
        self.writers.running.spawn(contender.take_locks());
        self.watchers.running.spawn(reference.watch(watcher::REFERENCE));
        self.watchers.running.spawn(others.watch(watcher::OTHERS));
    }

    /// Stops the clients that write, once their calls have returned.
    pub async fn stop_writers(&mut self) {
        self.writers.stop().await;
        self.keyspace.state.lock().is_quiet = true;
    }

    /// Stops the clients, and compacts the whole history. Returns the number of keys.
    ///
    /// # Errors
    /// Fails if a step times out, or if a key outlives its lease.
    pub async fn finish(&mut self) -> Result<usize, String> {
        self.stop_writers().await;
        let mut client = self.client(&self.target);
        retry!(self.step_timeout, "the end of all leases", {
            let leases = client.connection.call("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {});
            leases.await.ok().filter(|reply: &LeaseLeasesResponse| reply.leases.is_empty())
        })?;
        retry!(
            self.step_timeout,
            "the last write",
            client.txn(single(put("last", "", 0))).await.then_some(())
        )?;
        let listing = retry!(self.step_timeout, "the last list", client.list().await.ok())?;
        if let Some(kv) = listing.kvs.iter().find(|kv| kv.lease != 0) {
            return Err(format!("a key has outlived its lease: {kv:?}"));
        }
        let revision = revision_of(&listing.header);
        let cursors = || self.keyspace.state.lock().cursors;
        retry!(
            self.step_timeout,
            format!("the watchers at {:?} to pass revision {revision}", cursors()),
            cursors().iter().all(|next| *next > revision).then_some(())
        )?;
        self.watchers.stop().await;
        retry!(self.step_timeout, "the last compaction", client.compact(revision, true).await.then_some(()))?;
        Ok(listing.kvs.len())
    }

    /// Checks the history after [`EtcdWorkload::finish`], and returns what it contained.
    ///
    /// # Errors
    /// Describes the first violation.
    pub fn check(&self, excuses: Excuses) -> Result<Counts, String> {
        let state = self.keyspace.state.lock();
        match &state.wrong_error {
            Some(status) => Err(format!("a valid request has failed with {status}")),
            None => etcd::check(&state.history, excuses),
        }
    }

    /// Adds the keys of a restored copy in `target` to the history. Its backup was requested at
    /// `requested_ns`. A watcher that resumes there must be told to list again.
    ///
    /// # Errors
    /// Fails if the watcher gets anything else, or if the copy does not serve in time.
    pub async fn read_restored(&self, target: &EtcdTarget, requested_ns: u64) -> Result<(), String> {
        let mut client = self.client(target);
        let listing = retry!(self.step_timeout, "a list of the restored keyspace", client.list().await.ok())?;
        let start_revision = {
            let mut state = self.keyspace.state.lock();
            state.history.restored.push((requested_ns, listing));
            state.revision + 1
        };
        let all =
            WatchCreateRequest { key: ALL_KEYS, range_end: ALL_KEYS, start_revision, ..Default::default() };
        let connection = &mut client.connection;
        let response = retry!(
            self.step_timeout,
            "\"compacted\" after the restore",
            first_news(connection, all.clone()).await
        )?;
        match response.canceled && response.compact_revision > start_revision {
            true => Ok(()),
            false => Err(format!("a watch from revision {start_revision} got {response:?} after a restore")),
        }
    }

    /// Deletes the keyspace.
    ///
    /// # Errors
    /// Fails if the cluster does not delete it in time.
    pub async fn delete(&self) -> Result<(), String> {
        let response = self.manage(Kind::Delete(DeleteRequest { id: self.id })).await?;
        match &response.kind {
            // An earlier attempt may have succeeded.
            Some(response::Kind::Failure(it)) if it.reason() != failure::Reason::KeyspaceNotFound => {
                Err(format!("the deletion gave {response:?}"))
            }
            _ => Ok(()),
        }
    }

    async fn manage(&self, kind: Kind) -> Result<keyspace::Response, String> {
        let mut admin = EtcdConnection::new(self.target.admin.clone(), self.name());
        let request = keyspace::Request { kind: Some(kind), is_copy: false };
        let request = CallRequest { name: self.name().to_owned(), request: Some(request) };
        let mut error = None;
        retry!(self.step_timeout, format!("{request:?}: {error:?}"), {
            let result = admin.call("/flotilla.etcd.v1.KeyspaceService/Write", request.clone()).await;
            result.map_err(|status| error = Some(status)).ok()
        })
    }

    fn client(&self, target: &EtcdTarget) -> Client {
        let mut connection = EtcdConnection::new(target.etcd.clone(), self.name());
        connection.change_node(self.rng.index(target.etcd.len()));
        Client {
            keyspace: self.keyspace.clone(),
            connection,
            rng: Rng::new(self.rng.next_u64()),
            busy_until: Instant::now(),
            stop: CancellationToken::new(),
        }
    }
}

/// Starts `watcher`, and returns its first response that does more than confirm it.
async fn first_news(connection: &mut EtcdConnection, watcher: WatchCreateRequest) -> Option<WatchResponse> {
    let (_sender, mut responses) =
        connection.open(watcher::WATCH, vec![watcher::create(watcher)]).await.ok()?;
    connection.change_node(1);
    loop {
        let response: WatchResponse =
            timeout(connection::CALL_TIMEOUT, responses.message()).await.ok()?.ok()??;
        if response.canceled || !response.created {
            return Some(response);
        }
    }
}
