//! Opens the cluster directory for `flotilla up`, or creates it. For an existing cluster, the flags must
//! match the recorded parameters.

use std::fmt::Display;

use anyhow::Result;
use flotilla_types::ClusterId;
use flotilla_types::limits::{GROUPS_MAX, SHARDS_MAX};

use super::accounts::socket_owners;
use super::{NODES_DEFAULT, UpArgs};
use crate::cluster_dir::{self, ClusterDir, ClusterRecord, DirLock};
use crate::init::{REPLICAS_DEFAULT, SHARDS_DEFAULT};
use crate::{exit, ports};

/// Opens or creates the cluster directory and locks it. The flags and ports of a new cluster are checked
/// before any file is created.
pub async fn open(args: &UpArgs) -> Result<(ClusterDir, DirLock)> {
    let existing = ClusterDir::open(&args.dir)?;
    if !args.secure && !args.insecure && !existing.as_ref().is_some_and(|dir| dir.record.secure) {
        socket_owners(
            "pass --insecure to serve every account of this host, or create a cluster with --secure",
        )?;
    }
    if existing.is_none() {
        let record = new_record(args);
        validate(&record)?;
        cluster_dir::ensure_empty(&args.dir)?;
        for node in 1..=record.nodes {
            ports::check_free_for_new(record.base_port, node).await?;
        }
    }
    let lock = ClusterDir::lock(&args.dir)?;
    let dir = match ClusterDir::open(&args.dir)? {
        Some(dir) => {
            check_flags_match(args, &dir)?;
            dir
        }
        None => ClusterDir::create(&args.dir, new_record(args))?,
    };
    dir.make_private()?;
    Ok((dir, lock))
}

fn new_record(args: &UpArgs) -> ClusterRecord {
    let nodes = args.nodes.unwrap_or(NODES_DEFAULT);
    let shards = args.shards.unwrap_or(SHARDS_DEFAULT);
    let base_port = args.base_port.unwrap_or(ports::BASE_PORT_DEFAULT);
    let groups_max = u32::try_from(GROUPS_MAX).unwrap_or(u32::MAX);
    let for_nodes =
        args.groups_per_node.map_or(nodes.div_ceil(REPLICAS_DEFAULT), |count| count.saturating_mul(nodes));
    let groups = args.groups.unwrap_or(for_nodes.min(shards).clamp(1, groups_max));
    ClusterRecord {
        secure: args.secure,
        groups_per_node: args.groups_per_node.unwrap_or(0),
        auto_groups: args.groups.is_none() && args.groups_per_node.is_none(),
        ..ClusterRecord::new(ClusterId(rand::random()), nodes, groups, shards, base_port)
    }
}

fn validate(record: &ClusterRecord) -> Result<()> {
    let groups_max = u32::try_from(GROUPS_MAX).unwrap_or(u32::MAX);
    check_range("--nodes", record.nodes, 1, ports::NODES_MAX)?;
    check_range("--groups", record.groups, 1, groups_max)?;
    check_range("--shards", record.shards, 1, SHARDS_MAX)?;
    check_range("--base-port", u32::from(record.base_port), 1, ports::base_port_max(record.nodes))
}

fn check_range(flag: &str, value: u32, min: u32, max: u32) -> Result<()> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(exit::usage_error(format!("{flag} {value} is out of range: must be from {min} to {max}")))
}

fn check_flags_match(args: &UpArgs, dir: &ClusterDir) -> Result<()> {
    let record = &dir.record;
    if args.secure && !record.secure {
        return Err(exit::usage_error(format!(
            "the cluster in {} was created without --secure; use another --dir to create a secure cluster",
            dir.path().display()
        )));
    }
    if args.insecure && record.secure {
        return Err(exit::usage_error(format!(
            "the cluster in {} was created with --secure; omit --insecure, and give other accounts a token \
             (see `flotilla user --help`)",
            dir.path().display()
        )));
    }
    check_flag_matches(dir, "--nodes", args.nodes, record.nodes)?;
    check_flag_matches(dir, "--groups", args.groups, record.groups)?;
    check_flag_matches(dir, "--groups-per-node", args.groups_per_node, record.groups_per_node)?;
    check_flag_matches(dir, "--shards", args.shards, record.shards)?;
    check_flag_matches(dir, "--base-port", args.base_port, record.base_port)
}

fn check_flag_matches<T: PartialEq + Display>(
    dir: &ClusterDir,
    flag: &str,
    requested: Option<T>,
    recorded: T,
) -> Result<()> {
    let Some(requested) = requested.filter(|requested| *requested != recorded) else { return Ok(()) };
    Err(exit::usage_error(format!(
        "the cluster in {} was created with {flag} {recorded}, not {requested}; omit the flag, or use \
         another --dir to create a new cluster",
        dir.path().display()
    )))
}
