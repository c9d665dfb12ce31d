//! Scripted runs of the nodes' part in a backup: freezes, dumps, cuts and restores.

mod cuts;
mod dumps;
mod requests;
mod restores;

use std::sync::Arc;
use std::time::Duration;

use flotilla_client::Client;
use flotilla_sim::run;
use flotilla_sim::world::World;

use crate::scripted;

const SECOND: Duration = Duration::from_secs(1);

/// Runs `script` once group 1 serves all shards on `nodes`. The cluster has three nodes.
fn simulate(shards: u32, nodes: &[u64], script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(3, shards, vec![(1, nodes.to_vec())]), async |world, client| {
        converge(&world, &client).await;
        Box::pin(script(world, client)).await;
    });
}

async fn converge(world: &Arc<World>, client: &Client) {
    let converged = Box::pin(run::wait_for_convergence(world, client)).await;
    converged.unwrap_or_else(|error| panic!("{}", error.message));
}
