//! The one timer behind the tasks of all replicas.
//!
//! Those tasks sleep until an event concerns them, so an idle group has no timer of its own. As a safety net
//! against a missed event, this timer makes the tasks of each leader check their state again.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep_until;

use crate::NodeContext;

const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub async fn run(context: Arc<NodeContext>) {
    let NodeContext { replicas, store, .. } = &*context;
    loop {
        sleep_until(store.aligned_deadline(RECHECK_INTERVAL)).await;
        replicas.recheck.send_replace(());
    }
}
