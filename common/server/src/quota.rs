//! Shares a node's memory and CPU among its client connections.
//!
//! A small request can have a large reply, or need much work. Each connection therefore has a
//! [`ClientQuota`], which bounds three things.
//!
//! **Unsent replies.** A reply counts from when it is read until it has been written to the socket.
//!
//! | Unsent replies | Consequence |
//! |---|---|
//! | 32 MiB on one connection | Its reads wait. |
//! | 128 MiB on the node | Large reads wait, and connections that have stalled for 5 s are closed. |
//! | 256 MiB on the node | The connections with the most are closed, as with Redis's `maxmemory-clients`. |
//!
//! The node's limits follow from [`Share::Connections`], so they are lower with less than 1 GiB of memory.
//!
//! Only reads of keys wait. The last limit covers the responses of every other RPC. The gateway also counts
//! its requests in progress and the rows that its scans buffer.
//!
//! The buffers of HTTP/2 and tonic can only be estimated (`Footprint`). If the node's measured memory
//! becomes [critical](Pressure::Critical), it closes the connections that hold the most by both counts.
//!
//! **Expensive requests** wait for permits ([`ClientQuota::permit`]). A connection may queue only a few at
//! the node, so a client with thousands of them delays another client's by only a few.
//!
//! **Large values.** A get normally runs on an async worker thread, and its cost is known only afterwards. A
//! connection that reads large values at a high rate is told to wait for permits too
//! ([`ClientQuota::reads_need_permit`]).
//!
//! **Users.** All connections of one user together have only its [share](flotilla_resources::resource) of the
//! memory and of the permits.

mod oversized;
mod reads;
#[cfg(test)]
mod tests;
mod users;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::Reply;
use flotilla_resources::memory::{MemoryBudget, Pressure, Share};
use flotilla_resources::platform::SocketOwners;
use flotilla_resources::resource::{ConnectionCap, Exhausted, Permit, Resource};
use flotilla_types::GroupId;
use flotilla_types::shares::{Account, Ledger, ResourceKind};
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

use self::oversized::Oversized;
pub use self::reads::ReadPermit;
use self::users::ConnectionUser;
use crate::fence::Fence;

/// The unsent replies of one connection at which its reads wait, or half of the share if that is less.
const CLIENT_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The unsent replies that a connection may have whatever the others do.
const CLIENT_BYTES_GUARANTEED: usize = 256 * 1024;
/// The smallest buffer that is counted. Smaller ones cost less than the state of their HTTP/2 stream.
const COUNTED_BYTES_MIN: usize = 4 * 1024;
/// A connection has stalled if it has transferred less than `PROGRESS_BYTES` in this time.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRESS_BYTES: usize = 256 * 1024;
/// How often waiting reads look for stalled connections.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The estimated memory of an open gRPC call without its messages.
const CALL_BYTES: usize = 32 * 1024;
/// The part of the memory limit that allows one open gRPC call.
const LIMIT_BYTES_PER_CALL: usize = 8 * CALL_BYTES;
/// The open calls that a connection may have whatever the others do.
const CLIENT_CALLS_GUARANTEED: usize = 4;
/// A connection that holds no more than this stays open under memory pressure.
const SHED_BYTES_MIN: usize = 128 * 1024;
/// The time that closed connections get to free their memory, before more are closed.
const SHED_INTERVAL: Duration = Duration::from_millis(20);
/// The part of the memory limit that allows one connection on each port.
const LIMIT_BYTES_PER_CONNECTION: usize = 256 * 1024;
/// The part of the memory limit that allows one read at a time on each [`ReadPath`]. A value is copied
/// several times before its size is known and can be counted.
const LIMIT_BYTES_PER_READ: usize = 256 * 1024 * 1024;
/// How long a read waits for memory before it is refused.
const MEMORY_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of watches that one connection may have at the gateway.
pub const CLIENT_WATCHES_MAX: usize = 1024;
/// The maximum number of watches on one node.
pub const NODE_WATCHES_MAX: usize = 4096;
/// The maximum number of calls that each of the two gRPC ports relays at a time. A connection to a target can
/// carry them all.
pub const RELAYED_CALLS_MAX: usize = 4096;
/// The number of scripts that a node runs at a time.
pub const SCRIPT_THREADS: usize = 4;
/// The size from which a read counts as large.
const LARGE_READ_BYTES: usize = 64 * 1024;
/// The rate of large reads that async worker threads serve, and the length of a burst above that rate.
const LARGE_READ_BYTES_PER_SECOND: f64 = 64.0 * 1024.0 * 1024.0;
const LARGE_READ_BURST: Duration = Duration::from_millis(100);
/// The longest time for which past large reads count.
const LARGE_READ_MEMORY: Duration = Duration::from_secs(1);

