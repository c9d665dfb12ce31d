//! The client.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::{Registry, ShardConfig};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, Code, Consistency, Op, Reply};
use flotilla_types::{Bytes, ClusterId, ShardId};
use futures::future::BoxFuture;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use crate::admin::Admin;
use crate::batch::{self, Batch, BatchResult};
use crate::call::{call_with_retry, wait_until};
use crate::clock::SessionClock;
use crate::command::CommandCall;
use crate::context::ClientContext;
use crate::controller;
use crate::error::{ClientError, ErrorKind};
use crate::lanes::{Lane, Lanes};
use crate::limits::{GroupLimits, Limits};
use crate::options::ClientOptions;
use crate::retry::{ATTEMPT_TIMEOUT, CallOptions, Route};
use crate::scan::{Scan, ScanOptions, ScanRange};
use crate::status::{self, ClusterStatus, ReplicaDigest};
use crate::validate;
use crate::values::{CasResult, Expected, ReadResult, VersionedValue, WriteResult};
use crate::watch;

/// A client of one cluster. Cheap to clone; clones share connections, lanes and what is known of the cluster.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    timeout: Duration,
}

/// What all clones share.
pub(crate) struct ClientInner {
    pub context: ClientContext,
    /// Who writes, for the cluster's memory of retries.
    id: u64,
    lanes: Lanes,
    limits: Limits,
    clock: SessionClock,
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        // The background tasks end with the last client.
        self.context.env.spawner.token().cancel();
    }
}

/// How often a write is issued anew after the cluster refused its time.
const REISSUES_MAX: usize = 2;

impl Client {
    /// Connects to a cluster with the default [`ClientOptions`].
    ///
    /// `endpoints` are the `host:port` addresses of one or more nodes. The client learns the rest of the
    /// cluster from the first node that answers.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if an endpoint is malformed, [`ClientError::Unreachable`] if no node answers
    /// within 10 seconds, and [`ClientError::NotFlotilla`] if only other services answer.
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Self, ClientError> {
        let (options, env) = (ClientOptions::new(endpoints), Environment::real());
        Box::pin(Self::connect_with(options, &env)).await
    }

    /// Like [`Client::connect`], with explicit options and environment.
    ///
    /// Pass [`Environment::real`] unless the client runs in a simulation.
    pub async fn connect_with(options: ClientOptions, env: &Environment) -> Result<Self, ClientError> {
        let endpoints = options.validate()?;
        let inner = ClientInner {
            context: ClientContext::new(env, endpoints, options.cluster),
            id: env.random.next_u64(),
            lanes: Lanes::default(),
            limits: Limits::new(options.lanes, options.max_in_flight),
            clock: SessionClock::new(&*env.clock),
        };
        let client = Self { inner: Arc::new(inner), timeout: options.timeout };
        controller::refresh_topology(client.context(), true, client.deadline()).await?;
        client.context().env.spawner.spawn(watch::watch_topology(client.inner.context.clone()));
        Ok(client)
    }

