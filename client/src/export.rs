//! [`Export`]: the keys of all groups at one instant. This is for `flotilla export`, and may change in any
//! release.
//!
//! The nodes take a checkpoint of each group. The client merges the pages of these in key order, one database
//! after the other, and has the next page of each in flight meanwhile. It renews their leases in the
//! background for as long as its caller keeps reading.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::progress;
use flotilla_proto::export_v1::{BeginRequest, BeginResponse, ReadRequest, ReadResponse, RenewRequest};
pub use flotilla_proto::export_v1::{Checkpoint, Row};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_types::limits::SCAN_ROWS_MAX;
use flotilla_types::{Bytes, ShardId};
use futures::future::{BoxFuture, join_all};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::leader_call::LeaderCall;
use crate::rpc::{RpcClient, with_timeout};

/// How long the nodes may work on one attempt at a cut.
const CUT_TIME: Duration = Duration::from_secs(6);
/// How often the leases are renewed. They last 30 s.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of a renewal or a release.
const RENEW_TIMEOUT: Duration = Duration::from_secs(2);
/// The renewals end once the caller has not asked for a page for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of keys in one page of every checkpoint. It bounds the memory of an export of many groups.
const BUFFERED_KEYS: usize = 100_000;

/// An export in progress. Dropping it leaves its checkpoints to their leases; see [`Self::release`].
pub struct Export {
    client: Client,
    prefix: Bytes,
    checkpoints: Arc<[Checkpoint]>,
    readable_databases: u32,
    /// The database that is being read.
    database: u8,
    /// The databases that have not been begun, and those known to have keys, as one bit for each.
    remaining_databases: u32,
    nonempty_databases: u32,
    sources: Vec<Source>,
    /// The next key and the index of each source that has a row.
    heads: BinaryHeap<Reverse<(Bytes, usize)>>,
    /// The sources without a row. No row can be returned before each has its next page, or has ended.
    drained: Vec<usize>,
    /// When the caller last asked for a page. Dropping it ends the renewals.
    last_read: watch::Sender<Instant>,
}

/// Some shards of one checkpoint, which are read together.
struct Source {
    address: String,
    request: ReadRequest,
    rows: std::vec::IntoIter<Row>,
    /// The response to `request`, unless the source has no further page.
    response: Option<BoxFuture<'static, Option<Result<ReadResponse, ClientError>>>>,
}

/// Converts the failure of a call to a node that predates exports into a refusal.
///
/// # Errors
/// Returns any other `status`.
pub fn needs_upgrade(status: Status) -> Result<Reply, Status> {
    let message = "a node runs an older release, which cannot export at one instant: finish the upgrade, or \
                   use the `flotilla` of that release";
    if status.code() == tonic::Code::Unimplemented {
        Ok(Reply::refused(Code::Invalid, message))
    } else {
        Err(status)
    }
}

