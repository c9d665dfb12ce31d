//! One call's way through the cluster: whom to ask next, when, and when to give up.
//!
//! A call goes in *rounds*. Within a round nobody is asked twice; hints are followed at once. When there is nobody left
//! to ask, the round ends with a pause. So two nodes that name each other cost one pause per lap, not a busy loop.

mod replies;
mod select;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::ShardId;
use tokio::time::Instant;

use crate::BACKOFF;
use crate::context::ClientContext;
use crate::decision::RetryDecision;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use flotilla_env::Backoff;

/// What a call is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    Shard(ShardId),
    Controller,
}

/// How a call is to be carried out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallOptions {
    pub route: Route,
    /// A lost answer leaves the outcome unknown.
    pub is_write: bool,
    /// Any replica will do, not only the leader.
    pub any_replica: bool,
    /// How long the first attempt may take; later rounds give more.
    pub attempt_timeout: Duration,
    pub deadline: Instant,
}

/// How long the first attempt of an ordinary call may take.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Whom to ask, and until when to wait for the answer.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub gid: u64,
    pub address: Arc<str>,
    pub deadline: Instant,
    /// An earlier attempt of this call was lost on its way: it may still arrive, and after this one.
    pub maybe_duplicate: bool,
}

/// Somebody who was asked in this round and did not end the call.
struct Attempt {
    gid: u64,
    address: Arc<str>,
    /// It said something about the shard, not only about leaders.
    knows_shard: bool,
    error: Option<EndpointErrorKind>,
}

pub(crate) struct RetryState<'a> {
    context: &'a ClientContext,
    options: CallOptions,
    started: Instant,
    backoff: Backoff,
    rounds: u32,
    delay: Duration,
    /// A pause ends early when the view changes.
    wake_on_topology_change: bool,
    /// Where hints led; none: the owner by configuration and belief.
    gid: Option<u64>,
    preferred: Option<Arc<str>>,
    /// With whom of a group to begin; drawn when it is first needed.
    rotation: Option<usize>,
    attempts: Vec<Attempt>,
    /// Groups that said in this round that they do not serve the shard.
    denied_gids: Vec<u64>,
    /// The configuration below which the next earlier owner is looked for.
    owner_search_config: Option<u64>,
    /// An attempt was lost on its way: the write may have been done.
    outcome_unknown: bool,
    got_response: bool,
    last_error: String,
    endpoint_errors: BTreeMap<Arc<str>, EndpointError>,
}

impl<'a> RetryState<'a> {
    pub fn new(context: &'a ClientContext, options: CallOptions) -> Self {
        // Endpoints are asked in the order they were given, replicas in any.
        let rotation = (options.route == Route::Controller).then_some(0);
        Self {
            context,
            options,
            started: Instant::now(),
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
            last_error: String::new(),
            endpoint_errors: BTreeMap::new(),
        }
    }

    /// Whom to ask next, after whatever pause is due; none: give up.
    pub async fn next_target(&mut self) -> Option<Target> {
        loop {
            let now = self.wait().await?;
            let Some(gid) = self.target_gid() else {
                self.on_unassigned_shard();
                continue;
            };
            if let Some(address) = self.pick_replica(gid) {
                return Some(Target {
                    gid,
                    address,
                    deadline: self.attempt_deadline(now),
                    maybe_duplicate: self.outcome_unknown,
                });
            }
            if self.is_permanent_failure() {
                return None;
            }
            self.clear_stale_override(gid);
            match self.find_previous_owner(gid).await {
                Some(gid) => self.gid = Some(gid),
                None => self.end_round(Duration::ZERO),
            }
        }
    }

    /// Takes an attempt's verdict; some: the call is over.
    pub fn on_decision<T>(
        &mut self,
        target: &Target,
        decision: RetryDecision<T>,
        operation: &dyn Fn() -> String,
    ) -> Option<Result<T, ClientError>> {
        match decision {
            RetryDecision::Done(response) => {
                self.on_success(target);
                return Some(Ok(response));
            }
            RetryDecision::Refused { code, gid, message } => {
                let refused = ClientError::Refused { operation: operation(), code, gid, message };
                return Some(Err(self.refusal_error(refused, operation())));
            }
            RetryDecision::AdminRefused { code, message } => {
                return Some(Err(self.refusal_error(ClientError::Admin { code, message }, operation())));
            }
            RetryDecision::WrongLeader { hint, reason } => self.on_wrong_leader(target, &hint, reason),
            RetryDecision::WrongGroup { hint, config, reason } => {
                self.on_wrong_group(target, &hint, config, reason)
            }
            RetryDecision::RetryLater { after, try_other_replica, reason } => {
                if try_other_replica {
                    self.context.topology.clear_leader(target.gid, &target.address);
                }
                self.on_response(target, reason, true);
                self.end_round(after);
            }
            RetryDecision::Unknown { reason } => {
                self.on_response(target, reason, false);
                self.outcome_unknown |= self.options.is_write;
                self.context.topology.clear_leader(target.gid, &target.address);
            }
            RetryDecision::Failed(failure) => self.on_endpoint_error(target, failure),
        }
        None
    }

    /// The error to end with.
    pub fn into_error(self, operation: String) -> ClientError {
        let after = self.started.elapsed();
        if self.outcome_unknown {
            return ClientError::Unknown { operation, after, last_error: self.last_error };
        }
        if self.context.env.spawner.token().is_cancelled() {
            return ClientError::Stopped;
        }
        if self.is_permanent_failure() {
            return self.into_permanent_error();
        }
        match self.got_response {
            true => ClientError::Timeout { operation, after, last_error: self.last_error },
            false => ClientError::Unreachable { after, tried: self.endpoint_errors.into_values().collect() },
        }
    }
}
