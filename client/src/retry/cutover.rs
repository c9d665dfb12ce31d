//! Makes a call wait while its cluster is fenced, and moves it to the [successor](crate::successor).

use std::time::Duration;

use flotilla_proto::ctrl_v1::Fence;
use flotilla_proto::kv_v1::Code;
use flotilla_types::cluster_version::SECOND;

use super::{AttemptTarget, GroupHealth, RetryState, Route};
use crate::context::ClientContext;
use crate::error::ClientError;

/// The shortest delay between two attempts of a call that waits for the end of a cutover.
const FENCE_POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
/// How long a call waits for the successor to be pushed, before it asks the controller.
const PUSH_TIMEOUT: Duration = Duration::from_millis(500);

impl<'a> RetryState<'a> {
    /// Returns the context of the cluster that gets the next attempt.
    pub fn context(&self) -> &'a ClientContext {
        self.context
    }

    /// Returns the context of the next cluster, if the call has to go on there.
    pub fn successor(&self) -> Option<&'a ClientContext> {
        self.context.succession.next.get().filter(|_| self.options.follows_cutover)
    }

    /// Routes the call by `key`, because the cluster may have another number of shards than its predecessor.
    pub fn route_by(&mut self, key: &[u8]) {
        if let Some(shard) = self.context.topology.view().shard(key) {
            self.options.route = Route::Shard(shard);
        }
    }

    /// Goes on in `successor`. An earlier attempt may have been applied before the fence.
    pub fn move_to(&mut self, successor: &'a ClientContext, key: &[u8]) {
        let Self { started, outcome_unknown, options, .. } = *self;
        *self = Self { started, outcome_unknown, rounds: 1, ..Self::new(successor, options) };
        self.route_by(key);
    }

    /// Returns the error that names the cluster's successor, if that is known.
    pub fn replaced_error(&self, operation: String) -> Option<ClientError> {
        let Fence { successor, endpoints } = self.context.topology.view().registry.fence.clone()?;
        (!endpoints.is_empty()).then_some(ClientError::Replaced { operation, successor, endpoints })
    }

    /// Plans another attempt after the fence has refused one, or returns the error that ends the call.
    pub(super) fn on_fenced(
        &mut self,
        target: &AttemptTarget,
        message: String,
        operation: String,
    ) -> Option<ClientError> {
        let view = self.context.topology.view();
        // A cutover by release 0.1.0 has stored no addresses, and its fenced source stays at version 1.
        let lacks_addresses = |fence: &Fence| !fence.successor.is_empty() && fence.endpoints.is_empty();
        let can_follow =
            view.config.cluster_version >= SECOND && !view.registry.fence.iter().any(lacks_addresses);
        if !self.options.follows_cutover || !can_follow {
            let replaced = self.replaced_error(operation.clone());
            let gid = target.gid;
            return replaced.or(Some(ClientError::Refused { operation, code: Code::Fenced, gid, message }));
        }
        let failure = self.context.succession.error.lock().clone();
        let last_error = match failure {
            Some(error @ ClientError::Tls { .. }) => return Some(error),
            Some(error) => {
                format!("a cutover has replaced the cluster, but its successor is unusable: {error}")
            }
            None => "a cutover has fenced the cluster and is not done; see `flotilla status`".to_owned(),
        };
        // The node that pushes the topology may be cut off from the controller.
        let is_named = view.registry.fence.iter().any(|fence| !fence.endpoints.is_empty());
        if !is_named && self.started.elapsed() >= PUSH_TIMEOUT {
            self.context.topology.refresh_needed.notify_one();
        }
        self.on_response(target, last_error.clone(), GroupHealth::Working);
        if self.wait_for_thaw(FENCE_POLL_INTERVAL_MIN) {
            return None;
        }
        Some(ClientError::Timeout { operation, after: self.started.elapsed(), last_error, no_quorum: false })
    }
}
