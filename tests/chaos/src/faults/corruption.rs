//! Faults that lose fsynced data: corrupt files, wiped disks and disks restored from an old copy.
//!
//! Only one node is affected at a time, and only while every replica of every group is healthy. The remaining
//! quorum then holds all committed data and can rebuild the node.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::Rng;
use tokio::time::sleep;

use super::{FaultClass, InjectedFault};
use crate::host::command::run;
use crate::host::disk::path_string;
use crate::run::context::RunContext;

/// How long to wait for all replicas to be healthy before the fault, and again after it.
const HEALTHY_BEFORE_TIMEOUT: Duration = Duration::from_secs(20);
const HEALTHY_AFTER_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the cluster runs without the node before the node restarts from its stale disk.
const STALE_DISK_DOWNTIME: Duration = Duration::from_secs(3);
/// How long a node may take to rejoin with a corrupt file.
const CORRUPT_RESTART_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn inject(
    class: FaultClass,
    ctx: &RunContext,
    rng: &Rng,
    hold: Duration,
) -> Result<Option<InjectedFault>> {
    if !ctx.wait_healthy(HEALTHY_BEFORE_TIMEOUT).await {
        return Ok(None);
    }
    let node = ctx.pick_node(rng);
    let Some(_claim) = ctx.claim(&[node]) else { return Ok(None) };
    match class {
        FaultClass::Wipe => wipe_disk(ctx, node, hold).await,
        FaultClass::StaleDisk => restore_stale_disk(ctx, node, hold).await,
        _ => corrupt(ctx, node, rng, hold).await,
    }
}

async fn wipe_disk(ctx: &RunContext, node: u64, hold: Duration) -> Result<Option<InjectedFault>> {
    let kill_evidence = ctx.nodes.kill(&[node])?;
    ctx.hold(hold).await;
    let files = remove_data_dir(ctx, node)?;
    ctx.start_node(node)?;
    ctx.expect_healthy(HEALTHY_AFTER_TIMEOUT, &format!("node {node} restarted with an empty disk")).await;
    Ok(InjectedFault::new([node], "", format!("{kill_evidence}, {files} files removed")))
}

async fn corrupt(ctx: &RunContext, node: u64, rng: &Rng, hold: Duration) -> Result<Option<InjectedFault>> {
    let kill_evidence = ctx.nodes.kill(&[node])?;
    let data = &ctx.nodes.node(node)?.spec.data;
    let damage = if ctx.is_observed() { corrupt_replica(data)? } else { corrupt_random_file(data, rng)? };
    let Some(damage) = damage else {
        ctx.start_node(node)?;
        return Ok(None);
    };
    sleep(hold).await;
    // The node may refuse to start, exit later, or never read the damaged file. All of these are acceptable;
    // only a wrong response is not.
    ctx.start_node(node)?;
    ctx.nodes.allow_exit(node);
    let kept_serving = if ctx.is_observed() {
        ctx.hold(hold).await;
        false
    } else {
        ctx.wait_healthy(CORRUPT_RESTART_TIMEOUT).await && ctx.can_compute_digests(node).await
    };
    // Replace the disk even if the node kept serving. Corruption that has not been read yet would stop the
    // node later in the run, and again after every restart.
    if ctx.is_running(node) {
        ctx.nodes.kill(&[node])?;
    }
    remove_data_dir(ctx, node)?;
    ctx.start_node(node)?;
    ctx.expect_healthy(HEALTHY_AFTER_TIMEOUT, &format!("the corrupt disk of node {node} was wiped")).await;
    let outcome = match kept_serving {
        true => "the node kept serving, then its disk was wiped",
        false => "the node did not serve, then its disk was wiped",
    };
    ctx.nodes.forbid_exit(node);
    Ok(InjectedFault::new([node], format!("{damage}; {outcome}"), format!("{kill_evidence}; {damage}")))
}

