//! Polls a condition until it holds or a deadline passes.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls `check` until it returns `Ok`, and returns that value. After `time_limit`, fails the test with
/// `description` and the last error.
pub async fn eventually<T>(
    description: &str,
    time_limit: Duration,
    check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    eventually_with_interval(POLL_INTERVAL, description, time_limit, check).await
}

/// Like [`eventually`], sleeping for `interval` between polls.
pub(super) async fn eventually_with_interval<T>(
    interval: Duration,
    description: &str,
    time_limit: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + time_limit;
    let mut last_reason = "the condition was never checked".to_owned();
    while let Some(remaining) =
        deadline.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero())
    {
        match timeout(remaining, Box::pin(check())).await {
            Ok(Ok(value)) => return value,
            Ok(Err(reason)) => last_reason = reason,
            Err(_) => last_reason = format!("the last check did not finish (previous error: {last_reason})"),
        }
        sleep(interval).await;
    }
    panic!("timed out after {time_limit:?} waiting until {description}: {last_reason}");
}
