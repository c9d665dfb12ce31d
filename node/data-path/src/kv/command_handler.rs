//! Routes a client's command to the local replica of its group, and retries it if an election or a handoff is
//! about to complete.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::command::Write;
use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{Code, CommandRequest, Consistency, Holder, IdempotencyKey, Op, Reply, WriteId};
use flotilla_raft_store::{DiskPressure, Group};
use flotilla_resources::memory::Share;
use flotilla_server::auth::Caller;
use flotilla_server::metrics::{Operation, Outcome};
use flotilla_server::quota::ClientQuota;
use flotilla_shardkv::ShardKv;
use flotilla_types::keys::RESERVED_MESSAGE;
use flotilla_types::shares::Account;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::REQUEST_BYTES_MIN;
use super::lock_queue::hide_key_locked;
use super::parked::{ParkState, ParkedRequests, wait_for_thaw};
use super::read::is_get;
use super::reply::{denied, invalid, timed_out, wrong_leader};
use super::test_hooks::TestHooks;
use crate::NodeContext;

/// The timeout of a request that does not set one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(5);
/// The longest timeout that a request may set.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How many tenths of its timeout a request may spend on waiting for locks and on retries.
pub(super) const WAIT_TENTHS: u32 = 9;

/// Executes clients' commands on this node's replicas, and coordinates their transactions. Cheap to clone.
#[derive(Clone)]
pub struct CommandHandler {
    pub(crate) context: Arc<NodeContext>,
    parked: ParkedRequests,
    pub(super) hooks: TestHooks,
    /// The quota of the connection that this clone serves; see [`CommandHandler::for_request`].
    pub(super) quota: ClientQuota,
    /// The size of the largest value that this clone's client wants from a get or a scan.
    pub(super) value_bytes_max: usize,
    /// The caller whom this clone serves. Every key is denied until [`CommandHandler::for_request`] sets it.
    pub(super) caller: Caller,
}

/// A valid command whose group has a replica on this node.
#[derive(Clone)]
pub(super) struct RoutedCommand {
    /// Identifies the command on its stream.
    pub tag: u64,
    pub group: Group<ShardKv>,
    pub shard: ShardId,
    pub id: Option<WriteId>,
    pub idempotency_key: Option<IdempotencyKey>,
    pub account: Account,
    pub holder: Option<Holder>,
    pub op: Op,
    pub consistency: Consistency,
    pub timeout_ms: u32,
    pub received_at: Instant,
    pub deadline: Instant,
    /// The reply to the current attempt of a write, once it is known.
    pub reply: Option<Reply>,
    /// For [`TestHooks`] only: the key's version before the current attempt.
    pub version_before: Option<u64>,
}

impl RoutedCommand {
    pub fn gid(&self) -> GroupId {
        self.group.id().gid
    }

    /// Takes the reply to the current attempt. Without one, the outcome is unknown.
    pub fn take_reply(&mut self) -> Reply {
        self.reply.take().unwrap_or_else(|| timed_out(self.gid()))
    }

    /// Returns the command for the log.
    pub fn to_write(&self, now_ms: u64) -> Write {
        let op = Some(self.op.clone());
        let idempotency_key = self.idempotency_key.clone();
        Write {
            shard: self.shard.get(),
            id: self.id,
            op,
            now_ms,
            idempotency_key,
            commit: None,
            account: self.account,
        }
    }

    /// Returns when `tenths` of the command's timeout have passed.
    pub fn time_at(&self, tenths: u32) -> Instant {
        self.received_at + timeout(self.timeout_ms) * tenths / 10
    }

    /// Returns when the command stops waiting, so that its client gets a refusal instead of a timeout.
    pub fn wait_deadline(&self) -> Instant {
        self.time_at(WAIT_TENTHS)
    }

    pub fn is_write(&self) -> bool {
        !self.op.is_read_only()
    }
}