impl Export {
    /// Begins an export of the keys with `prefix`, as they are at an instant during this call.
    ///
    /// Without a prefix, it covers all Redis databases, and reading fails at one that has keys which the user
    /// may not read. With one, it covers the [readable databases](Self::readable_databases).
    ///
    /// # Errors
    /// Fails if the user may not read the prefix or a node runs an older release. Times out if a shard stays
    /// unavailable, a transaction stays open or too many exports run. It follows a cutover like a scan.
    pub fn begin(client: &Client, prefix: Bytes) -> BoxFuture<'_, Result<Self, ClientError>> {
        Box::pin(client.start_pinned(move |pinned| Self::begin_pinned(pinned, prefix.clone())))
    }

    fn begin_pinned(client: &Client, prefix: Bytes) -> BoxFuture<'_, Result<Self, ClientError>> {
        Box::pin(async move {
            let requested = prefix.clone();
            let call = LeaderCall::write_with("the export", move |node, attempt| {
                let gid = attempt.gid;
                let call = node.call(BeginRequest { gid, prefix: requested.clone() });
                let refused = move |refusal: Reply| BeginResponse {
                    refusal: Some(Reply { gid, ..refusal }),
                    ..BeginResponse::default()
                };
                Box::pin(async move { call.await.or_else(|status| needs_upgrade(status).map(refused)) })
            });
            let classify = |response: BeginResponse| match response.refusal {
                None => AttemptOutcome::Done(response),
                Some(refusal) => classify_reply(refusal).cast_refusal(),
            };
            let shard = Some(ShardId(0));
            let call = LeaderCall { classify, shard, is_write: false, work_time: CUT_TIME, ..call };
            let BeginResponse { checkpoints, readable_databases, .. } = call.run_pinned(client).await?;

            let client = client.clone();
            let checkpoints: Arc<[Checkpoint]> = checkpoints.into();
            let (last_read, reads) = watch::channel(Instant::now());
            let context = client.context();
            context.env.spawner.spawn(renew_leases(context.clone(), checkpoints.clone(), reads));
            Ok(Self {
                remaining_databases: if prefix.is_empty() { u32::MAX } else { readable_databases },
                // The first database that is read tells which others have keys.
                nonempty_databases: 1 << readable_databases.trailing_zeros().min(u32::BITS - 1),
                client,
                prefix,
                checkpoints,
                readable_databases,
                database: 0,
                sources: Vec::new(),
                heads: BinaryHeap::new(),
                drained: Vec::new(),
                last_read,
            })
        })
    }

    /// Returns the checkpoints, which have each shard's write counter at the instant of the export.
    pub fn checkpoints(&self) -> &[Checkpoint] {
        &self.checkpoints
    }

    /// Returns the databases in which the user may read all keys with the prefix, as one bit for each.
    pub fn readable_databases(&self) -> u32 {
        self.readable_databases
    }

    /// Returns the database of the last page or failure.
    pub fn database(&self) -> u8 {
        self.database
    }

    /// Returns the next rows of one [database](Self::database) in key order, or `None` after the last.
    ///
    /// # Errors
    /// Fails with [`Code::OutDated`] if a node has lost its checkpoint, and times out if one does not answer.
    /// After an error, or if the future is dropped, the export must not be read any further.
    pub fn next_page(&mut self) -> BoxFuture<'_, Result<Option<Vec<Row>>, ClientError>> {
        Box::pin(async move {
            loop {
                while let Some(index) = self.drained.pop() {
                    self.last_read.send_replace(Instant::now());
                    self.receive(index).await?;
                }
                if !self.heads.is_empty() {
                    return Ok(Some(self.merge()));
                }
                let databases = self.remaining_databases & self.nonempty_databases;
                if databases == 0 {
                    return Ok(None);
                }
                self.begin_database(databases.trailing_zeros() as u8);
            }
        })
    }

    /// Deletes the checkpoints on the nodes that answer within 2 s.
    pub fn release(self) -> BoxFuture<'static, ()> {
        let Self { client, checkpoints, .. } = self;
        Box::pin(async move { renew(client.context(), &checkpoints, true).await })
    }

    fn begin_database(&mut self, database: u8) {
        self.database = database;
        self.remaining_databases &= !(1 << database);
        self.sources.clear();
        let checkpoints = self.checkpoints.clone();
        for checkpoint in checkpoints.iter().filter(|checkpoint| !checkpoint.shards.is_empty()) {
            let request = ReadRequest {
                checkpoint: checkpoint.id,
                shards: checkpoint.shards.iter().map(|found| found.shard).collect(),
                time_ms: checkpoint.time_ms,
                database: database.into(),
                prefix: self.prefix.clone(),
                cursor: None,
                keys_max: BUFFERED_KEYS.div_ceil(checkpoints.len()).min(SCAN_ROWS_MAX) as u32,
            };
            self.add_source(checkpoint.address.clone(), request);
        }
    }

    fn add_source(&mut self, address: String, request: ReadRequest) {
        let mut source = Source { address, request, rows: Vec::new().into_iter(), response: None };
        source.send(&self.client);
        self.drained.push(self.sources.len());
        self.sources.push(source);
    }

    /// Waits for the next page of a drained source, and asks for the one after it.
    async fn receive(&mut self, index: usize) -> Result<(), ClientError> {
        let source = &mut self.sources[index];
        let Some(response) = source.response.take() else { return Ok(()) };
        let page = response.await.ok_or(ClientError::Stopped)??;
        self.nonempty_databases |= page.databases;
        let omitted = ReadRequest { shards: page.omitted_shards, ..source.request.clone() };
        source.request.shards.retain(|shard| omitted.shards.binary_search(shard).is_err());
        source.request.cursor = page.next;
        if source.request.cursor.is_some() {
            source.send(&self.client);
        }
        source.rows = page.rows.into_iter();
        match source.rows.as_slice().first() {
            Some(row) => self.heads.push(Reverse((row.key.clone(), index))),
            None => self.drained.push(index),
        }
        if !omitted.shards.is_empty() {
            let address = source.address.clone();
            self.add_source(address, omitted);
        }
        Ok(())
    }

    /// Takes rows in key order until a source is drained.
    fn merge(&mut self) -> Vec<Row> {
        let mut rows = Vec::new();
        while let Some(Reverse((_, index))) = self.heads.pop() {
            let source = &mut self.sources[index];
            rows.extend(source.rows.next());
            let Some(next) = source.rows.as_slice().first() else {
                self.drained.push(index);
                break;
            };
            self.heads.push(Reverse((next.key.clone(), index)));
        }
        rows
    }
}

