//! `flotilla ctl compact`: gives back the space of deleted data now, on one node after another.

use anyhow::Result;
use flotilla_admin::FailedCall;
use flotilla_types::{GroupId, NodeId};
use serde_json::json;

use crate::probe::{self, ProbedNode};
use crate::progress::Progress;
use crate::table::{self, format_bytes, table};
use crate::{GlobalArgs, exit, output};

/// Compacts the replicas of `gid`, or all, on `node` or on every node, and prints the nodes' sizes.
pub async fn run(global: &GlobalArgs, gid: Option<GroupId>, node: Option<NodeId>) -> Result<()> {
    let view = probe::cluster_view(global).await?;
    let gid = gid.map(GroupId::get);
    let node = node.map(NodeId::get);
    let hosts = |node, gid| view.registry.group(gid).is_some_and(|group| group.has_replica_on(node));
    let is_selected = |probed: &&ProbedNode| {
        node.is_none_or(|node| probed.node == node) && gid.is_none_or(|gid| hosts(probed.node, gid))
    };
    let selected: Vec<&ProbedNode> = view.nodes.iter().filter(is_selected).collect();
    if selected.is_empty() {
        return Err(exit::failure(match (gid, node) {
            (Some(gid), Some(node)) => {
                format!("group {gid} has no replica on node {node}: see `flotilla status`")
            }
            (Some(gid), None) => format!("group {gid} does not exist: see `flotilla status`"),
            (None, _) => {
                format!("node {} does not exist: see `flotilla ctl nodes`", node.unwrap_or_default())
            }
        }));
    }
    let prober = probe::prober(global);
    let progress = Progress::count(Some(selected.len() as u64));
    let mut sizes = Vec::new();
    let mut errors = Vec::new();
    for ProbedNode { node, address, status } in selected {
        progress.set_label(format!("node {node}"));
        let result = match status {
            Ok(_) => prober.compact(address, gid).await,
            Err(reason) => Err(FailedCall::unreachable(format!("it is unreachable: {reason}"))),
        };
        result.as_ref().err().map_or(Ok(()), exit::stop_if_denied)?;
        let failures =
            result.as_ref().map_or_else(|reason| vec![reason.to_string()], |done| done.errors.clone());
        errors.extend(failures.iter().map(|reason| format!("cannot compact node {node}: {reason}")));
        sizes.extend(result.map(|done| (*node, [done.before_bytes, done.after_bytes, done.free_bytes])));
        progress.advance(1);
    }
    drop(progress);
    if global.json {
        let node = |(node, [before, after, free]): &(u64, [u64; 3])| json!({ "node": node, "before_bytes": before, "after_bytes": after, "free_bytes": free });
        output::json(&json!({ "nodes": sizes.iter().map(node).collect::<Vec<_>>(), "errors": errors }))?;
    } else {
        let mut rows = table(["node", ">before", ">after", ">free"]);
        for (node, bytes) in sizes {
            rows.add_row([node.to_string()].into_iter().chain(bytes.map(format_bytes)).collect::<Vec<_>>());
        }
        output::raw(&[table::render(&rows).as_bytes()])?;
    }
    if errors.is_empty() { Ok(()) } else { Err(exit::failure(errors.join("; "))) }
}
