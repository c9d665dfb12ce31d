//! Idempotency keys, with which an application can repeat a write safely.

use std::time::Duration;

/// The maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// All calls with one idempotency key that start within this time of the first apply their write only once.
pub const IDEMPOTENCY_WINDOW: Duration = Duration::from_secs(10 * 60);
/// The longest time for which a client may keep trying one call with an idempotency key.
pub const IDEMPOTENCY_CALL_MAX: Duration = Duration::from_secs(60);