impl CommandHandler {
    /// Creates a handler that denies every key; see [`Self::for_request`].
    pub fn new(context: Arc<NodeContext>) -> Self {
        Self {
            parked: ParkedRequests::default(),
            hooks: TestHooks { node: context.identity.node, faults: context.env.failpoints.clone() },
            quota: ClientQuota::standalone(),
            value_bytes_max: usize::MAX,
            caller: Caller::without_rights(),
            context,
        }
    }

    /// Returns a handler that acts for the caller of `request`, and counts its work against the quota of that
    /// connection.
    ///
    /// # Errors
    /// Fails if the request has not passed a listener, which sets its caller and its quota.
    pub fn for_request<T>(&self, request: &tonic::Request<T>) -> Result<Self, tonic::Status> {
        Ok(Self {
            quota: ClientQuota::of(request)?,
            value_bytes_max: super::read::value_bytes_max(request),
            caller: Caller::of(request)?,
            ..self.clone()
        })
    }

    /// Executes one command of a unary RPC. A write waits for a short freeze to end.
    pub async fn command(&self, request: CommandRequest) -> Reply {
        let mut routed = match self.route(0, request, Instant::now()) {
            Ok(routed) => routed,
            Err(refusal) => return refusal,
        };
        loop {
            let reply = self.execute(&mut routed).await;
            if !self.wait_for_short_freeze(&routed, &reply).await {
                self.record_command(&routed, &reply, Instant::now());
                return reply;
            }
        }
    }

    /// Waits for the thaw if a short freeze is the reason for `reply`, and returns whether to retry.
    async fn wait_for_short_freeze(&self, routed: &RoutedCommand, reply: &Reply) -> bool {
        if reply.code() != Code::ReadOnly || reply.retry_after_ms == 0 {
            return false;
        }
        if !routed.group.machine().is_frozen() {
            // Another group of a transaction is frozen, and nothing here signals its thaw.
            let retry_at = Instant::now() + Duration::from_millis(reply.retry_after_ms);
            sleep_until(retry_at.min(routed.wait_deadline())).await;
        }
        Instant::now() < routed.wait_deadline() && self.park_until_thaw(routed).await
    }

    /// Parks a write until its group thaws, and returns whether to retry it.
    async fn park_until_thaw(&self, routed: &RoutedCommand) -> bool {
        let bytes = routed.op.footprint().max(REQUEST_BYTES_MIN);
        let pool = self.context.env.memory.pool(Share::ThawWaits);
        let Ok(_permit) = super::shares::try_acquire(pool, routed.account, bytes) else { return false };
        wait_for_thaw(&routed.group, routed.deadline).await
    }

    /// Records the final reply to a command, which was ready at `now`.
    pub(super) fn record_command(&self, routed: &RoutedCommand, reply: &Reply, now: Instant) {
        // A full disk is reported by itself, with other advice.
        let is_disk_full = || routed.group.node_under_disk_pressure(DiskPressure::Full).is_some();
        if !reply.is_outcome() && routed.is_write() && !is_disk_full() {
            self.context.refused_writes.record(routed.gid(), reply, now);
        }
        if let Some(operation) = Operation::of(&routed.op) {
            self.record(routed.group.id().gid, operation, Outcome::of_reply(reply), now - routed.received_at);
        }
    }

    /// Records a request that has been answered. Every command and scan passes through here once.
    pub(super) fn record(&self, gid: GroupId, operation: Operation, outcome: Outcome, elapsed: Duration) {
        self.context.request_metrics.record(operation, outcome, elapsed);
        if elapsed >= flotilla_server::metrics::SLOW_REQUEST {
            let gid = gid.get();
            let seconds = elapsed.as_secs_f64();
            let operation = operation.name();
            let outcome = outcome.name();
            tracing::warn!(
                event = "slow_request",
                gid,
                operation,
                outcome,
                seconds,
                "a slow {operation} request to group {gid} took {seconds:.1} s, and its outcome is {outcome}"
            );
        }
    }

