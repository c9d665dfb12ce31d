//! Processes that die at a chosen point, where a kill at any time hardly ever falls.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use flotilla_env::Rng;
use tokio::time::{sleep, timeout};

use super::trace::{STEPS, Tracer};
use super::{Class, Struck};
use crate::node::watch::Picture;
use crate::run::context::Arena;

/// How long the others may take to throw away what a node misses, and the node until it installs their snapshot.
const MISS_MAX: Duration = Duration::from_secs(40);
const INSTALL_MAX: Duration = Duration::from_secs(20);
/// How far into an install the node dies. All of it takes some tens of milliseconds.
const INTO: Range<Duration> = Duration::ZERO..Duration::from_millis(8);
const LOOK: Duration = Duration::from_millis(1);

/// SIGKILL right before some call by which the node changes its disk: the call does nothing any more.
pub(super) async fn at_call(arena: &Arena, rng: &Rng, hold: Duration) -> Result<Option<Struck>> {
    let node = arena.some_node(rng);
    let Some(_claim) = arena.claim(&[node]) else { return Ok(None) };
    let process = &arena.fleet.node(node)?.process;
    let Some((pid, (calls, most))) = process.pid().zip(rng.pick(&STEPS).copied()) else { return Ok(None) };
    let inject = format!("signal=KILL:when={}", rng.within(1..most + 1));
    arena.fleet.may_be_down(node);
    let tracer = Tracer::attach(pid, calls, &inject, process.plan().folder.join("strace")).await?;
    let met = arena.held(Duration::ZERO, async || Ok(tracer.tampered())).await;
    let last = tracer.last();
    if tracer.detach().await?.max(met?) == 0 {
        // No thread came so far in time.
        arena.fleet.must_be_up(node);
        return Ok(None);
    }
    sleep(hold).await;
    arena.start_anew(node).await?;
    Ok(Struck::new([node], format!("{calls}, {inject}"), format!("{last}: killed by SIGKILL")))
}

/// SIGKILL in the middle of the install of a snapshot. The node is away until the others no longer have the entries that it misses.
pub(super) async fn in_install(arena: &Arena, rng: &Rng, hold: Duration) -> Result<Option<Struck>> {
    let node = arena.some_node(rng);
    let Some(_claim) = arena.claim(&[node]) else { return Ok(None) };
    let mut evidence = arena.fleet.kill(&[node])?;
    let needs_one = timeout(MISS_MAX, misses(arena, node)).await.is_ok();
    arena.start(node)?;
    let data = &arena.fleet.node(node)?.process.plan().data;
    let mut installed = Vec::new();
    if needs_one && timeout(INSTALL_MAX, installs(data)).await.is_ok() {
        sleep(rng.duration(INTO)).await;
        evidence = arena.fleet.kill(&[node])?;
        installed = half_installed(data);
        sleep(hold).await;
        arena.start(node)?;
    }
    // Without an install, or after it, it was a kill as others are.
    let only = installed.is_empty().then_some(Class::Kill);
    Ok(Some(Struck { nodes: vec![node], detail: installed.join(", "), evidence, only }))
}

/// Returns once some group has thrown away entries that a node has never seen, which is down.
async fn misses(arena: &Arena, node: u64) {
    let mut pictures = arena.pictures.clone();
    // The next picture may be from before its death.
    pictures.mark_unchanged();
    for _ in 0..2 {
        if pictures.changed().await.is_err() {
            return;
        }
    }
    let mut seen = BTreeMap::new();
    let is_gone = |picture: &Picture| {
        picture.committed_on(node).into_iter().any(|(gid, committed)| {
            let seen = *seen.entry(gid).or_insert(committed);
            picture.purged.get(&gid).is_some_and(|purged| *purged > seen)
        })
    };
    drop(pictures.wait_for(is_gone).await);
}

/// Returns once a node installs a snapshot.
async fn installs(data: &Path) {
    while half_installed(data).is_empty() {
        sleep(LOOK).await;
    }
}

/// The replicas of a node that have a second database: a snapshot becomes one before the old one goes.
fn half_installed(data: &Path) -> Vec<String> {
    let names = |folder: &Path| {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect::<Vec<_>>()
    };
    let replicas = data.join("data");
    let databases = |replica: &String| {
        names(&replicas.join(replica)).iter().filter(|name| name.starts_with("db-")).count()
    };
    names(&replicas).into_iter().filter(|replica| databases(replica) > 1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_install_shows_in_a_second_database() {
        let dir = std::env::temp_dir().join(format!("installs-{}", std::process::id()));
        assert_eq!(half_installed(&dir), Vec::<String>::new(), "nothing is there yet");
        for name in ["g1-i1-m1/db-3", "g1-i1-m1/snapshot-7-1", "g2-i1-m4/db-1", "g2-i1-m4/db-2"] {
            fs::create_dir_all(dir.join("data").join(name)).expect("a temporary directory");
        }
        assert_eq!(half_installed(&dir), ["g2-i1-m4"]);
        fs::remove_dir_all(&dir).expect("it is ours");
    }
}
