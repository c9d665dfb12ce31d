//! `flotilla migration thaw`: ends every freeze, whether or not a migration is behind it.
//!
//! The command cancels the migration that needs the freeze, and then thaws each group directly, which works
//! without the controller. A migration that could not be cancelled fails by itself, because it verifies that
//! every group stayed frozen before it writes the manifest.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_admin::FailedCall;
use flotilla_admin::health::assess;
use flotilla_client::rpc::with_timeout;
use flotilla_proto::format;
use flotilla_proto::freeze_v1::ThawRequest;
use flotilla_proto::migration_v1::CancelRequest;
use serde_json::json;

use super::client::MigrationClient;
use crate::probe::{self, ClusterView};
use crate::{GlobalArgs, exit, output};

/// The delay between two passes over the groups.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of one request to thaw a group.
const THAW_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs `flotilla migration thaw`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient) -> Result<()> {
    let mut view = probe::cluster_view(global).await?;
    probe::prober(global).add_details(&mut view).await;
    let cancelled = cancel_blocking_job(client, &view).await;
    let deadline = Instant::now() + global.timeout;
    let mut thawed = BTreeSet::new();
    loop {
        let freezes = assess(&view).freezes;
        let frozen: Vec<(u64, u64)> =
            freezes.iter().flat_map(|freeze| freeze.groups.iter().map(|gid| (*gid, freeze.id))).collect();
        if frozen.is_empty() {
            break;
        }
        if Instant::now() >= deadline {
            let gids: BTreeSet<u64> = frozen.iter().map(|(gid, _)| *gid).collect();
            return Err(exit::unreachable(format!(
                "cannot thaw {}, because a thaw needs a leader and a quorum: see `flotilla status`",
                format::groups(gids)
            )));
        }
        thawed.extend(frozen.iter().map(|(gid, _)| *gid));
        let requests = frozen.iter().map(|(gid, freeze)| thaw(client, &view, *gid, *freeze));
        for status in futures::future::join_all(requests).await.into_iter().flatten() {
            exit::stop_if_denied(&FailedCall::from(&status))?;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        view = probe::cluster_view(global).await?;
    }
    if global.json {
        return output::json(&json!({ "cancelled": cancelled, "thawed": thawed }));
    }
    if let Some(id) = cancelled {
        output::line(format!("cancelled migration {id}"))?;
    }
    if thawed.is_empty() {
        output::line("no group is frozen")
    } else {
        output::line(format!("thawed {}", format::groups(thawed)))
    }
}

/// Cancels the job that needs a freeze or is about to, and returns its id. A job that is past its freeze
/// continues.
async fn cancel_blocking_job(client: &MigrationClient, view: &ClusterView) -> Option<u64> {
    let job = view.backups.as_ref()?.job.as_ref()?;
    if job.state().is_terminal() || (job.freeze.is_some() && !job.needs_freeze()) {
        return None;
    }
    let id = job.id;
    match client.change("the cancellation", CancelRequest { id }).await {
        Ok(response) => (response.count > 0).then_some(id),
        Err(error) => {
            output::stderr_line(format_args!("cannot cancel migration {id} ({error}); thawing the groups"));
            None
        }
    }
}

/// Asks the group's leader to end the freeze, and returns its error, if any. The caller's next probe shows
/// whether the freeze has ended.
async fn thaw(client: &MigrationClient, view: &ClusterView, gid: u64, freeze: u64) -> Option<tonic::Status> {
    let (leader, _) = view.leader(gid)?;
    let address = &view.nodes.iter().find(|probed| probed.node == leader)?.address;
    let call = client.connect(address).ok()?.call(ThawRequest { gid, freeze });
    with_timeout(THAW_TIMEOUT, call).await.err()
}