/// A class of expensive requests. Each class has its own queue, so a slow one delays no other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Work {
    /// Scans, and gets of large values.
    Read,
    /// Status reports and plans.
    Report,
    /// Checksums of stored data.
    Checksum,
    /// Flushes of memtables.
    Flush,
    /// Queries that wait for other nodes.
    FanOut,
    /// The gateway's gets, its transactions with gets, and its acquisitions and renewals of locks.
    GatewayRead,
    /// The gateway's small writes.
    GatewayWrite,
    /// The gateway's large writes, and its gets of large values.
    GatewayLarge,
    /// The pages of the gateway's scans.
    GatewayScan,
    /// The gateway's scans of a few keys. Several at a time share their messages and ReadIndex rounds.
    GatewayShortScan,
    /// The polls of watchers, which mostly wait.
    Poll,
}

impl Work {
    /// All classes, in the order of their declaration.
    const ALL: [Self; 11] = [
        Self::Read,
        Self::Report,
        Self::Checksum,
        Self::Flush,
        Self::FanOut,
        Self::GatewayRead,
        Self::GatewayWrite,
        Self::GatewayLarge,
        Self::GatewayScan,
        Self::GatewayShortScan,
        Self::Poll,
    ];

    /// Returns the number of requests of this class that a connection may have running or queued at the node.
    pub fn connection_permits_max(self) -> usize {
        match self {
            Self::Read | Self::Report | Self::Checksum | Self::Flush | Self::FanOut | Self::GatewayScan => 2,
            Self::GatewayLarge => 4,
            Self::GatewayShortScan => 8,
            Self::GatewayRead => 128,
            Self::GatewayWrite => 256,
            Self::Poll => 4096,
        }
    }

    /// Returns the number of requests of this class that the node runs at a time, if it is limited.
    fn node_permits_max(self, reads_max: usize) -> Option<usize> {
        match self {
            Self::Flush => Some(2),
            Self::Read => Some(reads_max.min(4)),
            Self::Report | Self::Checksum => Some(4),
            Self::FanOut | Self::GatewayScan => Some(16),
            Self::GatewayShortScan => Some(32),
            // These may wait long for one group, and must not delay the requests for other groups.
            Self::GatewayRead | Self::GatewayWrite | Self::GatewayLarge | Self::Poll => None,
        }
    }
}

/// How a read was admitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReadPath {
    /// It ran at once on an async worker thread.
    Inline,
    /// It held a [`Permit`].
    Queued,
}

/// Divides a share of the node's memory, and its permits for expensive requests, among connections.
pub struct NodeQuota {
    /// The unsent replies of all connections.
    memory: Resource,
    budget: MemoryBudget,
    inline_reads: Semaphore,
    /// The group of each queued read that hangs.
    hung_reads: watch::Sender<Vec<GroupId>>,
    /// The open gRPC calls beyond those that each connection is guaranteed. It is negative for a moment if
    /// the end of one call overtakes the start of another.
    calls: AtomicIsize,
    share: Share,
    shed_at: Mutex<Option<Instant>>,
    clients: Mutex<Vec<Weak<Client>>>,
    stalls_checked_at: Mutex<Instant>,
    work: [Option<Resource>; Work::ALL.len()],
    resources: [Resource; ResourceKind::ALL.len()],
    /// The large reads that ran on async worker threads.
    large_reads: LeakyBucket,
    oversized: Mutex<Oversized>,
    /// Closes the connections while a cutover fences the cluster.
    pub fence: Fence,
    /// If set, all ports serve only the node's own account and root, and this tells who has connected.
    pub owner_only: Option<SocketOwners>,
}