/// Copies the node's data directory, lets the node run for `hold`, and then restarts it from the copy.
///
/// Before that restart the node stays down for [`STALE_DISK_DOWNTIME`]. The other replicas commit without it
/// during this time, so they hold every acknowledged entry, including those that the node loses.
async fn restore_stale_disk(ctx: &RunContext, node: u64, hold: Duration) -> Result<Option<InjectedFault>> {
    let data = ctx.nodes.node(node)?.spec.data.clone();
    let copy = data.with_extension("old");
    ctx.nodes.kill(&[node])?;
    run(&["cp", "-a", &path_string(&data), &path_string(&copy)]).await?;
    // A later power cut would empty the files that the node had fsynced in the original.
    run(&["sync", "--file-system", &path_string(&copy)]).await?;
    ctx.start_node(node)?;
    ctx.expect_healthy(HEALTHY_AFTER_TIMEOUT, &format!("node {node} was restarted")).await;
    sleep(hold).await;
    let kill_evidence = ctx.nodes.kill(&[node])?;
    sleep(STALE_DISK_DOWNTIME).await;
    remove_data_dir(ctx, node)?;
    fs::rename(&copy, &data).with_context(|| format!("cannot rename {}", copy.display()))?;
    ctx.recorder.event("disk_rolled_back", Some(node), "");
    ctx.start_node(node)?;
    ctx.expect_healthy(HEALTHY_AFTER_TIMEOUT, &format!("node {node} restarted from an old copy of its disk"))
        .await;
    Ok(InjectedFault::new(
        [node],
        format!("{} ms old", hold.as_millis()),
        format!("{kill_evidence}, the old copy was restored"),
    ))
}

/// Removes the node's data directory and returns the number of non-empty files that it held.
fn remove_data_dir(ctx: &RunContext, node: u64) -> Result<usize> {
    let data = &ctx.nodes.node(node)?.spec.data;
    let count = list_files(data).len();
    fs::remove_dir_all(data).with_context(|| format!("cannot remove {}", data.display()))?;
    Ok(count)
}

/// Returns all non-empty files under `dir`, sorted by path.
fn list_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                dirs.push(path);
            } else if entry.metadata().is_ok_and(|data| data.len() > 0) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Truncates the SSTs of group 1's database under `data`, which RocksDB notices when it opens the database.
/// Returns a description of the damage, or `None` if there is no SST yet.
fn corrupt_replica(data: &Path) -> Result<Option<String>> {
    let mut files = list_files(data);
    files.retain(|path| {
        let name = path_string(path);
        name.contains("/data/g1-") && name.contains("/db-") && name.ends_with(".sst")
    });
    for path in &files {
        File::options().write(true).open(path)?.set_len(1)?;
    }
    Ok((!files.is_empty()).then(|| format!("{} SSTs of group 1 were truncated", files.len())))
}

/// Truncates a random file under `data` or flips one of its bits. Returns a description of the damage, or
/// `None` if there is no file.
fn corrupt_random_file(data: &Path, rng: &Rng) -> Result<Option<String>> {
    // RocksDB never reads its info logs (`LOG*`), so corrupting them would test nothing.
    let holds_data =
        |path: &PathBuf| !path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("LOG"));
    let files: Vec<PathBuf> = list_files(data).into_iter().filter(holds_data).collect();
    let Some(path) = rng.pick(&files) else { return Ok(None) };
    let mut file = File::options().read(true).write(true).open(path)?;
    let length = file.metadata()?.len();
    let name = path.strip_prefix(data).unwrap_or(path).display();
    let offset = rng.below(length);
    if rng.permille(300) {
        file.set_len(offset)?;
        return Ok(Some(format!("{name} was truncated from {length} to {offset} bytes")));
    }
    let mut byte = [0];
    file.seek(SeekFrom::Start(offset))?;
    file.read_exact(&mut byte)?;
    byte[0] ^= 1 << rng.below(8);
    file.seek(SeekFrom::Start(offset))?;
    file.write_all(&byte)?;
    Ok(Some(format!("a bit of byte {offset} of {name} was flipped")))
}
