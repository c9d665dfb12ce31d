//! Waiting for something to become true, with a deadline and the reason why it is not.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

/// How often to look.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Asks `check` again and again until it answers `Ok`; past the deadline the test fails with its last reason.
pub async fn eventually<T>(
    description: &str,
    time_limit: Duration,
    check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    eventually_with_interval(POLL_INTERVAL, description, time_limit, check).await
}

/// The same, with this much time between two looks.
pub(super) async fn eventually_with_interval<T>(
    interval: Duration,
    description: &str,
    time_limit: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let deadline = Instant::now() + time_limit;
    let mut last_reason = "it was never asked".to_owned();
    while let Some(remaining) =
        deadline.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero())
    {
        match timeout(remaining, Box::pin(check())).await {
            Ok(Ok(value)) => return value,
            Ok(Err(reason)) => last_reason = reason,
            Err(_) => last_reason = format!("the last look did not end (before: {last_reason})"),
        }
        sleep(interval).await;
    }
    panic!("{description}: not within {time_limit:?}: {last_reason}");
}
