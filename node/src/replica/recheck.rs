//! The one timer behind the tasks of all replicas.
//!
//! Those tasks sleep until an event concerns them, so an idle group has no timer of its own. As a safety net
//! against a missed event, this timer makes the tasks of each leader check their state again.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft_store::Store;
use tokio::time::sleep_until;

use super::Replicas;

const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub async fn run(replicas: Replicas, store: Arc<Store>) {
    loop {
        sleep_until(store.aligned_deadline(RECHECK_INTERVAL)).await;
        replicas.recheck.send_replace(());
    }
}