/// One connection's share of a [`NodeQuota`]. Cheap to clone.
///
/// The gRPC server puts it into the extensions of every request.
#[derive(Clone)]
pub struct ClientQuota(Arc<Client>);

struct Client {
    node: Arc<NodeQuota>,
    address: Option<SocketAddr>,
    unsent: AtomicUsize,
    /// The sum of the [`Footprint`]s of its calls.
    footprint: AtomicUsize,
    calls: AtomicUsize,
    is_peer: AtomicBool,
    is_direct: AtomicBool,
    /// When the connection last made progress, and the bytes that it has received since.
    progress: Mutex<(Instant, usize)>,
    /// Held by the first of the connection's reads that wait for memory, so that only that one is woken.
    memory_queue: tokio::sync::Mutex<()>,
    evicted: AtomicBool,
    on_evicted: AtomicWaker,
    authenticated: AtomicBool,
    user: ConnectionUser,
    watches: ConnectionCap,
    work: [ConnectionCap; Work::ALL.len()],
    large_reads: LeakyBucket,
}

/// Counts as unsent replies of a connection until it is dropped.
pub struct MemoryPermit {
    client: Arc<Client>,
    bytes: usize,
    _memory: Permit,
}

/// The estimated memory of one gRPC call, until it is dropped. It includes the largest message so far,
/// because tonic's buffers do not shrink.
pub(crate) struct Footprint {
    client: Arc<Client>,
    bytes: AtomicUsize,
}

impl Footprint {
    /// Records a message of `message_bytes` in either direction.
    pub(crate) fn record_message(&self, message_bytes: usize) {
        let bytes = CALL_BYTES + message_bytes;
        let growth = bytes.saturating_sub(self.bytes.fetch_max(bytes, Ordering::AcqRel));
        self.client.footprint.fetch_add(growth, Ordering::AcqRel);
        self.client.node.shed_if_critical();
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        if self.client.calls.fetch_sub(1, Ordering::Relaxed) > CLIENT_CALLS_GUARANTEED {
            self.client.node.calls.fetch_sub(1, Ordering::Relaxed);
            self.client.release_ended_calls();
        }
        self.client.footprint.fetch_sub(*self.bytes.get_mut(), Ordering::AcqRel);
    }
}

/// Returns a node's resource of `kind`.
fn resource_of(kind: ResourceKind, budget: &MemoryBudget) -> Resource {
    let capacity = match kind {
        ResourceKind::Watches => NODE_WATCHES_MAX,
        ResourceKind::RelayedCalls => RELAYED_CALLS_MAX,
        ResourceKind::ScriptThreads => SCRIPT_THREADS,
        // Their owners enforce their capacities, and name them in each charge.
        ResourceKind::GrpcConnections
        | ResourceKind::HttpConnections
        | ResourceKind::RedisConnections
        | ResourceKind::GrpcCalls => 0,
        // These are pools of the budget, or tables that the shards count.
        ResourceKind::ConnectionBytes
        | ResourceKind::PollBytes
        | ResourceKind::WriteBytes
        | ResourceKind::TransactionBytes
        | ResourceKind::LockWaiterBytes
        | ResourceKind::ThawWaiterBytes
        | ResourceKind::RangeBytes
        | ResourceKind::Sessions
        | ResourceKind::IdempotencyBytes
        | ResourceKind::PreparedTransactions => 0,
    };
    let pool = Share::ALL.into_iter().map(|share| budget.pool(share)).find(|pool| pool.kind() == Some(kind));
    pool.cloned().unwrap_or_else(|| Resource::counted_as(kind, capacity))
}

impl Default for NodeQuota {
    fn default() -> Self {
        Self::new(&MemoryBudget::default(), Share::Connections)
    }
}

impl NodeQuota {
    /// Returns a quota whose connections use `share` of `budget`.
    pub fn new(budget: &MemoryBudget, share: Share) -> Self {
        let reads_max = (budget.limit_bytes() / LIMIT_BYTES_PER_READ).max(1);
        Self {
            inline_reads: Semaphore::new(reads_max),
            hung_reads: watch::Sender::new(Vec::new()),
            memory: budget.pool(share).clone(),
            budget: budget.clone(),
            calls: AtomicIsize::new(0),
            share,
            shed_at: Mutex::default(),
            clients: Mutex::default(),
            stalls_checked_at: Mutex::new(Instant::now()),
            work: Work::ALL.map(|work| work.node_permits_max(reads_max).map(Resource::new)),
            resources: ResourceKind::ALL.map(|kind| resource_of(kind, budget)),
            large_reads: LeakyBucket::default(),
            oversized: Mutex::default(),
            fence: Fence::default(),
            owner_only: None,
        }
    }

