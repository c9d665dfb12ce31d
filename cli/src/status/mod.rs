//! `flotilla status`: shows the state and health of a cluster.

mod health;
mod json;
mod moves;
mod text;

use std::collections::BTreeMap;

use anyhow::Result;
use flotilla_proto::kv_v1::ShardPhase;

use crate::GlobalArgs;
use crate::{exit, output, probe};

pub use health::{Health, active_groups, assess, group_name};
pub use moves::{ActiveMove, active_moves, finished_moves};
pub use text::state_name;

/// Runs `flotilla status`. Fails with exit code 1 if the cluster is unhealthy.
pub async fn run(global: &GlobalArgs) -> Result<()> {
    let view = probe::cluster_view_with_scheduler(&global.endpoints.0, global.timeout).await?;
    let (health, moving) = (assess(&view), active_moves(&view));
    if global.json {
        output::json(&json::render(&view, &health, &moving))?;
    } else {
        output::raw(&[text::render(&view, &health, &moving).as_bytes()])?;
    }
    if health.problems.is_empty() { Ok(()) } else { Err(exit::silent_failure()) }
}

/// Returns the number of keys that the group leaders report. A moving shard is counted once.
pub fn key_count(view: &probe::ClusterView) -> u64 {
    let mut keys: BTreeMap<u32, u64> = BTreeMap::new();
    for group in active_groups(view) {
        let held = health::leader_shards(view, group.gid)
            .iter()
            .filter(|shard| shard.phase() != ShardPhase::Pulling);
        for shard in held {
            let count = keys.entry(shard.shard).or_default();
            *count = shard.keys.max(*count);
        }
    }
    keys.values().sum()
}

/// Returns the name of `phase` as in `kv.proto`.
pub fn phase_name(phase: ShardPhase) -> &'static str {
    match phase {
        ShardPhase::Absent => "ABSENT",
        ShardPhase::Pulling => "PULLING",
        ShardPhase::Gcing => "GCING",
        ShardPhase::Serving => "SERVING",
        ShardPhase::BePulling => "BE_PULLING",
        ShardPhase::Sealed => "SEALED",
    }
}
