//! The retry state of one call: which node to try next, how long to wait, and which error to return.
//!
//! A call proceeds in *rounds*. Within a round, each replica is tried at most once and redirects are followed
//! without delay. When no untried replica remains, the round ends with a jittered exponential backoff. Two
//! nodes that redirect to each other therefore cause one backoff per cycle, not a busy loop. The attempt
//! timeout doubles with each round. It starts again while a slow transfer makes progress.
//!
//! During a shard move, the config already names the target group while the source group still serves the
//! shard. The target normally redirects to the source. If the target is down or has no leader, the call looks
//! up the shard's previous owner in older configs.
//!
//! Once an attempt of a write gets no definite reply, the call can end only in success or in
//! [`ClientError::Unknown`], because that attempt may be applied at any time.
//!
//! A call without a total time limit fails early if its group has lost its quorum and nothing was applied.
//!
//! The last attempt before a timeout is often a redirect or a refused connection, which explains nothing. The
//! error therefore prefers a report of a missing quorum, and then a recent reason that the group has given.

mod cutover;
mod replies;
mod select;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::progress::Deadline;
use flotilla_proto::kv_v1::Code;
use flotilla_types::ShardId;
use tokio::time::Instant;

use crate::BACKOFF;
use crate::attempt::AttemptOutcome;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::{ClientError, unreachable_advice};
use flotilla_env::Backoff;
pub use select::poll_withdrawn;

/// The destination of a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Shard(ShardId),
    Controller,
}

/// The routing and timeout options of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallOptions {
    pub route: Route,
    /// Whether the request changes state, so that a lost reply makes its outcome unknown.
    pub is_write: bool,
    /// Whether a follower may serve the request.
    pub any_replica: bool,
    /// Whether the call waits while the cluster is fenced, and leaves the cluster once it has a successor.
    pub follows_cutover: bool,
    /// The timeout of each attempt in the first round. It doubles in each later round.
    pub attempt_timeout: Duration,
    pub deadline: Instant,
    /// The latest time to which slow transfers may postpone `deadline`.
    pub limit: Instant,
}

/// The default attempt timeout in the first round.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How late a timer may fire in a process that is running.
const TIMER_DELAY_MAX: Duration = Duration::from_secs(1);

/// The destination and deadline of one attempt.
#[derive(Clone, Debug)]
pub struct AttemptTarget {
    /// The group that gets the request, or 0 for the controller.
    pub gid: u64,
    /// The address of the node.
    pub address: Arc<str>,
    /// When the attempt times out.
    pub deadline: Instant,
    /// The latest time to which slow transfers may postpone `deadline`.
    pub limit: Instant,
    /// Whether an earlier attempt of this call got no definite reply. That attempt may still arrive, even
    /// after this one.
    pub maybe_duplicate: bool,
    /// For a [long poll](crate::rpc::LeaderCall::poll_time), how long this node may be asked to wait.
    pub poll_time: Duration,
}

/// What an unsuccessful attempt has shown about its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum GroupHealth {
    /// The group redirected to another group, or asked for a later retry.
    Working,
    /// The replica has no quorum.
    NoQuorum,
    /// The attempt ended with a leader redirect, a timeout or a failed RPC.
    Unknown,
}

/// An unsuccessful attempt in the current round.
struct Attempt {
    gid: u64,
    address: Arc<str>,
    health: GroupHealth,
    error: Option<EndpointErrorKind>,
}

pub(crate) struct RetryState<'a> {
    context: &'a ClientContext,
    options: CallOptions,
    started: Instant,
    attempt_started: Instant,
    backoff: Backoff,
    rounds: u32,
    delay: Duration,
    /// Whether a topology update ends the next delay early.
    wake_on_topology_change: bool,
    /// The group that redirects have led to. `None` means the shard's owner in the topology cache.
    gid: Option<u64>,
    preferred: Option<Arc<str>>,
    /// The index of the first replica to try. It is chosen at random on first use and advances each round.
    rotation: Option<usize>,
    attempts: Vec<Attempt>,
    /// The groups that replied in this round that they do not serve the shard.
    denied_gids: Vec<u64>,
    /// The config number from which the next search for a previous shard owner goes backwards.
    owner_search_config: Option<u64>,
    /// Whether an attempt of a write got no definite reply, so the write may have been applied.
    outcome_unknown: bool,
    got_response: bool,
    /// Whether a node has responded at its advertised address, as opposed to only at one of the endpoints.
    reached_node: bool,
    last_error: String,
    /// The latest reason that a working group has given for not serving the call, and its round.
    cause: Option<(u32, String)>,
    /// The group that has given `cause`, if that is a key which another request holds.
    held_in_gid: Option<u64>,
    /// The groups at which an attempt has failed.
    tried_gids: Vec<u64>,
    endpoint_errors: BTreeMap<Arc<str>, EndpointError>,
}

