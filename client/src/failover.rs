//! Fast failover from an unresponsive leader.
//!
//! When a process exits, its connections close and the client notices immediately. When a host loses power or
//! network, or a process stalls, requests just get no reply. The followers elect a new leader after about a
//! second, which is sooner than the attempt would time out.
//!
//! So once a node has been silent for [`SILENCE_THRESHOLD`], the client probes the other replicas with
//! `ListLeaders`. It abandons an attempt only when another replica reports that it leads the group, because
//! resending to a leader that is merely slow would add to its load. A stale read sent to an unresponsive
//! follower is abandoned in the same way, since other replicas can serve it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::ListLeadersRequest;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Response, Status};

use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::retry::AttemptTarget;
use crate::retry_loop::{large_rpc, rpc};

/// The time without a reply after which the other replicas are probed. It is longer than almost every write
/// and shorter than the election timeout.
pub(crate) const SILENCE_THRESHOLD: Duration = Duration::from_millis(300);
/// The timeout of one round of probes. It is short, so that another unresponsive node does not delay the next
/// round.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const CONCURRENT_PROBES_MAX: usize = 64;
/// The least time between two probes for the RPCs that wait for one replica.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// For how long the result of a probe is kept.
const PROBE_AGE_MAX: Duration = Duration::from_secs(10);

/// Lets the RPCs that wait for one replica share their probes. Otherwise, the probes of many slow watches
/// would overload the process, and so keep those watches slow.
#[derive(Default)]
pub(crate) struct LeaderProbes(Mutex<BTreeMap<SilentReplica, ProbeTimes>>);

/// A gid and the address of a node.
type SilentReplica = (u64, Arc<str>);

#[derive(Default)]
struct ProbeTimes {
    /// When the latest probe began.
    latest: Option<Instant>,
    /// When the latest probe that found another leader began.
    successful: Option<Instant>,
}

/// Returns whether a probe that began after `since` has found another leader than `target`. Sends one, unless
/// that is known or another RPC has just done so.
async fn is_superseded(context: &ClientContext, target: &AttemptTarget, since: Instant) -> bool {
    let replica = (target.gid, target.address.clone());
    let now = Instant::now();
    {
        let mut probes = context.leader_probes.0.lock();
        let times = probes.entry(replica.clone()).or_default();
        if times.successful > Some(since) {
            return true;
        }
        if times.latest.is_some_and(|at| now < at + PROBE_INTERVAL_MIN) {
            return false;
        }
        times.latest = Some(now);
        probes.retain(|_, times| times.latest.is_some_and(|at| now < at + PROBE_AGE_MAX));
    }
    let is_found = !find_new_leaders(context, &target.address, BTreeSet::from([target.gid])).await.is_empty();
    if is_found {
        context.leader_probes.0.lock().entry(replica).or_default().successful = Some(now);
    }
    is_found
}

/// Returns whether a probe is due. The first is due after [`SILENCE_THRESHOLD`], and each later one when the
/// silence has grown by another 25%.
pub(crate) fn should_probe(silence: Duration, last_probe: Option<Instant>) -> bool {
    silence >= SILENCE_THRESHOLD && last_probe.is_none_or(|last_probe| last_probe.elapsed() * 5 >= silence)
}

/// Probes the replicas of `gids` other than the node at `silent`. Returns the groups for which a leader was
/// found, and caches that leader.
pub(crate) async fn find_new_leaders(
    context: &ClientContext,
    silent: &str,
    gids: BTreeSet<u64>,
) -> BTreeSet<u64> {
    let others = gids.iter().flat_map(|gid| context.topology.candidates(*gid));
    let others: BTreeSet<_> = others.filter(|address| **address != *silent).collect();
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let probes = others.into_iter().map(|address| async move {
        let target = AttemptTarget::new(0, address, deadline);
        let led_gids = list_leaders(context, &target).await.unwrap_or_default();
        (target.address, led_gids)
    });
    let mut responses = stream::iter(probes).buffer_unordered(CONCURRENT_PROBES_MAX);
    // Stop at the first node that leads any of the groups. The next probe finds the other leaders.
    while let Some((address, led_gids)) = responses.next().await {
        let found: BTreeSet<u64> = led_gids.into_iter().filter(|gid| gids.contains(gid)).collect();
        if !found.is_empty() {
            found.iter().for_each(|gid| context.topology.set_leader(*gid, &address));
            return found;
        }
    }
    BTreeSet::new()
}

/// Returns the groups that the target node leads.
pub(crate) async fn list_leaders(
    context: &ClientContext,
    target: &AttemptTarget,
) -> Result<Vec<u64>, EndpointError> {
    let request = context.connections.request(ListLeadersRequest {}, target.remaining());
    Ok(rpc(target, context.connections.kv(&target.address)?.list_leaders(request)).await?.gids)
}

/// Awaits a unary RPC to a group's leader until the target's deadline, or until a probe finds that
/// another replica is the leader.
pub(crate) fn rpc_to_leader<T>(
    context: &ClientContext,
    target: &AttemptTarget,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> impl Future<Output = Result<T, EndpointError>> {
    long_poll_to_leader(context, target, Duration::ZERO, call)
}

/// Like [`rpc_to_leader`], for a call that the leader may hold for `wait`. Only silence after that counts.
pub(crate) async fn long_poll_to_leader<T>(
    context: &ClientContext,
    target: &AttemptTarget,
    wait: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    let silent_since = Instant::now() + wait;
    tokio::select! {
        biased;
        response = large_rpc(context, target, call) => response,
        failure = wait_until_superseded(context, target, silent_since) => Err(failure),
    }
}

/// Waits until a probe finds that another replica has replaced the target as the leader, and returns the
/// error for the request that the target has not answered.
pub(crate) async fn wait_until_superseded(
    context: &ClientContext,
    target: &AttemptTarget,
    silent_since: Instant,
) -> EndpointError {
    sleep_until(silent_since + SILENCE_THRESHOLD).await;
    while !Box::pin(is_superseded(context, target, silent_since)).await {
        sleep(silent_since.elapsed() / 4).await;
    }
    superseded_error(&target.address)
}

/// Returns the error for a request to an unresponsive node whose group has a new leader.
pub(crate) fn superseded_error(silent: &str) -> EndpointError {
    EndpointError::sent(
        silent,
        EndpointErrorKind::TimedOut,
        "no reply, and another replica is now the leader",
    )
}
