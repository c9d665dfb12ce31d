//! The summary that `flotilla up` prints when the cluster is ready.

use std::path::Path;

use anyhow::Result;
use flotilla_proto::format::agree;
use serde_json::json;

use super::node::{LocalNode, log_file};
use crate::GlobalArgs;
use crate::cluster_dir::ClusterDir;
use crate::endpoints::{self, DEFAULT_ENDPOINTS};
use crate::output;
use crate::table::{self, table};

/// The flags with which redis-cli and etcdctl use the certificates that `client.env` names.
const TLS_FLAGS: &str = r#" --cacert "$FLOTILLA_CA_CERT" --cert "$FLOTILLA_CERT" --key "$FLOTILLA_KEY""#;

/// Prints the nodes of the cluster and some commands to try.
pub fn print(global: &GlobalArgs, dir: &ClusterDir, nodes: &[LocalNode], detached: bool) -> Result<()> {
    if global.json {
        return print_json(dir, nodes);
    }
    let record = &dir.record;
    let mut rows = table([">node", "gRPC", "HTTP", "Redis", "etcd", ">pid", "log"]);
    for local in nodes {
        rows.add_row([
            local.node.to_string(),
            local.ports.grpc.to_string(),
            local.ports.http.to_string(),
            local.ports.redis.to_string(),
            local.etcd.map_or("none".to_owned(), |address| address.to_string()),
            local.process().1.pid().to_string(),
            relative_path(&log_file(&dir.node_dir(local.node))),
        ]);
    }
    let noun = agree(nodes, "node", "nodes");
    output::line(format_args!(
        "cluster {} is up: {} {noun}, {} shards, in {}\n\n{}\ndashboard: {}\n\ntry:\n{}",
        record.cluster,
        record.nodes,
        record.shards,
        relative_path(dir.path()),
        table::render(&rows),
        dashboard_url(dir, nodes).unwrap_or_default(),
        suggested_commands(dir, nodes, detached)
    ))
}

/// Returns the URL of the first node's dashboard. Every node serves the same one.
fn dashboard_url(dir: &ClusterDir, nodes: &[LocalNode]) -> Option<String> {
    let scheme = if dir.record.secure { "https" } else { "http" };
    Some(format!("{scheme}://{}/", nodes.first()?.ports.http))
}

fn suggested_commands(dir: &ClusterDir, nodes: &[LocalNode], detached: bool) -> String {
    let program = std::env::args().next().unwrap_or_else(|| "flotilla".to_owned());
    let mut text = String::new();
    let default = endpoints::parse(DEFAULT_ENDPOINTS).map(|endpoints| endpoints.0).unwrap_or_default();
    if dir.record.secure {
        let file = relative_path(&dir.client_env());
        // The shell would search its PATH for a name without a slash.
        let file = if file.contains('/') { file } else { format!("./{file}") };
        text += &format!("  . {}\n", super::secure::quote(&file));
    } else if !nodes.iter().any(|local| default.contains(&local.ports.grpc.to_string())) {
        text += &format!("  export FLOTILLA_ENDPOINTS={}\n", super::suggested_endpoints(dir));
    }
    for command in ["put greeting hello", "get greeting", "status", "ctl query"] {
        text += &format!("  {program} {command}\n");
    }
    if let Some(first) = nodes.first() {
        let tls = if dir.record.secure { format!(" --tls{TLS_FLAGS}") } else { String::new() };
        text += &format!("  redis-cli -p {}{tls} get greeting\n", first.ports.redis.port());
    }
    if let Some(address) = nodes.iter().find_map(|local| local.etcd) {
        let (scheme, tls) = if dir.record.secure { ("https://", TLS_FLAGS) } else { ("", "") };
        text += &format!("  etcdctl --endpoints {scheme}{address}{tls} put greeting hello\n");
    }
    let dir_flag = if is_default_dir(dir.path()) {
        String::new()
    } else {
        format!(" --dir {}", relative_path(dir.path()))
    };
    match detached {
        true => text + &format!("  {program} down{dir_flag}"),
        false => text + "\nCtrl-C stops the cluster; its data is kept.",
    }
}

fn is_default_dir(path: &Path) -> bool {
    relative_path(path) == ".flotilla"
}

/// Formats `path` relative to the working directory if it is inside it.
fn relative_path(path: &Path) -> String {
    let cwd = std::env::current_dir().ok().and_then(|cwd| cwd.canonicalize().ok());
    let relative = cwd.and_then(|cwd| path.strip_prefix(cwd).ok());
    relative.unwrap_or(path).display().to_string()
}

fn print_json(dir: &ClusterDir, nodes: &[LocalNode]) -> Result<()> {
    let node_json = |local: &LocalNode| {
        json!({
            "node": local.node,
            "pid": local.process().1.pid(),
            "grpc": local.ports.grpc.to_string(),
            "http": local.ports.http.to_string(),
            "redis": local.ports.redis.to_string(),
            "etcd": local.etcd,
            "peer": local.ports.peer.to_string(),
            "dir": dir.node_dir(local.node),
            "started": local.is_new(),
        })
    };
    let endpoints: Vec<_> = nodes.iter().map(|local| local.ports.grpc.to_string()).collect();
    output::json(&json!({
        "cluster": dir.record.cluster.to_string(),
        "dir": dir.path(),
        "shards": dir.record.shards,
        "endpoints": endpoints,
        "dashboard": dashboard_url(dir, nodes),
        "client_env": dir.record.secure.then(|| dir.client_env()),
        "nodes": nodes.iter().map(node_json).collect::<Vec<_>>(),
    }))
}