impl<'a> RetryState<'a> {
    pub fn new(context: &'a ClientContext, options: CallOptions) -> Self {
        // Controller candidates are tried in list order. Shard replicas start at a random index.
        let rotation = (options.route == Route::Controller).then_some(0);
        let started = Instant::now();
        Self {
            context,
            options,
            started,
            attempt_started: started,
            backoff: BACKOFF,
            rounds: 0,
            delay: Duration::ZERO,
            wake_on_topology_change: false,
            gid: None,
            preferred: None,
            rotation,
            attempts: Vec::new(),
            denied_gids: Vec::new(),
            owner_search_config: None,
            outcome_unknown: false,
            got_response: false,
            reached_node: false,
            last_error: String::new(),
            cause: None,
            held_in_gid: None,
            tried_gids: Vec::new(),
            endpoint_errors: BTreeMap::new(),
        }
    }

    /// Waits for any pending backoff and returns the next target, or `None` if the call must fail.
    pub async fn next_target(&mut self) -> Option<AttemptTarget> {
        loop {
            let now = self.wait().await?;
            let Some(gid) = self.target_gid() else {
                self.on_unassigned_shard();
                continue;
            };
            if let Some(address) = self.pick_replica(gid) {
                self.attempt_started = now;
                return Some(AttemptTarget {
                    gid,
                    address,
                    deadline: self.attempt_deadline(now),
                    limit: self.options.limit,
                    maybe_duplicate: self.outcome_unknown,
                    poll_time: Duration::ZERO,
                });
            }
            if self.is_permanent_failure() {
                return None;
            }
            self.clear_stale_override(gid);
            match self.find_previous_owner(gid).await {
                Some(gid) => self.gid = Some(gid),
                None if self.should_fail_early() => return None,
                None => self.end_round(Duration::ZERO),
            }
        }
    }

    /// Records the outcome of an attempt. Returns the call's result if the call is finished, or `None` to
    /// retry.
    pub fn on_outcome<T>(
        &mut self,
        target: &AttemptTarget,
        outcome: AttemptOutcome<T>,
        operation: &dyn Fn() -> String,
    ) -> Option<Result<T, ClientError>> {
        match outcome {
            AttemptOutcome::Done(response) => {
                self.on_success(target);
                return Some(Ok(response));
            }
            AttemptOutcome::Refused { code: Code::PermissionDenied, message: detail, .. }
            | AttemptOutcome::Failed(EndpointError {
                kind: EndpointErrorKind::Denied,
                sent: false,
                detail,
                ..
            }) => {
                let denied = ClientError::Denied { endpoint: target.address.to_string(), detail };
                return Some(Err(self.refusal_error(denied, operation())));
            }
            AttemptOutcome::Refused { code: Code::Fenced, message, .. } => {
                let error = self.on_fenced(target, message, operation())?;
                return Some(Err(self.refusal_error(error, operation())));
            }
            AttemptOutcome::Refused { code, gid, message } => {
                let refused = ClientError::Refused { operation: operation(), code, gid, message };
                return Some(Err(self.refusal_error(refused, operation())));
            }
            AttemptOutcome::AdminRefused { code, message } => {
                return Some(Err(self.refusal_error(ClientError::Admin { code, message }, operation())));
            }
            AttemptOutcome::WrongLeader { hint, reason } => self.on_wrong_leader(target, &hint, reason),
            AttemptOutcome::WrongGroup { hint, config, reason } => {
                self.on_wrong_group(target, &hint, config, reason)
            }
            AttemptOutcome::RetryLater { after, try_other_replica, reason } => {
                if try_other_replica {
                    self.context.topology.clear_leader(target.gid, &target.address);
                }
                self.on_response(target, reason, GroupHealth::Working);
                self.set_cause(self.last_error.clone());
                self.end_round(after);
            }
            AttemptOutcome::KeyHeld { after, reason } => {
                self.on_response(target, reason, GroupHealth::Working);
                self.set_cause(self.last_error.clone());
                self.held_in_gid = Some(target.gid);
                self.end_round(after);
            }
            AttemptOutcome::Frozen { after, gid, message } => {
                self.on_response(target, message.clone(), GroupHealth::Working);
                if !self.wait_for_thaw(after) {
                    let code = Code::ReadOnly;
                    let refused = ClientError::Refused { operation: operation(), code, gid, message };
                    return Some(Err(self.refusal_error(refused, operation())));
                }
            }
            AttemptOutcome::Unknown { reason } => {
                self.on_response(target, reason, GroupHealth::Unknown);
                self.outcome_unknown |= self.options.is_write;
                self.context.topology.try_last(&target.address);
                self.context.topology.clear_leader(target.gid, &target.address);
            }
            AttemptOutcome::NoQuorum { hint, is_outcome_unknown, reason } => {
                self.outcome_unknown |= is_outcome_unknown && self.options.is_write;
                self.context.topology.set_no_quorum(target.gid, reason.clone());
                self.on_wrong_leader(target, &hint, reason);
                if let Some(attempt) = self.attempts.last_mut() {
                    attempt.health = GroupHealth::NoQuorum;
                }
            }
            AttemptOutcome::Failed(failure) => self.on_endpoint_error(target, failure),
        }
        None
    }