impl Source {
    fn send(&mut self, client: &Client) {
        let context = client.context();
        let read = read(context.clone(), self.address.clone(), self.request.clone(), client.timeout());
        self.response = Some(Box::pin(context.env.spawner.run(Box::pin(read))));
    }
}

/// Reads one page from the node at `address`. It gives up after `timeout` without progress.
async fn read(
    context: ClientContext,
    address: String,
    request: ReadRequest,
    timeout: Duration,
) -> Result<ReadResponse, ClientError> {
    let operation = || "the export".to_owned();
    let started = Instant::now();
    let mut failures = 0;
    loop {
        let last_progress = || context.connections.last_progress(&address);
        let call = async { connect(&context, &address)?.call(request.clone()).await };
        let failure = match progress::timeout(timeout / 2, last_progress, Box::pin(call)).await {
            Some(Ok(ReadResponse { refusal: Some(refusal), .. })) => match refusal.code() {
                Code::Overloaded | Code::NotReady => {
                    EndpointError::unsent(&address, EndpointErrorKind::Busy, refusal.message)
                }
                Code::PermissionDenied => {
                    EndpointError::unsent(&address, EndpointErrorKind::Denied, refusal.message)
                }
                code => {
                    let Reply { gid, message, .. } = refusal;
                    return Err(ClientError::Refused { operation: operation(), code, gid, message });
                }
            },
            Some(Ok(page)) => return Ok(page),
            Some(Err(status)) => EndpointError::from_status(&address, &status),
            None => EndpointError::sent(&address, EndpointErrorKind::TimedOut, "request timed out"),
        };
        if let Some(denial) = failure.denial() {
            return Err(denial);
        }
        if started.elapsed() >= timeout {
            let last_error = format!("{failure}; only that node has a part of this export");
            let after = started.elapsed();
            return Err(ClientError::Timeout { operation: operation(), after, last_error, no_quorum: false });
        }
        failures += 1;
        sleep(crate::BACKOFF.delay_after(failures, &*context.env.random)).await;
    }
}

/// Renews the leases until the export is dropped or stalls.
async fn renew_leases(
    context: ClientContext,
    checkpoints: Arc<[Checkpoint]>,
    last_read: watch::Receiver<Instant>,
) {
    loop {
        sleep(RENEW_INTERVAL).await;
        if last_read.has_changed().is_err() || last_read.borrow().elapsed() >= STALL_TIMEOUT {
            return;
        }
        renew(&context, &checkpoints, false).await;
    }
}

/// Renews or releases the checkpoints. A failure shows in a later read, if it matters.
async fn renew(context: &ClientContext, checkpoints: &[Checkpoint], release: bool) {
    let mut calls = Vec::new();
    for checkpoint in checkpoints {
        let request = RenewRequest { checkpoint: checkpoint.id, release };
        calls.extend(
            connect(context, &checkpoint.address).map(|node| with_timeout(RENEW_TIMEOUT, node.call(request))),
        );
    }
    join_all(calls).await;
}

/// Returns a client whose request has no gRPC timeout, so that a slow transfer may take its time.
fn connect(context: &ClientContext, address: &str) -> Result<RpcClient, Status> {
    let class = flotilla_env::net::ConnectionClass::Client;
    let node = RpcClient::connect(&context.env, address, class, None)?;
    Ok(RpcClient { metadata: context.connections.streaming_request(()).into_parts().0, ..node })
}
