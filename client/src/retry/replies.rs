//! Updates the retry state and the topology cache from the outcome of an attempt.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::Hint;

use super::{Attempt, AttemptTarget, GroupHealth, RetryState, Route};
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;

impl RetryState<'_> {
    pub(super) fn on_success(&self, target: &AttemptTarget) {
        let topology = &self.context.topology;
        if !self.options.any_replica {
            topology.set_leader(target.gid, &target.address);
            topology.clear_no_quorum(target.gid);
        }
        match self.options.route {
            Route::Shard(shard) => topology.set_serving_group(shard, target.gid),
            Route::Controller => topology.record_answer(&target.address),
        }
    }

    /// Returns `refused`, or [`ClientError::Unknown`] if an earlier attempt may have been applied or may
    /// still be.
    pub(super) fn refusal_error(&self, refused: ClientError, operation: String) -> ClientError {
        if !self.outcome_unknown {
            return refused;
        }
        ClientError::Unknown { operation, after: self.started.elapsed(), last_error: refused.to_string() }
    }

    pub(super) fn on_response(&mut self, target: &AttemptTarget, reason: String, health: GroupHealth) {
        self.got_response = true;
        let topology = &self.context.topology;
        topology.record_answer(&target.address);
        let is_advertised = || topology.view().registry.nodes.iter().any(|it| *it.address == *target.address);
        self.reached_node =
            self.reached_node || !topology.endpoints.contains(&target.address) || is_advertised();
        self.endpoint_errors.remove(&target.address);
        self.last_error = format!("{}: {reason}", target.address);
        if health == GroupHealth::Working && !self.options.any_replica {
            topology.clear_no_quorum(target.gid);
        }
        self.record_attempt(target, health, None);
    }

    pub(super) fn on_wrong_leader(&mut self, target: &AttemptTarget, hint: &Hint, reason: String) {
        self.on_response(target, reason, GroupHealth::Unknown);
        let topology = &self.context.topology;
        match self.hint_address(hint) {
            Some(leader) if leader != target.address => {
                topology.set_leader(target.gid, &leader);
                self.preferred = Some(leader);
            }
            _ => topology.clear_leader(target.gid, &target.address),
        }
    }

    pub(super) fn on_wrong_group(
        &mut self,
        target: &AttemptTarget,
        hint: &Hint,
        config: u64,
        reason: String,
    ) {
        self.on_response(target, reason, GroupHealth::Working);
        let Route::Shard(shard) = self.options.route else { return };
        let topology = &self.context.topology;
        topology.on_redirect(shard, target.gid, hint.gid, config);
        self.denied_gids.push(target.gid);
        let next = if hint.gid != 0 { Some(hint.gid) } else { topology.owner(shard) };
        match next.filter(|gid| !self.denied_gids.contains(gid)) {
            Some(gid) => {
                topology.set_serving_group(shard, gid);
                self.preferred = self.hint_address(hint);
                self.gid = Some(gid);
            }
            // The groups redirect to each other, or no shard owner is known. A move or config change is
            // probably in progress, so back off.
            None => {
                if hint.gid != 0 {
                    let first = target.gid.min(hint.gid);
                    let second = target.gid.max(hint.gid);
                    self.set_cause(format!(
                        "shard {shard} is moving between groups {first} and {second}, and neither serves it \
                         until the handoff ends; `flotilla status` shows why the move is stuck"
                    ));
                }
                self.end_round(Duration::ZERO);
                self.wake_on_topology_change = hint.gid == 0;
            }
        }
    }

    pub(super) fn on_endpoint_error(&mut self, target: &AttemptTarget, failure: EndpointError) {
        self.outcome_unknown |= failure.sent && self.options.is_write;
        self.last_error = failure.to_string();
        self.record_attempt(target, GroupHealth::Unknown, Some(failure.kind));
        // The last attempt may have had too little time to learn why the endpoint is unreachable.
        let is_cut_short =
            failure.kind == EndpointErrorKind::TimedOut && target.deadline >= self.options.deadline;
        let earlier = self.endpoint_errors.get(&target.address).map(|earlier| earlier.kind);
        if !is_cut_short || earlier != Some(EndpointErrorKind::Unreachable) {
            self.endpoint_errors.insert(target.address.clone(), failure);
        }
        let topology = &self.context.topology;
        topology.clear_leader(target.gid, &target.address);
        topology.record_failure(&target.address);
        // The node's address or the group's replicas may have changed.
        topology.refresh_needed.notify_one();
    }

    /// Records why a working group cannot serve the call, for the error if the call times out.
    pub(super) fn set_cause(&mut self, cause: String) {
        self.cause = Some((self.rounds, cause));
        self.held_in_gid = None;
    }

    fn record_attempt(
        &mut self,
        target: &AttemptTarget,
        health: GroupHealth,
        error: Option<EndpointErrorKind>,
    ) {
        if !self.tried_gids.contains(&target.gid) {
            self.tried_gids.push(target.gid);
        }
        self.attempts.push(Attempt { gid: target.gid, address: target.address.clone(), health, error });
    }

    fn hint_address(&self, hint: &Hint) -> Option<Arc<str>> {
        if hint.address.is_empty() {
            return self.context.topology.view().address(hint.node);
        }
        Some(hint.address.as_str().into())
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::Environment;
    use flotilla_proto::kv_v1::Consistency;
    use tokio::time::Instant;

    use super::*;
    use crate::context::ClientContext;
    use crate::controller::call_options;

    #[tokio::test(start_paused = true)]
    async fn attempt_that_the_deadline_cuts_short_does_not_hide_a_refused_connection() {
        let context = ClientContext::new(Environment::real(), vec!["a:1".to_owned()], None);
        let now = Instant::now();
        let deadline = now + Duration::from_secs(5);
        for (attempt_deadline, expected) in
            [(deadline, EndpointErrorKind::Unreachable), (now, EndpointErrorKind::TimedOut)]
        {
            let mut retry = RetryState::new(&context, call_options(Consistency::Stale, deadline));
            let target = AttemptTarget::new(0, "a:1".into(), attempt_deadline);
            for kind in [EndpointErrorKind::Unreachable, EndpointErrorKind::TimedOut] {
                retry.on_endpoint_error(&target, EndpointError::unsent("a:1", kind, "failed"));
            }
            let error = retry.into_error("a query".to_owned());
            let ClientError::Unreachable { tried, .. } = &error else { panic!("{error}") };
            assert_eq!(tried[0].kind, expected);
        }
    }
}
