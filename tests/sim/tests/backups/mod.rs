//! Scripted runs of the nodes' part in a backup: freezes, dumps, cuts and restores. Exports take cuts too.

mod cuts;
mod dumps;
mod exports;
mod requests;
mod restores;

use std::sync::Arc;

use flotilla_client::Client;
use flotilla_sim::world::World;

use crate::scripted::{self, converge};

/// Runs `script` once group 1 serves all shards on `nodes`. The cluster has three nodes.
fn simulate(shards: u32, nodes: &[u64], script: impl AsyncFnOnce(Arc<World>, Client)) {
    scripted::with_cluster(scripted::plan(3, shards, vec![(1, nodes.to_vec())]), async |world, client| {
        converge(&world, &client).await;
        Box::pin(script(world, client)).await;
    });
}
