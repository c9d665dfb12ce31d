//! Decides whether the source of a standby may still be running, before a promotion without `force`.
//!
//! The lack of recent points does not show that it is lost: it may have turned them off, or be unable to
//! write them. So the source must not have announced their end, and none of its nodes may
//! answer.

use std::time::Duration;

use flotilla_client::rpc::{RpcClient, with_timeout};
use flotilla_client::{EndpointError, EndpointErrorKind};
use flotilla_dump::{Point, PointSource};
use flotilla_env::net::ConnectionClass;
use flotilla_node_base::options::PEER_PORT_OFFSET;
use flotilla_objstore::{ObjstoreError, Target};
use flotilla_proto::ctrl_v1::NodeRecord;
use flotilla_proto::duration::format_time_millis;
use flotilla_proto::kv_v1::GetStatusRequest;
use futures::future::join_all;

use crate::BackupContext;

/// For how long after two missed points the source still counts as running. It covers a failover there.
const SOURCE_SILENCE_MS: u64 = 20_000;
/// How long a node of the source gets to answer.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns why the source may still be running, if it may. `last` is the last point that it has written.
///
/// # Errors
/// Fails if `target`, the continuous backup, cannot be read.
pub(super) async fn why_running(
    context: &BackupContext,
    target: &Target,
    last: &Point,
) -> Result<Option<String>, ObjstoreError> {
    let answering = match last.source.as_ref().filter(|_| last.cutover == 0) {
        Some(source) => answering_node(context, source).await,
        None => None,
    };
    let mut advice = "";
    let reason = if last.cutover == 0 && target.has_end(last.chain).await? {
        "it turned its continuous backup off".to_owned()
    } else if let Some(address) = answering {
        advice = ". If that node is of a new installation, stop it and repeat this";
        format!("a node answers at its address {}", address.escape_debug())
    } else if let Err(message) = check_points_have_stopped(last, context.env.clock.now_ms()) {
        return Ok(Some(message));
    } else if target.has_promotion_at(last).await? {
        let message = "another standby was promoted at the backup's last point, so both would accept writes; if \
                       that one is down for good, add --force";
        return Ok(Some(message.to_owned()));
    } else if last.source.is_none() {
        "its release does not record where to ask it".to_owned()
    } else {
        return Ok(None);
    };
    Ok(Some(format!(
        "the source may still be running: {reason}. Both clusters would accept writes, and this one lacks those \
         since {}. If it runs, use `flotilla migration cutover`, which needs its continuous backup. If it is \
         lost, keep it down and add --force{advice}",
        format_time_millis(last.time_ms)
    )))
}

/// Fails if `last`, the last point that the source has written, suggests that another cluster is writable.
fn check_points_have_stopped(last: &Point, now_ms: u64) -> Result<(), String> {
    if last.cutover != 0 {
        let message = "a cutover has fenced the source, so another cluster may be serving its clients; if none \
                       is, finish `flotilla migration cutover`, or keep the source down and add --force";
        return Err(message.to_owned());
    }
    let silence_ms = last.interval_ms.saturating_mul(2).saturating_add(SOURCE_SILENCE_MS);
    match last.time_ms.saturating_add(silence_ms).saturating_sub(now_ms) {
        0 => Ok(()),
        left_ms => Err(format!(
            "the source may still be running: it wrote a point at {}. If it runs, use `flotilla migration \
             cutover`, or both clusters would accept writes. If it is lost, repeat this in {} s, or add --force",
            format_time_millis(last.time_ms),
            left_ms.div_ceil(1000)
        )),
    }
}

/// Returns an address of `source` at which a node answers, so that its clients may be served there.
async fn answering_node<'a>(context: &BackupContext, source: &'a PointSource) -> Option<&'a String> {
    let registry = context.topology.current().registry;
    // In another network, the source's names may be those of this cluster's nodes.
    let is_own = |address: &String| registry.nodes.iter().any(|node| has_address(node, address));
    let addresses: Vec<_> =
        source.addresses.iter().filter(|it| !is_own(it)).take(PointSource::ADDRESSES_MAX).collect();
    let probes: Vec<_> = addresses.iter().map(|address| answers(context, address)).collect();
    let answered = join_all(probes).await;
    addresses.into_iter().zip(answered).find_map(|(address, is_answered)| is_answered.then_some(address))
}

/// Returns whether `node` advertises the client address `address`, or has it behind a forwarded port.
fn has_address(node: &NodeRecord, address: &str) -> bool {
    let beside_peer_port = || {
        let (host, port) = node.peer_address.rsplit_once(':')?;
        Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_sub(PEER_PORT_OFFSET)?))
    };
    node.address == address || beside_peer_port().is_some_and(|own| own == address)
}

/// Returns whether a node of any cluster answers. It refuses the call, because that is a node's and goes to a
/// client port, which unlike a peer port is often reachable from another cluster.
async fn answers(context: &BackupContext, address: &str) -> bool {
    use EndpointErrorKind::{Busy, Denied, Incompatible, PeerPort, Tls, WrongCluster};
    let Ok(node) = RpcClient::connect(&context.direct, address, ConnectionClass::Client, None) else {
        return false;
    };
    let Err(status) = with_timeout(PROBE_TIMEOUT, node.call(GetStatusRequest { gid: Some(0) })).await else {
        return true;
    };
    let kind = EndpointError::from_status(address, &status).kind;
    matches!(kind, Busy | Denied | Incompatible | PeerPort | Tls | WrongCluster)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_have_stopped_once_they_are_overdue_unless_the_source_was_fenced() {
        let point = Point { time_ms: 100_000, interval_ms: 5000, ..Point::default() };
        assert!(check_points_have_stopped(&point, 90_000).unwrap_err().contains("in 40 s"));
        assert!(check_points_have_stopped(&point, 129_999).unwrap_err().contains("in 1 s"));
        assert_eq!(check_points_have_stopped(&point, 130_000), Ok(()));
        let fenced = Point { cutover: 1, ..point };
        assert!(check_points_have_stopped(&fenced, u64::MAX).unwrap_err().contains("has fenced"));
    }
}