    /// Returns whether large reads and requests must wait.
    fn is_full(&self) -> bool {
        self.memory.used() >= self.memory.usable() || self.budget.pressure() == Pressure::Critical
    }

    /// Returns the unsent replies above which connections are closed at once.
    fn hard_max(&self) -> usize {
        self.memory.capacity().max(CLIENT_BYTES_MAX) + self.memory.usable()
    }

    /// Returns the quota of a new connection that has no remote address.
    pub fn connect(self: &Arc<Self>) -> ClientQuota {
        self.connect_from(None)
    }

    /// Returns the quota of a new connection from `address`.
    pub fn connect_from(self: &Arc<Self>, address: Option<SocketAddr>) -> ClientQuota {
        let client = Arc::new(Client {
            node: self.clone(),
            address,
            unsent: AtomicUsize::new(0),
            footprint: AtomicUsize::new(0),
            calls: AtomicUsize::new(0),
            is_peer: AtomicBool::new(false),
            is_direct: AtomicBool::new(false),
            progress: Mutex::new((Instant::now(), 0)),
            memory_queue: tokio::sync::Mutex::new(()),
            evicted: AtomicBool::new(false),
            on_evicted: AtomicWaker::new(),
            authenticated: AtomicBool::new(false),
            user: ConnectionUser::default(),
            watches: ConnectionCap::new(
                CLIENT_WATCHES_MAX,
                Some(self.resource(ResourceKind::Watches).clone()),
            ),
            work: Work::ALL.map(|work| {
                ConnectionCap::new(work.connection_permits_max(), self.work[work as usize].clone())
            }),
            large_reads: LeakyBucket::default(),
        });
        let mut clients = self.clients.lock();
        if clients.len() == clients.capacity() {
            clients.retain(|client| client.strong_count() > 0);
            let open = clients.len();
            clients.reserve(open);
        }
        clients.push(Arc::downgrade(&client));
        ClientQuota(client)
    }

    /// Returns the connections that are open and not evicted.
    fn open_clients(&self) -> Vec<Arc<Client>> {
        let clients = self.clients.lock();
        let open = clients.iter().filter_map(Weak::upgrade);
        open.filter(|client| !client.evicted.load(Ordering::Acquire)).collect()
    }

    // The replies of a connection that was evicted earlier are about to be freed, so they do not count.
    fn evict_largest(&self) {
        let clients = self.open_clients();
        if clients.iter().map(|client| client.unsent()).sum::<usize>() > self.hard_max()
            && let Some(largest) =
                clients.iter().max_by_key(|client| (client.unsent_of_user(), client.unsent()))
        {
            largest.evict();
        }
    }

    /// Returns the memory limit of the node.
    pub(crate) fn limit_bytes(&self) -> usize {
        self.budget.limit_bytes()
    }

    /// Returns the number of open gRPC calls that the connections share.
    fn calls_max(&self) -> usize {
        self.limit_bytes() / LIMIT_BYTES_PER_CALL
    }

    /// Returns the number of connections to one port that the memory limit allows.
    pub(crate) fn connections_max(&self) -> usize {
        self.limit_bytes() / LIMIT_BYTES_PER_CONNECTION
    }

