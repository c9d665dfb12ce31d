//! `flotilla status`: shows the state and health of a cluster.

pub mod backups;
mod clock;
mod disks;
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
    let view = probe::cluster_view_with_scheduler(global).await?;
    let (mut health, moving) = (assess(&view), active_moves(&view));
    let (freezes, backup_state) = (backups::freezes(&view), probe::backups(&view, global).await);
    health.problems.extend(backups::problems(&freezes, backup_state.as_ref()));
    if global.json {
        let mut status = json::render(&view, &health, &moving);
        status["freezes"] = serde_json::json!(freezes);
        status["backups"] = backup_state.as_ref().map(backups::json).into();
        output::json(&status)?;
    } else {
        let backup_lines = backup_state.as_ref().map(backups::text).unwrap_or_default();
        output::raw(&[text::render(&view, &health, &moving, &backup_lines).as_bytes()])?;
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
