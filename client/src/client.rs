//! [`Client`] and its key-value operations.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::progress::TRANSFER_TIME_MAX;
use flotilla_proto::ctrl_v1::{Registry, ShardConfig};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, Code, Consistency, IDEMPOTENCY_CALL_MAX, IdempotencyKey, Op, Reply};
use flotilla_types::shares::{Account, UNMETERED};
use flotilla_types::{Bytes, ClusterId, ShardId};
use futures::future::BoxFuture;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use crate::admin::Admin;
use crate::clock::SessionClock;
use crate::concurrency_limits::{GroupLimits, Limits};
use crate::context::ClientContext;
use crate::controller;
use crate::error::{ClientError, ErrorKind};
use crate::kv_request::CommandCall;
use crate::lanes::{Lane, Lanes};
use crate::options::{ClientOptions, Timeout};
use crate::retry::{ATTEMPT_TIMEOUT, CallOptions, Route};
use crate::retry_loop::{call_with_retry, wait_until};
use crate::scan::{Scan, ScanOptions, ScanRange};
use crate::status::{self, ClusterStatus, ReplicaDigest};
use crate::values::{CasResult, Expected, ReadResult, VersionedValue, WriteResult};
use crate::{successor, topology_updates, validate};

/// A client of one Flotilla cluster. The [crate documentation](crate) explains its guarantees.
///
/// Cloning is cheap. Clones share connections, concurrency limits and the cached topology. The background
/// tasks stop when the last clone is dropped.
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    timeout: Timeout,
    idempotency_key: Option<Arc<IdempotencyKey>>,
    pub(crate) account: Account,
    holder: Option<kv::Holder>,
    binding: Binding,
}

/// The cluster that a clone of a [`Client`] calls.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Binding {
    /// The cluster of the endpoints. Its fence refuses calls.
    Endpoints,
    /// The latest [successor] of that cluster. Calls wait while it is fenced.
    Latest,
    /// The cluster after this number of cutovers. Calls wait while it is fenced, until it has a successor.
    Pinned(usize),
}

/// The state shared by all clones of a [`Client`].
pub(crate) struct ClientInner {
    pub context: ClientContext,
    /// The random client id in every write id. The cluster deduplicates retries by client id and lane.
    id: u64,
    lanes: Arc<Lanes>,
    limits: Limits,
    clock: SessionClock,
}

impl Drop for ClientInner {
    fn drop(&mut self) {
        // Stop the topology updates and the stream workers.
        self.context.env.spawner.token().cancel();
    }
}

/// The maximum number of times a write is reissued with a new id after the cluster refused its timestamp.
const REISSUES_MAX: usize = 2;