    /// If the node is about to run out of memory, closes the client connections that hold more than half as
    /// much as the largest one. A connection ranks by the total of its user, unless that is unmetered.
    fn shed_if_critical(&self) {
        if self.budget.pressure() != Pressure::Critical {
            return;
        }
        {
            let mut shed_at = self.shed_at.lock();
            if shed_at.is_some_and(|at| at.elapsed() < SHED_INTERVAL) {
                return;
            }
            *shed_at = Some(Instant::now());
        }
        let mut clients = self.open_clients();
        clients.retain(|client| client.address.is_some() && !client.is_peer.load(Ordering::Relaxed));
        let held = |client: &Arc<Client>| client.unsent() + client.footprint.load(Ordering::Acquire);
        // Closing connections is of no use if something else holds the memory.
        if clients.iter().map(held).sum::<usize>() < self.limit_bytes() / 32 {
            return;
        }
        let mut users = Ledger::new();
        for client in &clients {
            flotilla_types::shares::charge(&mut users, client.user.account(), held(client) as u64);
        }
        let rank = |client: &Arc<Client>| {
            users.get(&client.user.account()).map_or(held(client), |total| *total as usize)
        };
        clients.retain(|client| held(client) > SHED_BYTES_MIN);
        let rank_max = clients.iter().map(rank).max().unwrap_or(0);
        for client in &clients {
            if rank(client) > rank_max / 2 {
                client.evict();
            }
        }
    }

    fn evict_stalled(&self) {
        let is_full = self.is_full();
        {
            let mut checked_at = self.stalls_checked_at.lock();
            if checked_at.elapsed() < STALL_CHECK_INTERVAL {
                return;
            }
            *checked_at = Instant::now();
        }
        for client in self.open_clients() {
            let has_stalled = client.progress.lock().0.elapsed() >= STALL_TIMEOUT;
            if has_stalled
                && client.unsent() > CLIENT_BYTES_GUARANTEED
                && (is_full || !client.is_within_share())
            {
                client.evict();
            }
        }
    }
}

impl Client {
    fn unsent(&self) -> usize {
        self.unsent.load(Ordering::Acquire)
    }

    /// Returns the unsent replies of all connections of this one's user, or its own if it is unmetered.
    fn unsent_of_user(&self) -> usize {
        self.node.memory.held_by(self.user.account()).max(self.unsent())
    }

    fn is_within_share(&self) -> bool {
        self.node.memory.is_within_share(self.user.account())
    }

    fn record_progress(&self, bytes: usize) {
        let mut progress = self.progress.lock();
        progress.1 += bytes;
        if progress.1 >= PROGRESS_BYTES {
            *progress = (Instant::now(), 0);
        }
    }

    fn evict(&self) {
        // The users of other shares are in this process, and have no connection to close.
        if self.node.share == Share::Connections && !self.evicted.swap(true, Ordering::AcqRel) {
            tracing::warn!(
                client = self.address.map(tracing::field::display),
                unsent_bytes = self.unsent(),
                "closing a connection whose client does not read its replies or finish its requests, because \
                 the node needs the memory"
            );
            self.on_evicted.wake();
        }
    }
}