    /// Authorises and validates a command, and finds its replica and shard. The caller reads the clock, so
    /// that the commands of one message share a reading.
    pub(super) fn route(
        &self,
        tag: u64,
        request: CommandRequest,
        now: Instant,
    ) -> Result<RoutedCommand, Reply> {
        let operation = request.op.as_ref().and_then(Operation::of);
        self.try_route(tag, request, now).inspect_err(|refusal| {
            if let Some(operation) = operation {
                self.context.request_metrics.record(operation, Outcome::of_reply(refusal), Duration::ZERO);
            }
        })
    }

    fn try_route(&self, tag: u64, request: CommandRequest, now: Instant) -> Result<RoutedCommand, Reply> {
        let consistency = request.consistency();
        let CommandRequest { gid, id, op, timeout_ms, idempotency_key, account, holder, .. } = request;
        let gid = GroupId(gid);
        // This comes first, so that any node denies the command and the client need not find the leader.
        op.iter().try_for_each(|op| self.caller.check_op(op)).map_err(|status| denied(gid, &status))?;
        if !self.caller.is_node() && op.as_ref().is_some_and(Op::is_internal) {
            return Err(invalid(gid, &format!("{RESERVED_MESSAGE}, and set no internal field")));
        }
        let id = id.map(|id| WriteId { client: self.caller.scope_id(id.client), ..id });
        // Only a node, on behalf of its gateway's caller, may name the user.
        let idempotency_key = idempotency_key.map(|key| match self.caller.is_node() {
            true => key,
            false => IdempotencyKey { user: self.caller.name().to_owned(), ..key },
        });
        let group = self.group(gid)?;
        let no_key = || invalid(gid, "the operation has no key");
        let op = op.ok_or_else(no_key)?;
        if is_nested(&op) {
            return Err(invalid(gid, "transactions cannot be nested: put the operations in the outer one"));
        }
        op.large_txn().map_or(Ok(()), |txn| self.admit_large(&group, txn))?;
        let key = op.primary_key().ok_or_else(no_key)?;
        let shard = match self.context.topology.shard_count() {
            0 => return Err(self.not_hosted(gid)),
            shards => shard_of_key(key, shards),
        };
        let deadline = now + timeout(timeout_ms);
        let reply = None;
        let version_before = None;
        Ok(RoutedCommand {
            tag,
            group,
            shard,
            id,
            idempotency_key,
            account: self.caller.account_for(account),
            holder: holder.filter(|_| self.caller.is_node()),
            op,
            consistency,
            timeout_ms,
            received_at: now,
            deadline,
            reply,
            version_before,
        })
    }

    /// Executes a routed command on its own, until it has a final reply or its deadline passes.
    pub(super) async fn execute(&self, routed: &mut RoutedCommand) -> Reply {
        let gid = routed.gid();
        let deadline = routed.deadline;
        let reply = timeout_at(deadline, self.execute_despite_expiry(routed)).await.ok();
        self.hooks.on_reply(reply.map_or_else(|| timed_out(gid), hide_key_locked))
    }

    /// Returns the local replica of a group, or the redirect for a client that asked the wrong node.
    pub(super) fn group(&self, gid: GroupId) -> Result<Group<ShardKv>, Reply> {
        self.context.replicas.shard_group(gid).ok_or_else(|| self.not_hosted(gid))
    }

    fn not_hosted(&self, gid: GroupId) -> Reply {
        if gid == GroupId::CONTROLLER {
            let message = "the request names no group: set gid to the group that serves the key's shard, or \
                           call flotilla.v1.Kv, which finds that group itself";
            return invalid(gid, message);
        }
        if let Some(leader) = self.context.replicas.last_leader(gid) {
            return wrong_leader(gid, Some(leader));
        }
        let node = self.context.identity.node;
        let registry = self.context.topology.current().registry;
        let message = match registry.group(gid.get()) {
            _ if self.context.topology.waiting_reason().is_some() => {
                format!("node {node} is not part of the cluster yet: `flotilla status` shows why")
            }
            None => format!("node {node} knows no group {gid}: `flotilla status` lists the groups"),
            Some(record) if record.has_replica_on(node.get()) => {
                format!(
                    "the replica of group {gid} on node {node} is not running: `flotilla status` shows why"
                )
            }
            Some(_) => {
                format!("node {node} hosts no replica of group {gid}: retry on one of the group's nodes")
            }
        };
        Reply { gid: gid.get(), ..Reply::refused(Code::WrongLeader, message) }
    }