    /// The same client with another timeout for each call.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { inner: self.inner.clone(), timeout }
    }

    /// How long each call may take.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The value of a key, if it has one; sees every write acknowledged before the call.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<VersionedValue>, ClientError> {
        Ok(self.read(key).await?.versioned())
    }

    /// Like [`Client::get`] from any replica: may be old, but asks no leader.
    pub async fn get_stale(&self, key: impl Into<Bytes>) -> Result<Option<VersionedValue>, ClientError> {
        let reply = self.send_read(kv::Get { key: key.into() }, Consistency::Stale).await?;
        Ok(ReadResult::from(reply).versioned())
    }

    /// Like [`Client::get`], with what there is to know where there is no value.
    pub async fn read(&self, key: impl Into<Bytes>) -> Result<ReadResult, ClientError> {
        Ok(self.send_read(kv::Get { key: key.into() }, Consistency::Linearizable).await?.into())
    }

    /// Stores a value.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<WriteResult, ClientError> {
        self.put_inner(key.into(), value.into(), 0).await
    }

    /// Stores a value that expires.
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<WriteResult, ClientError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        if ttl_ms == 0 {
            return Err(ClientError::Invalid("the ttl is under 1 ms: give the value some time".to_owned()));
        }
        self.put_inner(key.into(), value.into(), ttl_ms).await
    }

    /// Adds bytes at the end of a value; an absent key counts as empty.
    pub async fn append(
        &self,
        key: impl Into<Bytes>,
        suffix: impl Into<Bytes>,
    ) -> Result<WriteResult, ClientError> {
        let append = kv::Append { key: key.into(), suffix: suffix.into() };
        Ok(WriteResult::from(&self.send_write(Kind::Append(append)).await?.1))
    }

    /// Removes a key; none: there was no such key.
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Option<WriteResult>, ClientError> {
        let reply = self.send_write(Kind::Delete(kv::Delete { key: key.into() })).await?.1;
        Ok((reply.code() == Code::Ok).then(|| WriteResult::from(&reply)))
    }

    /// Stores `new` (none: removes the key) if the key is as expected.
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expected: Expected,
        new: Option<Bytes>,
    ) -> Result<CasResult, ClientError> {
        let cas = kv::CompareAndSet { key: key.into(), expected: expected.into(), new, ttl_ms: 0 };
        let reply = self.send_write(Kind::CompareAndSet(cas)).await?.1;
        Ok(match reply.code() {
            Code::CompareFailed => CasResult::Failed { version: reply.version },
            _ => CasResult::Done(WriteResult::from(&reply)),
        })
    }

    /// Carries out several operations on keys of one shard, all or none.
    pub async fn batch(&self, ops: impl Into<Batch>) -> Result<BatchResult, ClientError> {
        let ops = ops.into().into_ops();
        let (op, reply) = self.send_write(Kind::Batch(kv::Batch { ops })).await?;
        let Some(Kind::Batch(kv::Batch { ops })) = op.kind else { unreachable!("it was a batch") };
        Ok(batch::parse_reply(&ops, reply))
    }

    /// Reads keys in order, page by page; see [`Scan`].
    pub fn scan(&self, range: ScanRange, options: ScanOptions) -> Scan {
        Scan::new(self.clone(), range, options)
    }

    /// The controller: groups, shards, locks.
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Asks every node for its status; a node that does not answer is named with the reason.
    pub async fn status(&self) -> ClusterStatus {
        status::cluster_status(self).await
    }

    /// Asks every replica of a group for a digest of its rows: equal at equal applied index.
    pub async fn digests(&self, gid: u64) -> Vec<ReplicaDigest> {
        status::digests(self, gid).await
    }

    /// The newest configuration this client has seen.
    pub fn config(&self) -> Arc<ShardConfig> {
        self.context().topology.view().config
    }

    /// The newest directory this client has seen.
    pub fn registry(&self) -> Arc<Registry> {
        self.context().topology.view().registry
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.context().connections.cluster().expect("learned when connecting")
    }
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let cluster = self.context().connections.cluster();
        f.debug_struct("Client")
            .field("cluster", &cluster)
            .field("timeout", &self.timeout)
            .finish_non_exhaustive()
    }
}

/// What calls are made of.
impl Client {
    pub(crate) fn context(&self) -> &ClientContext {
        &self.inner.context
    }

    pub(crate) fn deadline(&self) -> Instant {
        deadline_after(self.timeout)
    }

    /// What calls about a shard share with all others to its group.
    pub(crate) fn group_limits(&self, shard: ShardId) -> Arc<GroupLimits> {
        self.inner.limits.for_group(self.context().topology.owner(shard).unwrap_or_default())
    }

    /// A place among the calls in flight.
    pub(crate) async fn acquire_call_permit<'s>(
        &self,
        limits: &'s GroupLimits,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'s>, ClientError> {
        let permit = wait_until(deadline, limits.calls.acquire()).await;
        let reason = "too many calls of this client to the group are in flight";
        Ok(permit.ok_or_else(|| self.busy_error(reason))?.expect("never closed"))
    }