impl ClientQuota {
    /// Returns the quota of the connection on which a gRPC request arrived.
    ///
    /// # Errors
    /// Returns `INTERNAL` if the request has not passed through a listener.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        Self::from_extensions(request.extensions())
    }

    /// Returns the quota of the connection on which an HTTP request arrived.
    ///
    /// # Errors
    /// Fails like [`Self::of`].
    pub fn from_extensions(extensions: &http::Extensions) -> Result<Self, Status> {
        let quota = extensions.get().cloned();
        quota.ok_or_else(|| Status::internal("the request has no quota; this is a bug, please report it"))
    }

    /// Returns the remote address of the connection, if it is a TCP connection.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.address
    }

    /// Returns the fence of the connection's node.
    pub fn fence(&self) -> &Fence {
        &self.0.node.fence
    }

    /// Returns a quota that shares its budgets with no other.
    pub fn standalone() -> Self {
        Arc::new(NodeQuota::default()).connect()
    }

    /// Records that a request on the connection had valid credentials. Until then, a secure node may close
    /// the connection to admit a new one.
    pub fn set_authenticated(&self) {
        self.0.authenticated.store(true, Ordering::Release);
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.0.authenticated.load(Ordering::Acquire)
    }

    /// Returns whether the connection may have another reply of `bytes` now.
    pub fn has_memory(&self, bytes: usize) -> bool {
        let own = self.0.unsent();
        own + bytes <= CLIENT_BYTES_GUARANTEED
            || own < CLIENT_BYTES_MAX.min(self.0.node.memory.capacity() / 2)
                && !self.0.node.is_full()
                && self.0.is_within_share()
    }

    /// Waits until [`ClientQuota::has_memory`]. Returns false if that takes more than a second.
    pub async fn wait_for_memory(&self, bytes: usize) -> bool {
        if self.has_memory(bytes) {
            return true;
        }
        let node = &self.0.node;
        let deadline = Instant::now() + MEMORY_WAIT_TIMEOUT;
        let wait = async {
            let _first = self.0.memory_queue.lock().await;
            loop {
                // Created before the check, so that no release is missed.
                let released = node.memory.released();
                if self.has_memory(bytes) {
                    return;
                }
                node.evict_stalled();
                let _ = timeout(STALL_CHECK_INTERVAL, released).await;
            }
        };
        timeout_at(deadline, Box::pin(wait)).await.is_ok()
    }

    /// Counts `bytes` as unsent replies, without waiting. Returns `None` if they are too few to count.
    pub fn acquire_memory(&self, bytes: usize) -> Option<MemoryPermit> {
        if bytes < COUNTED_BYTES_MIN || self.is_direct() {
            return None;
        }
        let client = self.0.clone();
        if client.unsent.fetch_add(bytes, Ordering::AcqRel) <= CLIENT_BYTES_GUARANTEED {
            *client.progress.lock() = (Instant::now(), 0);
        }
        let _memory = client.node.memory.force_acquire(client.user.account(), bytes);
        if client.node.memory.used() > client.node.hard_max() {
            client.node.evict_largest();
        }
        client.node.shed_if_critical();
        Some(MemoryPermit { client, bytes, _memory })
    }

    /// Returns `buffer`, which counts as an unsent reply until its last clone is dropped.
    pub fn track(&self, buffer: Bytes) -> Bytes {
        match self.acquire_memory(buffer.len()) {
            Some(permit) => permit.attach(buffer),
            None => buffer,
        }
    }

    /// Counts the values in a transaction's `reply` as unsent until the last of them is dropped.
    pub fn track_results(&self, reply: &mut Reply) {
        let bytes = reply.results.iter().flat_map(|result| &result.value).map(Bytes::len).sum();
        if let Some(permit) = self.acquire_memory(bytes)
            && let Some(last) = reply.results.iter_mut().rev().find_map(|result| result.value.as_mut())
        {
            *last = permit.attach(std::mem::take(last));
        }
    }

    /// Records that the connection comes from another node, so that memory pressure does not close it.
    pub(crate) fn set_peer(&self) {
        self.0.is_peer.store(true, Ordering::Relaxed);
    }

    /// Marks the quota as that of the gateway's direct calls to its own node. Their replies are not counted,
    /// because the gateway counts them against the connections of its users.
    #[must_use]
    pub fn direct(self) -> Self {
        self.0.is_direct.store(true, Ordering::Relaxed);
        self
    }

    /// Returns whether the quota is [direct](Self::direct).
    pub fn is_direct(&self) -> bool {
        self.0.is_direct.load(Ordering::Relaxed)
    }

    /// Records that the socket has carried `bytes`, so that a large transfer on a slow link is no stall.
    pub(crate) fn record_transfer(&self, bytes: usize) {
        if self.0.unsent() > CLIENT_BYTES_GUARANTEED {
            self.0.record_progress(bytes);
        }
    }

    /// Returns the right to read without queueing, unless too many reads are doing so. The worker threads are
    /// no bound, because a read that goes to the disk hands its worker to another thread.
    pub fn try_inline_read(&self) -> Option<SemaphorePermit<'_>> {
        self.0.node.inline_reads.try_acquire().ok()
    }

    /// Returns whether the node's measured memory is near its limit.
    pub fn is_under_pressure(&self) -> bool {
        self.0.node.budget.pressure() != Pressure::Normal
    }

    /// Returns whether the connection may open another gRPC call. Calls are counted, because thousands can
    /// arrive between two measurements of the memory.
    pub(crate) fn may_open_call(&self) -> bool {
        let node = &self.0.node;
        self.0.calls.load(Ordering::Relaxed) < CLIENT_CALLS_GUARANTEED
            || node.calls.load(Ordering::Relaxed) < node.calls_max() as isize
                && node.budget.pressure() != Pressure::Critical
    }

    /// Returns the footprint of a new gRPC call.
    pub(crate) fn footprint(&self) -> Arc<Footprint> {
        if self.0.calls.fetch_add(1, Ordering::Relaxed) >= CLIENT_CALLS_GUARANTEED {
            self.0.node.calls.fetch_add(1, Ordering::Relaxed);
        }
        let footprint = Footprint { client: self.0.clone(), bytes: AtomicUsize::new(0) };
        footprint.record_message(0);
        Arc::new(footprint)
    }

    /// Returns whether the connection must be closed.
    pub fn is_evicted(&self) -> bool {
        self.0.evicted.load(Ordering::Acquire)
    }

    /// Sets the task to wake when the connection must be closed.
    pub(crate) fn wake_on_eviction(&self, waker: &Waker) {
        self.0.on_evicted.register(waker);
    }

    /// Waits for a permit to run an expensive request.
    ///
    /// The caller must make progress whatever its client does, from this call until it drops the permit.
    /// Otherwise a client that does not read could keep the permit forever.
    pub async fn permit(&self, work: Work) -> Permit {
        self.0.work[work as usize].acquire(self.0.user.account()).await
    }

    /// Returns the permit for one more watch of `account`.
    ///
    /// # Errors
    /// Fails if the connection, the user or the node has its maximum of watches.
    pub fn watch_permit(&self, account: Account) -> Result<Permit, Exhausted> {
        self.0.watches.try_acquire(account)
    }

    pub(crate) fn has_watches(&self) -> bool {
        self.0.watches.is_used()
    }

    /// Returns whether this connection has recently read many large values.
    pub fn reads_large_values(&self) -> bool {
        self.0.large_reads.is_full()
    }

    /// Returns whether the connection has large requests or replies in progress, or has recently read many
    /// large values.
    pub(crate) fn moves_large_values(&self) -> bool {
        self.0.unsent() > CLIENT_BYTES_GUARANTEED || self.reads_large_values()
    }

    /// Returns whether the connection's gets must wait for permits, because it has recently read many large
    /// values, or because many connections have begun to.
    pub fn reads_need_permit(&self) -> bool {
        self.reads_large_values() || self.0.node.large_reads.is_full()
    }

    /// Records that a request has read `bytes` from storage.
    pub fn record_read(&self, bytes: usize, path: ReadPath) {
        if bytes >= LARGE_READ_BYTES {
            self.0.large_reads.add(bytes);
            if path == ReadPath::Inline {
                self.0.node.large_reads.add(bytes);
            }
        }
    }
}

