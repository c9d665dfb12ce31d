//! Notices that the node's own process has not run for a while, as when its virtual machine was paused.

use std::time::Duration;

use tokio::time::{Instant, timeout};

/// The interval of a timer. The process was stalled if it fires more than [`LATENESS_MAX`] late.
const INTERVAL: Duration = Duration::from_secs(1);
const LATENESS_MAX: Duration = Duration::from_secs(2);

/// Returns the result of `work`, and whether the process was stalled meanwhile.
pub(super) async fn detect<T>(mut work: impl Future<Output = T> + Unpin) -> (T, bool) {
    let mut was_stalled = false;
    loop {
        let started = Instant::now();
        let result = timeout(INTERVAL, &mut work).await;
        was_stalled |= started.elapsed() > INTERVAL + LATENESS_MAX;
        if let Ok(result) = result {
            return (result, was_stalled);
        }
    }
}