    /// Postpones the call's deadline after a failed attempt, so that neither a slow transfer nor a pause of
    /// this process uses up the time for the next one. `replication_time` is zero for a small request.
    pub fn exclude_transfer_time(&mut self, target: &AttemptTarget, replication_time: Duration) {
        // A small request that was answered in time has not waited for the transfers on its connection.
        if replication_time.is_zero() && Instant::now() <= target.deadline {
            return;
        }
        let start = self.attempt_started;
        let observed = self.context.connections.last_progress(&target.address);
        // A write that may have been proposed gets the time for its replication once.
        let replicated = self.outcome_unknown.then(|| Instant::now().min(self.started + replication_time));
        // A timer that fires this late shows that the process was stopped, which says nothing about the node.
        let timer = target.deadline_from(start).after(observed);
        let resumed = Some(Instant::now()).filter(|now| *now > timer + TIMER_DELAY_MAX);
        let deadline = Deadline { start, at: self.options.deadline, limit: self.options.limit };
        self.options.deadline = deadline.after(observed.max(replicated).max(resumed));
    }

    /// Returns an endpoint that answers, if the call has failed to reach any of the advertised addresses that
    /// it tried.
    fn only_reachable_endpoint(&self) -> Option<String> {
        let topology = &self.context.topology;
        let is_silent = |error: &EndpointError| {
            matches!(error.kind, EndpointErrorKind::Unreachable | EndpointErrorKind::TimedOut)
        };
        let mut advertised =
            self.endpoint_errors.values().filter(|it| !topology.endpoints.contains(&it.endpoint)).peekable();
        let is_cut_off = !self.reached_node && advertised.peek().is_some() && advertised.all(is_silent);
        topology.answering_endpoint().filter(|_| is_cut_off).map(|endpoint| endpoint.to_string())
    }

    /// Returns the error for a call for which `next_target` returned `None`.
    pub fn into_error(mut self, operation: String) -> ClientError {
        let after = self.started.elapsed();
        let mut gids = self.tried_gids.iter().copied().chain(self.target_gid());
        let report = gids.find_map(|gid| self.context.topology.no_quorum(gid));
        let no_quorum = report.is_some();
        let answering = self.only_reachable_endpoint().filter(|_| !no_quorum);
        // A cause is out of date if a whole round has passed without it.
        let cause = self.cause.take().filter(|(round, _)| round + 1 >= self.rounds).map(|(_, cause)| cause);
        let held_in_gid = self.held_in_gid.filter(|_| cause.is_some() && !no_quorum);
        if let Some(cause) = report.or(cause) {
            self.last_error = cause;
        }
        if self.outcome_unknown {
            let advice =
                answering.as_ref().map(|_| format!("; {}", unreachable_advice(answering.as_deref())));
            let last_error = self.last_error + &advice.unwrap_or_default();
            return ClientError::Unknown { operation, after, last_error };
        }
        if self.context.env.spawner.token().is_cancelled() {
            return ClientError::Stopped;
        }
        if self.is_permanent_failure() {
            return self.into_permanent_error();
        }
        if let Some(gid) = held_in_gid.filter(|_| self.context.is_embedded) {
            return ClientError::Refused {
                operation,
                code: Code::KeyReserved,
                gid,
                message: self.last_error,
            };
        }
        match no_quorum || (self.got_response && answering.is_none()) {
            true => ClientError::Timeout { operation, after, last_error: self.last_error, no_quorum },
            false => {
                let gid = self.tried_gids.first().copied().filter(|gid| *gid != 0);
                let tried = self.endpoint_errors.into_values().collect();
                ClientError::Unreachable { after, tried, gid, answering_endpoint: answering }
            }
        }
    }
}
