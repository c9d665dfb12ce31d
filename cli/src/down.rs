//! `flotilla down`: stops the nodes of a local cluster and keeps their data.

use std::path::PathBuf;

use anyhow::Result;
use flotilla_proto::format::agree;
use serde_json::json;

use crate::GlobalArgs;
use crate::cluster_dir::ClusterDir;
use crate::{output, process, stop};

/// Arguments of `flotilla down`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Sends SIGTERM to each node for a graceful shutdown, and SIGKILL if it is still running \
        after 20s."
)]
pub struct DownArgs {
    /// Cluster directory
    #[arg(long, default_value = ".flotilla")]
    dir: PathBuf,
}

/// Runs `flotilla down`.
pub async fn run(global: &GlobalArgs, args: &DownArgs) -> Result<()> {
    let name = args.dir.display();
    if ClusterDir::open(&args.dir)?.is_none() {
        return print_result(global, &[], &[], format!("nothing is running: there is no cluster in {name}"));
    }
    let _lock = ClusterDir::lock(&args.dir)?;
    let Some(dir) = ClusterDir::open(&args.dir)? else {
        return print_result(global, &[], &[], format!("nothing is running: there is no cluster in {name}"));
    };
    let running: Vec<_> =
        dir.nodes().filter_map(|node| Some((node, process::find_running(&dir.node_dir(node))?))).collect();
    if running.is_empty() {
        return print_result(global, &[], &[], format!("nothing is running in {name}"));
    }
    let killed = stop::stop(&dir, &running).await?;
    let stopped: Vec<u32> = running.iter().map(|(node, _)| *node).collect();
    let noun = agree(&stopped, "node", "nodes");
    let their = agree(&stopped, "its", "their");
    let text = format!("stopped {} {noun}; {their} data remains in {name}", stopped.len());
    print_result(global, &stopped, &killed, text)
}

fn print_result(global: &GlobalArgs, stopped: &[u32], killed: &[u32], text: String) -> Result<()> {
    if global.json {
        output::json(&json!({ "stopped": stopped, "killed": killed }))
    } else {
        output::line(text)
    }
}
