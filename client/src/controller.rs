//! Queries the controller for configs and the registry.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{QueryRequest, QueryResponse, ShardConfig, WatchConfigRequest};
use flotilla_proto::kv_v1::Consistency;
use flotilla_types::ShardId;
use tokio::time::Instant;

use crate::attempt::{AttemptOutcome, redirect_to_leader};
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::retry::{ATTEMPT_TIMEOUT, AttemptTarget, CallOptions, Route};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};
use crate::topology::TopologyView;

/// The timeout of the first attempt of a stale query. It is short, because any other node can serve the
/// query.
const STALE_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of earlier configs that one search for a shard's previous owner examines.
const OWNER_SEARCH_CONFIGS_MAX: u64 = 16;

/// The controller's `Query` RPC.
pub(crate) struct QueryCall {
    pub request: QueryRequest,
}

impl QueryCall {
    /// Creates a query for the latest config and registry, unless `context` has them already. During an
    /// outage every client repeats it, so it must be cheap.
    fn newer(context: &ClientContext, consistency: Consistency) -> Self {
        let TopologyView { config, registry } = context.topology.view();
        let known = WatchConfigRequest { config: config.num, revision: registry.revision, deltas: false };
        let known = (!config.shards.is_empty() && !registry.cluster.is_empty()).then_some(known);
        let stale = consistency == Consistency::Stale;
        Self { request: QueryRequest { num: None, registry: true, stale, known } }
    }
}

impl RetryableRequest for QueryCall {
    type Response = QueryResponse;

    fn describe(&self) -> String {
        match self.request.num {
            Some(num) => format!("the query for config {num}"),
            None => "the query for the latest config".to_owned(),
        }
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<QueryResponse> {
        match self.send(context, target).await {
            Ok(response) => self.classify(context, target, response),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}

impl QueryCall {
    async fn send(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<QueryResponse, EndpointError> {
        let mut client = context.connections.ctrl(&target.address)?;
        let request = context.connections.request(self.request, target.remaining());
        rpc(target, client.query(request)).await
    }

    fn classify(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
        response: QueryResponse,
    ) -> AttemptOutcome<QueryResponse> {
        if let Some(leader) = response.leader {
            context.topology.set_controllers(&leader.controllers);
            return redirect_to_leader(leader);
        }
        if self.request.known.is_some() && response.registry.is_none() {
            return AttemptOutcome::Done(response);
        }
        let bootstrapped = response.registry.as_ref().is_some_and(|registry| !registry.cluster.is_empty());
        if self.request.registry && !bootstrapped {
            let reason = "the cluster is not initialised yet; if it is new, run flotilla init".to_owned();
            return AttemptOutcome::RetryLater { after: Duration::ZERO, try_other_replica: true, reason };
        }
        let cluster_check = response.registry.as_ref().map_or(Ok(()), |it| context.check_cluster(it));
        match cluster_check {
            Ok(()) => AttemptOutcome::Done(response),
            Err(detail) => AttemptOutcome::Failed(EndpointError::unsent(
                &target.address,
                EndpointErrorKind::WrongCluster,
                detail,
            )),
        }
    }
}

/// Returns the call options for a read-only request to the controller.
pub(crate) fn call_options(consistency: Consistency, deadline: Instant) -> CallOptions {
    let stale = consistency == Consistency::Stale;
    let attempt_timeout = if stale { STALE_ATTEMPT_TIMEOUT } else { ATTEMPT_TIMEOUT };
    CallOptions {
        route: Route::Controller,
        is_write: false,
        any_replica: stale,
        follows_cutover: false,
        attempt_timeout,
        deadline,
        limit: deadline,
    }
}

/// Fetches the latest config and registry into the topology cache. Any replica may serve a stale query.
pub(crate) async fn refresh_topology(
    context: &ClientContext,
    consistency: Consistency,
    deadline: Instant,
) -> Result<(), ClientError> {
    let query = QueryCall::newer(context, consistency);
    let response = call_with_retry(context, &query, call_options(consistency, deadline)).await?;
    // This cannot fail: `QueryCall::classify` has already checked the cluster id.
    drop(context.update_topology(&response));
    Ok(())
}

/// Finds the latest config before `start_config` in which `shard` had a different owner than in config
/// `start_config`. Returns that config's number and the shard owner's gid.
pub(crate) async fn find_previous_owner(
    context: &ClientContext,
    shard: ShardId,
    start_config: u64,
    deadline: Instant,
) -> Option<(u64, u64)> {
    let mut owner = None;
    for num in (start_config.saturating_sub(OWNER_SEARCH_CONFIGS_MAX)..=start_config).rev() {
        let earlier = fetch_config(context, num, deadline).await?.owner(shard).get();
        match owner {
            None => owner = Some(earlier),
            Some(owner) if earlier != owner && earlier != 0 => return Some((num, earlier)),
            Some(_) => {}
        }
    }
    None
}

/// Returns config `num` from the cache, or else fetches it from any controller replica.
async fn fetch_config(context: &ClientContext, num: u64, deadline: Instant) -> Option<Arc<ShardConfig>> {
    let view = context.topology.view();
    if view.config.num == num {
        return Some(view.config);
    }
    if let Some(config) = context.topology.old_config(num) {
        return Some(config);
    }
    let query = QueryCall { request: QueryRequest { num: Some(num), stale: true, ..Default::default() } };
    let response = call_with_retry(context, &query, call_options(Consistency::Stale, deadline)).await.ok()?;
    let config = Arc::new(response.config?);
    context.topology.cache_config(config.clone());
    Some(config)
}
