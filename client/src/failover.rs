//! Whom to turn to when a leader falls silent.
//!
//! A process that ends is noticed by its connections. A machine that loses its power or its network just does not
//! answer, nor does a process that stands still; its followers elect another leader after a second or so. So once a node has been
//! silent for a while, the others are asked what they lead by now. Until one of them leads the group, a request stays
//! where it is: a leader that is merely slow would only get slower by being asked again. A follower that was asked for a
//! stale read is left likewise: others can answer that.

use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

use flotilla_proto::kv_v1::ListLeadersRequest;
use futures::stream::{self, StreamExt};
use tokio::time::{Instant, sleep};
use tonic::{Response, Status};

use crate::call::rpc;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::retry::Target;

/// How long a node may be silent before others are asked: longer than nearly any write takes, shorter than it takes to
/// replace a leader that says nothing.
const SILENCE_THRESHOLD: Duration = Duration::from_millis(300);
/// How long others may take to say what they lead: one that is silent, too, must not hold up the next question.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// How many are asked at once.
const CONCURRENT_PROBES_MAX: usize = 64;

/// Whether it is time to ask others: once a silence is unusual, and again whenever it has become a quarter longer.
pub(crate) fn should_probe(silence: Duration, last_probe: Option<Instant>) -> bool {
    silence >= SILENCE_THRESHOLD && last_probe.is_none_or(|last_probe| last_probe.elapsed() * 5 >= silence)
}

/// Asks the other replicas of some groups once. Says which of the groups one of them leads, and remembers it.
pub(crate) async fn find_new_leaders(
    context: &ClientContext,
    silent: &str,
    gids: BTreeSet<u64>,
) -> BTreeSet<u64> {
    let others = gids.iter().flat_map(|gid| context.topology.candidates(*gid));
    let others: BTreeSet<_> = others.filter(|address| **address != *silent).collect();
    let deadline = Instant::now() + PROBE_TIMEOUT;
    let probes = others.into_iter().map(|address| async move {
        let target = Target { gid: 0, address, deadline, maybe_duplicate: false };
        let led_gids = list_leaders(context, &target).await.unwrap_or_default();
        (target.address, led_gids)
    });
    let mut responses = stream::iter(probes).buffer_unordered(CONCURRENT_PROBES_MAX);
    // The first that leads any will do: whoever else took over is found the next time.
    while let Some((address, led_gids)) = responses.next().await {
        let found: BTreeSet<u64> = led_gids.into_iter().filter(|gid| gids.contains(gid)).collect();
        if !found.is_empty() {
            found.iter().for_each(|gid| context.topology.set_leader(*gid, &address));
            return found;
        }
    }
    BTreeSet::new()
}

/// The groups that a node leads.
async fn list_leaders(context: &ClientContext, target: &Target) -> Result<Vec<u64>, EndpointError> {
    let request = context.connections.request(ListLeadersRequest {}, target.remaining());
    Ok(rpc(target, context.connections.kv(&target.address)?.list_leaders(request)).await?.gids)
}

/// Waits for a unary call to a shard group's leader: as long as the target is given, or until another replica leads.
pub(crate) async fn rpc_to_leader<T>(
    context: &ClientContext,
    target: &Target,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, EndpointError> {
    let started = Instant::now();
    let leader_probe = async {
        let mut delay = SILENCE_THRESHOLD;
        loop {
            sleep(delay).await;
            if !find_new_leaders(context, &target.address, BTreeSet::from([target.gid])).await.is_empty() {
                return superseded_error(&target.address);
            }
            delay = started.elapsed() / 4;
        }
    };
    tokio::select! {
        biased;
        response = rpc(target, call) => response,
        failure = leader_probe => Err(failure),
    }
}

/// What requests to a silent node come to when their group has another leader.
pub(crate) fn superseded_error(silent: &str) -> EndpointError {
    EndpointError::sent(silent, EndpointErrorKind::TimedOut, "no answer, and another replica leads by now")
}