impl Client {
    /// Connects to a cluster with the default [`ClientOptions`].
    ///
    /// `endpoints` are the `host:port` addresses of one or more nodes. The client learns the rest of the
    /// cluster from the first node that responds.
    ///
    /// # Errors
    /// * [`ClientError::Invalid`] if there are no endpoints or one is malformed.
    /// * [`ClientError::Unreachable`] if no node responds within 10 seconds.
    /// * [`ClientError::Timeout`] if nodes respond but the cluster is not bootstrapped within that time.
    /// * [`ClientError::NotFlotilla`] if every endpoint is some other service.
    /// * [`ClientError::WrongCluster`] if the endpoints belong to different clusters.
    /// * [`ClientError::Incompatible`] if the nodes have another protocol version.
    /// * [`ClientError::Tls`] if only one side uses TLS, or if a certificate is rejected.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f() -> Result<(), flotilla_client::ClientError> {
    /// let client = flotilla_client::Client::connect(["10.0.0.1:7101", "10.0.0.2:7101"]).await?;
    /// println!("connected to cluster {}", client.cluster());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<E: Into<String>>(
        endpoints: impl IntoIterator<Item = E>,
    ) -> Result<Self, ClientError> {
        let options = ClientOptions::new(endpoints);
        let env = Environment::real();
        Self::connect_with(options, &env).await
    }

    /// Like [`Client::connect`], with explicit options and environment.
    ///
    /// Pass [`Environment::real`] unless the client runs in a simulation.
    ///
    /// # Errors
    /// The same as [`Client::connect`], using the timeout in `options`. Also [`ClientError::Invalid`] if an
    /// option is out of range, and [`ClientError::WrongCluster`] if `options` names a cluster and the
    /// endpoints belong to a different one.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f() -> Result<(), flotilla_client::ClientError> {
    /// use std::time::Duration;
    ///
    /// use flotilla_client::{Client, ClientOptions, Environment};
    ///
    /// let options = ClientOptions::new(["10.0.0.1:7101"]).timeout(Duration::from_secs(2)).lanes(256);
    /// let client = Client::connect_with(options, &Environment::real()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect_with(
        options: ClientOptions,
        env: &Environment,
    ) -> BoxFuture<'_, Result<Self, ClientError>> {
        Box::pin(async move {
            let endpoints = options.validate()?;
            let timeout = Timeout::of(&options);
            let deadline = deadline_after(timeout.duration());
            let env = &env.with_credentials(options.tls.as_ref(), options.token.as_ref());
            let context =
                ClientContext::discover(env, options.relay, endpoints, options.cluster, timeout.duration())
                    .await?;
            let binding = if options.follow_cutover { Binding::Latest } else { Binding::Endpoints };
            let client = Self::new(context, &options, env, binding);
            let context = client.context().clone();
            controller::refresh_topology(&context, Consistency::Stale, deadline).await?;
            let spawner = context.env.spawner.clone();
            if options.follow_cutover {
                let env = Environment { spawner: spawner.clone(), ..env.clone() };
                spawner.spawn(successor::run(context, env, options.relay));
            } else {
                spawner.spawn(topology_updates::run(context));
            }
            if let Some(tls) = options.tls {
                spawner.spawn(tls.watch());
            }
            Ok(client)
        })
    }

    /// Creates a client for a process that follows the topology itself, as a node does. The client contacts
    /// no node until its first call, and knows only what [`Client::set_topology`] tells it. It uses the
    /// timeout, the limits and the cluster id of `options`, and calls through `env`'s network as it is.
    ///
    /// A call that runs out of time because another request holds its keys is refused with
    /// [`Code::KeyReserved`], where an application's gets [`ClientError::Timeout`].
    #[doc(hidden)]
    pub fn embedded(options: &ClientOptions, env: &Environment) -> Self {
        let context = ClientContext::new(env.child(), Vec::new(), options.cluster).embedded();
        Self::new(context, options, env, Binding::Endpoints)
    }

    /// Updates the cached config and registry of a [`Client::embedded`], if those in `view` are newer.
    #[doc(hidden)]
    pub fn set_topology(&self, view: &crate::TopologyView) {
        self.context().topology.update(Some((*view.config).clone()), Some((*view.registry).clone()));
    }

    /// Lets a [`Client::embedded`] pass the commands for its own node directly to `node`.
    #[doc(hidden)]
    pub fn set_local_node(&self, node: Arc<dyn crate::LocalNode>) {
        self.context().local_node.get_or_init(|| node);
    }

    /// Returns a clone of this client that uses `timeout` for each call. `self` keeps its own timeout.
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Timeout::Total(timeout), ..self.clone() }
    }

    /// Like [`Client::with_timeout`], but the time of slow transfers does not count, so a value of 8 MiB can
    /// cross a link of 1 Mbit/s. A call on keys goes on while its connection is busy and makes progress, and
    /// a large write gets time to be replicated. Nor does a pause of this process count. That adds at most
    /// five minutes.
    pub fn with_idle_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Timeout::Idle(timeout), ..self.clone() }
    }

    /// Returns a clone of this client whose writes carry the idempotency key `key`, of 1 to 255 bytes.
    ///
    /// Such a write is safe to repeat, after any error and from any client of the same user: a repeat that
    /// starts within [`IDEMPOTENCY_WINDOW`](crate::IDEMPOTENCY_WINDOW) of the first call returns the first
    /// result and writes nothing. Each call times out after the client's timeout or one minute, whichever is
    /// shorter. Reads and lock acquisitions ignore the key, and [`Client::transact`] rejects it.
    ///
    /// An idempotency key is scoped to the key that is written, which for a transaction is its first key with
    /// the highest slot. Using it for a different write to that key is refused with
    /// [`Code::IdempotencyKeyReused`]. A shard that has no capacity for it refuses the write with
    /// [`Code::IdempotencyKeysFull`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let balance = client.with_idempotency_key("payment-8841").increment("balance:ada", -250).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_idempotency_key(&self, key: impl Into<Bytes>) -> Self {
        self.with_idempotency_key_of(String::new(), key)
    }

    /// Like [`Client::with_idempotency_key`], for a node that writes on behalf of `user`. The cluster ignores
    /// `user` if the caller is not a node.
    pub fn with_idempotency_key_of(&self, user: impl Into<String>, key: impl Into<Bytes>) -> Self {
        let key = IdempotencyKey { key: key.into(), user: user.into() };
        Self { idempotency_key: Some(Arc::new(key)), ..self.clone() }
    }

    /// Returns a client whose calls take the shares of `account`, for a node that calls on behalf of a user.
    /// The cluster ignores `account` if the caller is not a node.
    pub fn with_account(self, account: Account) -> Self {
        Self { account, ..self }
    }

    /// Returns a client whose writes do not wait for the reservations of `holder`. Only a node may use it.
    #[doc(hidden)]
    pub fn with_holder(self, holder: kv::Holder) -> Self {
        Self { holder: Some(holder), ..self }
    }

    /// Returns a client with the same connections, routes and sessions, whose calls never queue behind those
    /// of this one. It has its own command streams, and the limits of `options`.
    #[doc(hidden)]
    pub fn with_own_queues(&self, options: &ClientOptions) -> Self {
        let inner = ClientInner {
            context: self.context().with_own_streams(),
            id: self.inner.id,
            lanes: self.inner.lanes.clone(),
            limits: Limits::new(options.lanes, options.max_in_flight),
            clock: SessionClock::new(&*self.context().env.clock),
        };
        Self { inner: Arc::new(inner), ..self.clone() }
    }

    /// Returns the time limit of each call, retries included.
    pub fn timeout(&self) -> Duration {
        self.timeout.duration()
    }

    /// Returns the value and version of `key`, or `None` if the key does not exist or has expired.
    ///
    /// The read is linearizable: it sees every write that was acknowledged before the call started. It is
    /// served by the group's leader and needs a quorum.
    ///
    /// # Errors
    /// * [`ClientError::Invalid`] if the key is empty or longer than 4 KiB.
    /// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the shard is unavailable for the whole
    ///   timeout.
    ///
    /// A failed read is always safe to repeat.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// match client.get("greeting").await? {
    ///     Some(found) => println!("{:?} at version {}", found.value, found.version),
    ///     None => println!("no such key"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<VersionedValue>, ClientError> {
        Ok(self.read(key).await?.versioned())
    }

    /// Like [`Client::get`], but reads from any replica without contacting the leader.
    ///
    /// This spreads load and works without a quorum, but the result may be arbitrarily stale. It may miss the
    /// caller's own writes, and a later call may return an older value than an earlier one.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let banner = client.get_stale("banner").await?.map(|found| found.value);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn get_stale(&self, key: impl Into<Bytes>) -> Result<Option<VersionedValue>, ClientError> {
        Ok(self.read_stale(key).await?.versioned())
    }

    /// Like [`Client::read`], with the consistency of [`Client::get_stale`]. The TTL is as of the latest
    /// write that the replica has applied to the shard, so it may be too long.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn read_stale(&self, key: impl Into<Bytes>) -> Result<ReadResult, ClientError> {
        Ok(self.send_read(kv::Get { key: key.into(), any_type: false }, Consistency::Stale).await?.into())
    }

    /// Like [`Client::get`], but also returns the key's remaining TTL, and metadata for a missing key: the
    /// shard's write counter, the config number and the group that served the read.
    ///
    /// # Errors
    /// The same as [`Client::get`].
    pub async fn read(&self, key: impl Into<Bytes>) -> Result<ReadResult, ClientError> {
        Ok(self
            .send_read(kv::Get { key: key.into(), any_type: false }, Consistency::Linearizable)
            .await?
            .into())
    }

    /// Sets `key` to `value` and returns the key's new version. Any TTL on the key is removed.
    ///
    /// The write is acknowledged once a quorum has fsynced it. Retries are automatic and apply it at most
    /// once. Keys may be 1 byte to 4 KiB and values up to 8 MiB, of any bytes.
    ///
    /// # Errors
    /// If [`ClientError::is_indeterminate`] is true, the write may have been applied or may still be applied.
    /// Repeating the put is safe if the key has no other writer, but the first copy may then be applied after
    /// the second. See [unknown outcomes](crate#unknown-outcomes).
    ///
    /// After any other error nothing was written:
    ///
    /// * [`ClientError::Invalid`] if the key is empty, or the key or the value is too large.
    /// * [`ClientError::Refused`] with [`Code::DiskFull`] while a disk of the key's group is nearly full.
    /// * [`ClientError::Refused`] with [`Code::ReadOnly`] if a backup's freeze outlasts the timeout, or at
    ///   once if the backup keeps the cluster frozen through its upload. Otherwise the put waits.
    /// * [`ClientError::Timeout`] or [`ClientError::Unreachable`] if the shard is unavailable for the whole
    ///   timeout.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let written = client.put("greeting", "hello").await?;
    /// println!("written at version {}", written.version);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<WriteResult, ClientError> {
        self.send_put(kv::Put { key: key.into(), value: value.into(), ..kv::Put::default() }).await
    }

    /// Like [`Client::put`], but the key expires after `ttl`.
    ///
    /// The TTL is rounded down to whole milliseconds. It is measured on the shard's replicated time, which
    /// follows the leader's clock, not on the client's clock. An expired key behaves as if it had been
    /// deleted.
    ///
    /// # Errors
    /// The same as [`Client::put`], and [`ClientError::Invalid`] if `ttl` is less than 1 ms. Repeating the
    /// call after an unknown outcome restarts the TTL.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// client.put_with_ttl("session:42", "ada", std::time::Duration::from_secs(1800)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_with_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Result<WriteResult, ClientError> {
        let ttl_ms = validate::ttl_ms(ttl)?;
        self.send_put(kv::Put { key: key.into(), value: value.into(), ttl_ms, ..kv::Put::default() }).await
    }

    /// Atomically appends `suffix` to the value of `key` and returns the key's new version.
    ///
    /// A missing key is created with `suffix` as its value. An existing key keeps its TTL. The resulting
    /// value may be up to 8 MiB. Automatic retries never append twice. To learn the new length, send the
    /// append with [`Client::execute`] and read [`Reply::length`].
    ///
    /// # Errors
    /// The same as [`Client::put`], and [`ClientError::Refused`] with [`Code::TooLarge`] if the resulting
    /// value would exceed 8 MiB.
    ///
    /// If [`ClientError::is_indeterminate`] is true, **calling `append` again may append the suffix twice**.
    /// Use [`Client::with_idempotency_key`] to make it safe to repeat.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// client.append("events", "login:ada\n").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn append(
        &self,
        key: impl Into<Bytes>,
        suffix: impl Into<Bytes>,
    ) -> Result<WriteResult, ClientError> {
        let append = kv::Append { key: key.into(), suffix: suffix.into() };
        Ok(WriteResult::from(&self.send_write(Kind::Append(append)).await?.1))
    }

    /// Deletes `key`. Returns `None` if the key did not exist.
    ///
    /// # Errors
    /// The same as [`Client::put`]. If [`ClientError::is_indeterminate`] is true, the delete may have been
    /// applied or may still be applied. Repeating it is safe unless the key is being recreated, but the
    /// repeat returns `None` if the first call deleted the key.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let existed = client.delete("greeting").await?.is_some();
    /// # Ok(())
    /// # }
    /// ```
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<Option<WriteResult>, ClientError> {
        let reply = self.send_write(Kind::Delete(kv::Delete { key: key.into() })).await?.1;
        Ok((reply.code() == Code::Ok).then(|| WriteResult::from(&reply)))
    }

    /// Atomically sets `key` to `new` if the key's current state matches `expected`. If `new` is `None`,
    /// deletes the key instead.
    ///
    /// A mismatch is not an error: it returns [`CasResult::Failed`] and writes nothing. A successful write
    /// removes any TTL. The key, the expected value and the new value together may be up to 9 MiB,
    /// so compare large values by version.
    ///
    /// # Errors
    /// The same as [`Client::put`]. If [`ClientError::is_indeterminate`] is true, repeating the call with the
    /// same [`Expected::Version`] is safe, because at most one copy can match. However, the repeat returns
    /// [`CasResult::Failed`] both if the first copy succeeded and if another writer did; read the key to find
    /// out which. [`Expected::Value`] and [`Expected::Absent`] can match twice if the key returns to the
    /// expected state.
    ///
    /// # Examples
    /// A read-modify-write loop:
    ///
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{CasResult, Expected};
    ///
    /// loop {
    ///     let (expected, new) = match client.get("name").await? {
    ///         Some(found) => (Expected::Version(found.version), found.value.to_ascii_uppercase()),
    ///         None => (Expected::Absent, b"ANONYMOUS".to_vec()),
    ///     };
    ///     if let CasResult::Done(_) = client.compare_and_set("name", expected, Some(new.into())).await? {
    ///         break;
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expected: Expected,
        new: Option<Bytes>,
    ) -> Result<CasResult, ClientError> {
        self.send_cas(kv::CompareAndSet { key: key.into(), expected: expected.into(), new, ttl_ms: 0 }).await
    }

    /// Executes any operation of the protocol and returns its outcome, whose code is [`Code::Ok`],
    /// [`Code::NoKey`] or [`Code::CompareFailed`]. This is for programs that translate another protocol.
    ///
    /// # Errors
    /// The same as the method for that operation, such as [`Client::put`].
    pub async fn execute(&self, op: Op) -> Result<Reply, ClientError> {
        match op.kind {
            None => Err(ClientError::Invalid("the operation is empty: set its `kind`".to_owned())),
            Some(Kind::Get(get)) => self.send_read(get, Consistency::Linearizable).await,
            Some(kind @ Kind::Keyspace(_)) if kind.is_read_only() => {
                self.send_read_op(kind, Consistency::Linearizable).await
            }
            Some(kind) => Ok(self.send_write(kind).await?.1),
        }
    }

    /// Runs a request that only reads an etcd keyspace. Only a node may use it.
    #[doc(hidden)]
    pub fn read_keyspace(
        &self,
        op: kv::op::KeyspaceOp,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Reply, ClientError>> {
        self.send_read_op(Kind::Keyspace(op), consistency)
    }

    /// Returns a [`Scan`] that reads the keys in `range` in ascending byte order, one page at a time.
    ///
    /// Nothing is sent, and no error is reported, until [`Scan::next_page`] is called. Because keys are
    /// distributed by hash, a scan asks every group, however narrow its range. Only one key, or a prefix or
    /// range within one complete `{hashtag}`, asks a single shard. A scan whose first page holds the
    /// whole range is read at one instant. A longer one may or may not see concurrent writes.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{ScanOptions, ScanRange};
    ///
    /// let range = ScanRange::Range { start: "order:2024".into(), end: "order:2025".into() };
    /// let mut scan = client.scan(range, ScanOptions { keys_only: true, ..ScanOptions::default() });
    /// while let Some(page) = scan.next_page().await? {
    ///     for (key, _) in page {
    ///         println!("{key:?}");
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, range: ScanRange, options: ScanOptions) -> Scan {
        Scan::new(self.pinned(), range, options)
    }

    /// Returns a handle for cluster administration. It uses this client's timeout.
    ///
    /// Like [`Client::status`] and [`Client::digests`], it always calls the cluster of the endpoints, even if
    /// the client has followed a cutover.
    pub fn admin(&self) -> Admin {
        Admin::new(self.without_following())
    }

    /// Fetches the status of every registered node.
    ///
    /// This call does not fail as a whole. A node that does not respond within 3 seconds (or the client's
    /// timeout, if shorter) is listed with its error. If the controller is unavailable, the cached registry
    /// is used. The time limit applies to each of the call's up to three steps, not to their sum.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) {
    /// for node in client.status().await.nodes {
    ///     if let Err(error) = node.response {
    ///         println!("node {} is not responding: {error}", node.node);
    ///     }
    /// }
    /// # }
    /// ```
    pub async fn status(&self) -> ClusterStatus {
        status::cluster_status(&self.without_following()).await
    }

    /// Asks every node in the cached registry which groups it leads, and returns their gids by node id. A
    /// node that does not respond within the client's timeout is left out.
    #[doc(hidden)]
    pub async fn led_groups(&self) -> std::collections::BTreeMap<u64, Vec<u64>> {
        status::led_groups(&self.without_following()).await
    }

    /// Fetches a digest of the data of each replica of group `gid`, to check the replicas for divergence.
    ///
    /// Replicas with the same applied index must have the same digest. A replica that does not respond is
    /// listed with its error. The result is empty if the group is not in the cached registry.
    pub async fn digests(&self, gid: u64) -> Vec<ReplicaDigest> {
        status::digests(&self.without_following(), gid).await
    }

    /// Returns the latest config that this client has cached. Use [`Admin::query`] to query the controller.
    pub fn config(&self) -> Arc<ShardConfig> {
        self.context().topology.view().config
    }

    /// Returns the latest registry that this client has cached. Use [`Admin::registry`] to query the
    /// controller.
    pub fn registry(&self) -> Arc<Registry> {
        self.context().topology.view().registry
    }

    /// Returns the addresses at which another client may reach the cluster: the endpoints of this one, which
    /// may be a load balancer's, and then those that the nodes advertise.
    pub fn endpoints(&self) -> Vec<String> {
        let topology = &self.context().topology;
        let mut endpoints: Vec<String> = topology.endpoints.iter().map(|it| it.to_string()).collect();
        for node in &topology.view().registry.nodes {
            if !endpoints.contains(&node.address) {
                endpoints.push(node.address.clone());
            }
        }
        endpoints
    }

    /// Returns the id of the cluster that this client is connected to, which a cutover changes.
    pub fn cluster(&self) -> ClusterId {
        self.context().connections.cluster().expect("connecting sets the cluster id")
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

// Internal helpers.
impl Client {
    fn new(context: ClientContext, options: &ClientOptions, env: &Environment, binding: Binding) -> Self {
        let inner = ClientInner {
            context,
            id: env.random.next_u64(),
            lanes: Arc::default(),
            limits: Limits::new(options.lanes, options.max_in_flight),
            clock: SessionClock::new(&*env.clock),
        };
        Self {
            inner: Arc::new(inner),
            timeout: Timeout::of(options),
            idempotency_key: None,
            holder: None,
            account: UNMETERED,
            binding,
        }
    }

    pub(crate) fn context(&self) -> &ClientContext {
        let cutovers_max = match self.binding {
            Binding::Endpoints => 0,
            Binding::Latest => usize::MAX,
            Binding::Pinned(cutovers) => cutovers,
        };
        let mut context = &self.inner.context;
        while context.cutovers < cutovers_max
            && let Some(next) = context.succession.next.get()
        {
            context = next;
        }
        context
    }

    pub(crate) fn without_following(&self) -> Self {
        Self { binding: Binding::Endpoints, ..self.clone() }
    }

    /// Returns a clone that stays with the latest cluster, for a caller that holds shard numbers.
    pub(crate) fn pinned(&self) -> Self {
        let mut client = self.clone();
        if client.binding != Binding::Endpoints {
            client.binding = Binding::Latest;
            client.binding = Binding::Pinned(client.context().cutovers);
        }
        client
    }

    /// Returns whether [`Self::pinned`] would now return a client of a later cluster.
    pub(crate) fn has_successor(&self) -> bool {
        self.binding != Binding::Endpoints && self.context().succession.next.get().is_some()
    }

    /// Runs `start` with a [pinned](Self::pinned) client, and again in the successor if a cutover fails it.
    pub(crate) async fn start_pinned<T>(
        &self,
        start: impl Fn(&Self) -> BoxFuture<'_, Result<T, ClientError>> + Send + Sync,
    ) -> Result<T, ClientError> {
        loop {
            let pinned = self.pinned();
            match start(&pinned).await {
                Err(_) if pinned.has_successor() => {}
                result => return result,
            }
        }
    }

    pub(crate) fn without_idempotency_key(&self) -> Self {
        Self { idempotency_key: None, ..self.clone() }
    }

    pub(crate) fn has_idempotency_key(&self) -> bool {
        self.idempotency_key.is_some()
    }

    pub(crate) fn deadline(&self) -> Instant {
        deadline_after(self.timeout())
    }

    /// Returns the latest time to which slow transfers may postpone `deadline`.
    pub(crate) fn limit(&self, deadline: Instant) -> Instant {
        match self.timeout {
            Timeout::Total(_) => deadline,
            Timeout::Idle(_) => deadline + TRANSFER_TIME_MAX,
        }
    }

    /// Returns the concurrency limits of the group that is expected to serve `shard`.
    pub(crate) fn group_limits(&self, shard: ShardId) -> Arc<GroupLimits> {
        self.inner.limits.for_group(self.context().topology.owner(shard).unwrap_or_default(), self.account)
    }

    /// Waits until `deadline` for one of the group's `max_in_flight` permits.
    pub(crate) async fn acquire_call_permit<'s>(
        &self,
        limits: &'s GroupLimits,
        deadline: Instant,
    ) -> Result<SemaphorePermit<'s>, ClientError> {
        let permit = wait_until(deadline, limits.calls.acquire()).await;
        let reason = "the client has reached its max_in_flight limit for this group";
        Ok(permit.ok_or_else(|| self.busy_error(limits.gid, reason))?.expect("the semaphore is never closed"))
    }

    /// Returns the call options for a linearizable read of `shard`.
    pub(crate) fn call_options(&self, shard: ShardId, deadline: Instant) -> CallOptions {
        CallOptions {
            route: Route::Shard(shard),
            is_write: false,
            any_replica: false,
            follows_cutover: self.binding != Binding::Endpoints,
            attempt_timeout: ATTEMPT_TIMEOUT,
            deadline,
            limit: self.limit(deadline),
        }
    }

    /// Returns the error of a call that got no permit for group `gid`. A missing quorum is the likelier cause
    /// than the limit, because it makes the earlier calls keep their permits.
    fn busy_error(&self, gid: u64, reason: &str) -> ClientError {
        let report = self.context().topology.no_quorum(gid);
        let busy = || format!("{reason}; `flotilla status` shows whether group {gid} is available");
        ClientError::Timeout {
            operation: "the call".to_owned(),
            after: self.timeout(),
            no_quorum: report.is_some(),
            last_error: report.unwrap_or_else(busy),
        }
    }

    pub(crate) async fn send_put(&self, put: kv::Put) -> Result<WriteResult, ClientError> {
        Ok(WriteResult::from(&self.send_write(Kind::Put(put)).await?.1))
    }

    pub(crate) async fn send_cas(&self, cas: kv::CompareAndSet) -> Result<CasResult, ClientError> {
        let reply = self.send_write(Kind::CompareAndSet(cas)).await?.1;
        Ok(match reply.code() {
            Code::CompareFailed => CasResult::Failed { version: reply.version },
            _ => CasResult::Done(WriteResult::from(&reply)),
        })
    }

    /// Checks `op` against the size limits and returns its shard.
    pub(crate) fn validate_and_route(&self, op: &Op) -> Result<ShardId, ClientError> {
        validate::validate_op(op)?;
        let shard = validate::primary_key(op).and_then(|key| self.context().topology.shard(key));
        shard.ok_or_else(|| ClientError::Invalid("the cluster has no shards".to_owned()))
    }

    fn command(&self, kind: Kind, consistency: Consistency) -> CommandCall<'_> {
        CommandCall {
            op: Op { kind: Some(kind) },
            id: None,
            account: self.account,
            holder: self.holder,
            idempotency_key: None,
            consistency,
            clock: &self.inner.clock,
            shard_time_ms: 0.into(),
            has_slow_participant: false.into(),
        }
    }

    fn send_read(&self, get: kv::Get, consistency: Consistency) -> BoxFuture<'_, Result<Reply, ClientError>> {
        self.send_read_op(Kind::Get(get), consistency)
    }

    /// Sends a read, with retries. The future is boxed, like that of `send_write`, because it is large and
    /// callers would otherwise copy it each time they move their own future.
    fn send_read_op(
        &self,
        kind: Kind,
        consistency: Consistency,
    ) -> BoxFuture<'_, Result<Reply, ClientError>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let command = self.command(kind, consistency);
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

    /// Sends a write or a transaction, with retries, and returns the operation together with its reply.
    pub(crate) fn send_write(&self, kind: Kind) -> BoxFuture<'_, Result<(Op, Reply), ClientError>> {
        Box::pin(async move {
            let mut deadline = self.deadline();
            let mut limit = self.limit(deadline);
            let is_renewal = matches!(&kind, Kind::KeepAlive(op) if op.expected_version != 0);
            let mut command = self.command(kind, Consistency::Linearizable);
            let is_write = !command.op.is_read_only();
            if let Some(key) = self.idempotency_key.as_deref().filter(|_| is_write) {
                validate::validate_idempotency_key(key)?;
                command.idempotency_key = Some(key);
                // The write id is issued after a wait and may be reissued. That must not happen so late that
                // the shard has forgotten the key.
                limit = limit.min(deadline_after(IDEMPOTENCY_CALL_MAX));
                deadline = deadline.min(limit);
            }
            let shard = self.validate_and_route(&command.op)?;
            let limits = self.group_limits(shard);
            let lanes = if is_renewal { &limits.renewal_lanes } else { &limits.lanes };
            // Take the lane permit first, so that a write waiting for a lane does not hold a call permit that
            // a read could use.
            let permit = wait_until(deadline, lanes.acquire()).await;
            let busy = || self.busy_error(limits.gid, "all of the client's lanes for this group are in use");
            let _lane_permit = permit.ok_or_else(busy)?.expect("the semaphore is never closed");
            let _call_permit = self.acquire_call_permit(&limits, deadline).await?;
            // The lane is declared after its permit and thus dropped before it, so the next holder of the
            // permit can reuse the lane.
            let mut lane = self.inner.lanes.acquire(shard);
            let options = CallOptions { is_write, limit, ..self.call_options(shard, deadline) };
            let mut reissues = 0;
            loop {
                // A reissued write takes the time of the shard that refused it. After a clock jump the
                // shards' times differ, and a reply from another shard may have set the session clock since.
                let issued_at_ms = match *command.shard_time_ms.get_mut() {
                    0 => self.inner.clock.now_ms(),
                    shard_time_ms => shard_time_ms,
                };
                command.id = Some(self.write_id(&lane, issued_at_ms));
                let corrections = self.inner.clock.corrections();
                let result = call_with_retry(self.context(), &command, options).await;
                let corrected = self.inner.clock.corrections() != corrections;
                match result {
                    // The write was definitely not applied and the session clock has been corrected since it
                    // was issued. Reissue it with a new id.
                    Err(error) if corrected && reissues < REISSUES_MAX && may_be_clock_error(&error) => {
                        assert!(!error.is_indeterminate(), "a write that may have been applied keeps its id");
                        reissues += 1;
                        lane.advance();
                    }
                    result => return result.map(|reply| (command.op, reply)),
                }
            }
        })
    }

    fn write_id(&self, lane: &Lane<'_>, issued_at_ms: u64) -> kv::WriteId {
        kv::WriteId { client: self.inner.id, lane: lane.id, seq: lane.seq, issued_at_ms }
    }
}

/// Returns whether `error` may have been caused by the write's `issued_at_ms` timestamp.
fn may_be_clock_error(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::Refused(Code::SessionExpired | Code::Invalid))
}

/// Returns the instant `timeout` from now, capped at one year to avoid overflow.
pub(crate) fn deadline_after(timeout: Duration) -> Instant {
    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
    Instant::now() + timeout.min(YEAR)
}
