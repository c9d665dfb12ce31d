//! Takes exports during the faults. Each is checked against the history as a dump is.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::ByteString;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_client::export::Export;
use flotilla_client::{Bytes, Client, ClientError};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::run::RunError;
use crate::world::World;

/// The first number by which the checkers name an export. It is above the ids of migrations.
const FIRST_EXPORT: u64 = 1_000_000;
/// The most exports that succeed during the faults. Each adds a read of every key to the history.
const EXPORTS_MAX: usize = 8;
/// How long the healed cluster may fail to export.
const FINAL_TIMEOUT: Duration = Duration::from_secs(60);
/// The lease of a checkpoint, with a margin.
const LEASE: Duration = Duration::from_secs(35);

/// Takes exports in the background until `stop` is cancelled, if the plan has them.
pub(crate) fn run_until(world: &Arc<World>, client: &Client, stop: CancellationToken) {
    if !world.plan.exports {
        return;
    }
    let world = world.clone();
    let client = client.clone();
    tokio::spawn(stop.run_until_cancelled_owned(Box::pin(async move {
        let rng = world.rng.fork("exports", 0);
        while world.exports.lock().len() < EXPORTS_MAX {
            sleep(rng.millis(100, 2_000)).await;
            // A slow reader lets moves, elections and crashes happen between the cut and the pages.
            let delay = rng.millis(0, rng.one_of(&[1, 3_000]));
            if let Err(error) = take(&world, &client, delay).await {
                world.count("exports_failed", 1);
                world.record_event("export_failed", None, &error.to_string());
            }
        }
    })));
}

/// Takes an export of the healed cluster, if the plan has exports.
pub(crate) async fn take_final(world: &World, client: &Client) -> Result<(), RunError> {
    let deadline = Instant::now() + FINAL_TIMEOUT;
    while world.plan.exports
        && let Err(error) = take(world, client, Duration::ZERO).await
    {
        if Instant::now() >= deadline {
            return Err(RunError::new("liveness", format!("the healed cluster cannot export: {error}")));
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Gives the checkpoints of abandoned exports the time to go, so that they do not count as leaks.
pub(crate) async fn wait_for_leases(world: &World) {
    let deadline = Instant::now() + LEASE;
    while world.plan.exports && has_checkpoints(world) && Instant::now() < deadline {
        sleep(Duration::from_secs(1)).await;
    }
}

/// Returns whether a disk has a replica's temporary directory, which is where a checkpoint is.
pub fn has_checkpoints(world: &World) -> bool {
    world.hosts().any(|(_, host)| host.disk.paths().iter().any(|path| path.contains("/tmp-")))
}

/// Takes an export, reads it after `delay`, and keeps its strings for the checkers.
async fn take(world: &World, client: &Client, delay: Duration) -> Result<(), ClientError> {
    let requested_ns = world.stopwatch.now_ns();
    let mut export = Export::begin(client, Bytes::new()).await?;
    let done_ns = world.stopwatch.now_ns();
    let shards = export.checkpoints().iter().flat_map(|checkpoint| &checkpoint.shards);
    let counters = shards.map(|found| (found.shard, found.counter)).collect();
    let groups = export.checkpoints().len();
    let mut dump =
        DumpContents { requested_ns, done_ns, shards: world.shards(), counters, ..Default::default() };
    sleep(delay).await;
    let read = read_strings(world, &mut export, &mut dump).await;
    export.release().await;
    read?;
    let migration = FIRST_EXPORT + world.exports.lock().len() as u64;
    world.record_event("export_taken", None, &format!("checked as the dump of migration {migration}"));
    world.count("exports_checked", 1);
    world.count("exports_of_several_groups", u64::from(groups > 1));
    world.exports.lock().push(DumpContents { migration, ..dump });
    Ok(())
}

async fn read_strings(
    world: &World,
    export: &mut Export,
    dump: &mut DumpContents,
) -> Result<(), ClientError> {
    while let Some(rows) = export.next_page().await? {
        for row in rows.into_iter().filter(|row| row.commands.is_empty() && !row.continues) {
            let key = ByteString(row.key);
            if dump.rows.last_key_value().is_some_and(|(last, _)| *last >= key) {
                world.record_violation("dump-consistency", format!("{key} is out of order in an export"));
            }
            dump.rows.insert(key, (row.version, ByteString(row.value)));
        }
    }
    Ok(())
}
