//! `flotilla ctl log-level`: shows or changes the log filter of running nodes.

use anyhow::Result;
use flotilla_node::logging::Filter;
use flotilla_proto::monitor_v1::{GetLogFilterRequest, SetLogFilterRequest};
use flotilla_types::NodeId;
use futures::{StreamExt, stream};
use serde_json::json;

use crate::table::{self, table};
use crate::{GlobalArgs, exit, monitor, output, probe};

/// Arguments of `flotilla ctl log-level`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The levels are off, error, warn, info, debug and trace. A bare level applies to Flotilla; \
        name a library, as in info,openraft=debug, to see its lines. The change lasts until the node \
        restarts, and needs no quorum. The audit log stays on."
)]
pub struct LogLevelArgs {
    /// New filter, such as debug or info,flotilla_node=debug. `default` restores the one that the node
    /// started with [default: change nothing]
    #[arg(value_parser = parse_filter)]
    filter: Option<String>,
    /// Only on this node [default: every node]
    #[arg(long, value_name = "NODE")]
    node: Option<NodeId>,
}

/// Returns the filter as `SetLogFilter` takes it.
fn parse_filter(text: &str) -> Result<String, String> {
    match text {
        "default" => Ok(String::new()),
        _ => Filter::parse_at_run_time(text).map(|_| text.to_owned()),
    }
}

/// Runs `flotilla ctl log-level`. It changes the nodes that answer, and fails if there are others.
pub async fn run(global: &GlobalArgs, args: &LogLevelArgs) -> Result<()> {
    for target in Filter::unknown_targets(args.filter.as_deref().unwrap_or_default()) {
        output::stderr_line(format_args!(
            "warning: {target} is not a known log target, so it may match no line; Flotilla's targets start \
             with flotilla_, as in flotilla_node"
        ));
    }
    let view = probe::cluster_view(global).await?;
    let env = global.environment();
    let selected = view.nodes.iter().filter(|it| args.node.is_none_or(|node| it.node == node.get()));
    let cluster = view.cluster.parse().ok();
    let calls = selected.map(async |node| {
        let result = match args.filter.clone() {
            Some(filter) => monitor::call(global, &env, cluster, node, SetLogFilterRequest { filter }).await,
            None => monitor::call(global, &env, cluster, node, GetLogFilterRequest {}).await,
        };
        (node, result)
    });
    let results: Vec<_> = stream::iter(calls).buffered(monitor::CALLS_MAX).collect().await;
    if let Some(node) = args.node.filter(|_| results.is_empty()) {
        return Err(exit::failure(format!("node {node} does not exist: see `flotilla status`")));
    }
    let mut filters = Vec::new();
    let mut errors = Vec::new();
    for (node, result) in &results {
        match result {
            Ok(response) => filters.push((node.node, &response.filter)),
            Err(reason) => {
                errors.push(format!("node {} ({}) was left out: {reason}", node.node, node.address))
            }
        }
    }
    if filters.is_empty() {
        results.iter().filter_map(|(_, it)| it.as_ref().err()).try_for_each(exit::stop_if_denied)?;
    }
    if global.json {
        let nodes: Vec<_> = filters.iter().map(|(node, it)| json!({ "node": node, "filter": it })).collect();
        output::json(&json!({ "nodes": nodes, "errors": errors }))?;
    } else if !filters.is_empty() {
        let mut rows = table(["node", "filter"]);
        for (node, filter) in filters {
            rows.add_row(vec![node.to_string(), filter.clone()]);
        }
        output::raw(&[table::render(&rows).as_bytes()])?;
    }
    if errors.is_empty() { Ok(()) } else { Err(exit::failure(errors.join("; "))) }
}
