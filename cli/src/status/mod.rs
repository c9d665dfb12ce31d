//! `flotilla status`: shows the state of a cluster and the diagnosis of [`flotilla_admin::health`].

pub mod backups;
mod json;
mod keyspaces;
mod text;

use anyhow::Result;
use flotilla_admin::health::{ClusterView, assess};
use flotilla_proto::kv_v1::MoveProgress;

use crate::GlobalArgs;
use crate::{exit, output, probe};

pub use json::render as render_json;
pub use text::render as render_text;

/// Runs `flotilla status`. Fails with exit code 1 if the cluster is unhealthy.
pub async fn run(global: &GlobalArgs) -> Result<()> {
    let view = probe::detailed_view(global).await?;
    let health = assess(&view);
    if global.json {
        output::json(&render_json(&view, &health))?;
    } else {
        output::raw(&[render_text(&view, &health).as_bytes()])?;
    }
    if health.is_healthy() { Ok(()) } else { Err(exit::silent_failure()) }
}

/// Returns the recently finished moves that the nodes remember, each with its target group, oldest first.
fn finished_moves(view: &ClusterView) -> Vec<(u64, &MoveProgress)> {
    let replicas = view.statuses().flat_map(|status| &status.replicas);
    let moves = replicas.flat_map(|replica| replica.moves.iter().map(|shard_move| (replica.gid, shard_move)));
    let mut ended: Vec<_> = moves.filter(|(_, shard_move)| shard_move.finished).collect();
    ended.sort_by_key(|(gid, shard_move)| (shard_move.started_ms, shard_move.config, *gid, shard_move.shard));
    ended
}