    /// How a call about a shard is made.
    pub(crate) fn call_options(&self, shard: ShardId, deadline: Instant) -> CallOptions {
        CallOptions {
            route: Route::Shard(shard),
            is_write: false,
            any_replica: false,
            attempt_timeout: ATTEMPT_TIMEOUT,
            deadline,
        }
    }

    fn busy_error(&self, reason: &str) -> ClientError {
        ClientError::Timeout {
            operation: "the call".to_owned(),
            after: self.timeout,
            last_error: reason.to_owned(),
        }
    }

    async fn put_inner(&self, key: Bytes, value: Bytes, ttl_ms: u64) -> Result<WriteResult, ClientError> {
        Ok(WriteResult::from(&self.send_write(Kind::Put(kv::Put { key, value, ttl_ms })).await?.1))
    }

    /// Checks an operation and finds its shard.
    fn validate_and_route(&self, op: &Op) -> Result<ShardId, ClientError> {
        let view = self.context().topology.view();
        validate::validate_op(op, view.registry.shards)?;
        let shard = validate::first_key(op).and_then(|key| view.shard(key));
        shard.ok_or_else(|| ClientError::Invalid("the cluster has no shards".to_owned()))
    }

    fn command(&self, kind: Kind, consistency: Consistency) -> CommandCall<'_> {
        CommandCall { op: Op { kind: Some(kind) }, id: None, consistency, clock: &self.inner.clock }
    }

    /// Carries out a read. Boxed, as writes are: each caller moves its future before that begins, and these
    /// are large.
    fn send_read(&self, get: kv::Get, consistency: Consistency) -> BoxFuture<'_, Result<Reply, ClientError>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let command = self.command(Kind::Get(get), consistency);
            let shard = self.validate_and_route(&command.op)?;
            let limits = self.group_limits(shard);
            let _call_permit = self.acquire_call_permit(&limits, deadline).await?;
            let any_replica = consistency == Consistency::Stale;
            call_with_retry(
                self.context(),
                &command,
                CallOptions { any_replica, ..self.call_options(shard, deadline) },
            )
            .await
        })
    }

    /// Carries out a write; gives the operation back with the reply.
    fn send_write(&self, kind: Kind) -> BoxFuture<'_, Result<(Op, Reply), ClientError>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let mut command = self.command(kind, Consistency::Linearizable);
            let shard = self.validate_and_route(&command.op)?;
            let limits = self.group_limits(shard);
            // The lane first: a write that waits for one must not keep reads from their places.
            let permit = wait_until(deadline, limits.lanes.acquire()).await;
            let busy = || self.busy_error("all lanes of this client to the group are in use");
            let _lane_permit = permit.ok_or_else(busy)?.expect("never closed");
            let _call_permit = self.acquire_call_permit(&limits, deadline).await?;
            // Given back before the permit, so that whoever gets that finds a lane.
            let mut lane = self.inner.lanes.acquire(shard);
            let options = CallOptions { is_write: true, ..self.call_options(shard, deadline) };
            let mut reissues = 0;
            loop {
                command.id = Some(self.write_id(&lane));
                let corrections = self.inner.clock.corrections();
                let result = call_with_retry(self.context(), &command, options).await;
                let corrected = self.inner.clock.corrections() != corrections;
                match result {
                    // Definitely not done, and the clock has been put right meanwhile: a new write.
                    Err(error) if corrected && reissues < REISSUES_MAX && may_be_clock_error(&error) => {
                        reissues += 1;
                        lane.advance();
                    }
                    result => return result.map(|reply| (command.op, reply)),
                }
            }
        })
    }

    fn write_id(&self, lane: &Lane<'_>) -> kv::WriteId {
        let issued_at_ms = self.inner.clock.now_ms();
        kv::WriteId { client: self.inner.id, lane: lane.id, seq: lane.seq, issued_at_ms }
    }
}

/// Whether a write may have been refused for its time of issue.
fn may_be_clock_error(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::Refused(Code::SessionExpired | Code::Invalid))
}

/// So long from now; a wait without end ends in a year.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    Instant::now() + timeout.min(YEAR)
}