    /// Attempts a command, and again after each election or handoff for which it is worth waiting.
    pub(super) async fn execute_with_retry(&self, routed: &mut RoutedCommand) -> Reply {
        let _ticket = match self.wait_if_reserved(routed).await {
            Ok(ticket) => ticket,
            Err(refusal) => return refusal,
        };
        self.wait_if_throttled(routed).await;
        let mut state = ParkState::default();
        loop {
            let mut reply = self.attempt(routed).await;
            // A shard of the transaction has left the group, so it now needs a coordinator.
            if reply.code() == Code::OutDated && Instant::now() < routed.wait_deadline() {
                continue;
            }
            if !is_transient(&reply) || Instant::now() >= routed.wait_deadline() {
                if !routed.is_write() {
                    self.context.watches.report_polls(&routed.op, &mut reply);
                }
                return reply;
            }
            if reply.code() == Code::WrongLeader
                && let Some(next) = routed.group.pending_leader()
            {
                return wrong_leader(routed.gid(), Some(next));
            }
            // The refusal says that nothing was applied, which a timeout would not.
            let should_retry = Box::pin(self.park(routed, reply.code(), &mut state));
            if timeout_at(routed.wait_deadline(), should_retry).await != Ok(true) {
                return reply;
            }
        }
    }

    /// Delays a write to a moving shard whose copy cannot keep up with its writers.
    async fn wait_if_throttled(&self, routed: &RoutedCommand) {
        if let Some(OpKind::Txn(txn)) = &routed.op.kind {
            Box::pin(self.throttle_txn(routed.gid(), txn, routed.deadline)).await;
        } else if routed.is_write() {
            self.context.moves.write_throttle.wait(routed.gid(), routed.shard, routed.deadline).await;
        }
    }

    async fn attempt(&self, routed: &mut RoutedCommand) -> Reply {
        if routed.op.kind.as_ref().is_some_and(is_get) {
            self.get(routed).await
        } else if self.needs_coordinator(routed) {
            Box::pin(self.coordinate(routed)).await
        } else if super::quota::reads_and_writes(&routed.op) {
            self.write_with_gets(routed).await
        } else {
            self.write_single(routed).await
        }
    }

    /// Parks a command after a [transient](is_transient) `refusal`, and returns whether to retry it.
    async fn park(&self, routed: &RoutedCommand, refusal: Code, state: &mut ParkState) -> bool {
        if refusal == Code::WrongLeader {
            return self.parked.wait_for_leader(&routed.group, state).await;
        }
        let handoffs = &self.context.moves.handoffs;
        self.parked.wait_for_shard(&routed.group, routed.shard, handoffs, routed.is_write(), state).await
    }
}

/// Whether a leader election or a handoff may turn this refusal into a success. Nothing was applied.
pub(super) fn is_transient(reply: &Reply) -> bool {
    matches!(reply.code(), Code::WrongGroup | Code::NotReady | Code::WrongLeader)
}

/// Returns the time limit of a request. A `timeout_ms` of 0 selects the default.
pub(super) fn timeout(timeout_ms: u32) -> Duration {
    let requested = Duration::from_millis(timeout_ms.into());
    if requested.is_zero() { TIMEOUT_DEFAULT } else { requested.min(TIMEOUT_MAX) }
}

// A command is nested more deeply in the log than on the wire, so a nested transaction might be committed and
// then exceed the decoder's recursion limit. It must be rejected before it is proposed.
fn is_nested(op: &Op) -> bool {
    let is_txn = |op: &Op| matches!(op.kind, Some(OpKind::Txn(_)));
    matches!(&op.kind, Some(OpKind::Txn(txn)) if txn.ops().any(is_txn))
}