impl MemoryPermit {
    /// Returns `buffer`, which keeps this permit until its last clone is dropped.
    pub fn attach(self, buffer: Bytes) -> Bytes {
        struct Counted {
            buffer: Bytes,
            _permit: MemoryPermit,
        }
        impl AsRef<[u8]> for Counted {
            fn as_ref(&self) -> &[u8] {
                &self.buffer
            }
        }
        Bytes::from_owner(Counted { buffer, _permit: self })
    }
}

impl Drop for MemoryPermit {
    fn drop(&mut self) {
        let Self { client, bytes, .. } = self;
        client.unsent.fetch_sub(*bytes, Ordering::AcqRel);
        client.record_progress(*bytes);
    }
}

/// Recent large reads, as the time at which they will have drained at `LARGE_READ_BYTES_PER_SECOND`.
#[derive(Default)]
struct LeakyBucket {
    /// Whether `empty_at` may be in the future. It saves small reads the lock and the clock.
    is_used: AtomicBool,
    empty_at: Mutex<Option<Instant>>,
}

impl LeakyBucket {
    fn add(&self, bytes: usize) {
        let mut empty_at = self.empty_at.lock();
        let now = Instant::now();
        let drain_time = Duration::from_secs_f64(bytes as f64 / LARGE_READ_BYTES_PER_SECOND);
        *empty_at = Some((empty_at.map_or(now, |at| at.max(now)) + drain_time).min(now + LARGE_READ_MEMORY));
        self.is_used.store(true, Ordering::Relaxed);
    }

    fn is_full(&self) -> bool {
        if !self.is_used.load(Ordering::Relaxed) {
            return false;
        }
        let empty_at = self.empty_at.lock();
        let level = empty_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(Instant::now()));
        self.is_used.store(!level.is_zero(), Ordering::Relaxed);
        level > LARGE_READ_BURST
    }
}
