//! Idempotency keys, with which an application can repeat a write safely.

use std::time::Duration;

use bytes::Bytes;

/// The maximum length of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 255;
/// All calls with one idempotency key that start within this time of the first apply their write only once.
pub const IDEMPOTENCY_WINDOW: Duration = Duration::from_secs(10 * 60);
/// The longest time for which a client may keep trying one call with an idempotency key.
pub const IDEMPOTENCY_CALL_MAX: Duration = Duration::from_secs(60);

/// A name that the application gives to a write, so that it can repeat the write, from any client and with a
/// new `WriteId`, and have it applied once. A repeat that is issued within 10 minutes gets the first outcome.
/// The scope of the name is the user and the operation's first key.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct IdempotencyKey {
    /// The name: 1 to 255 arbitrary bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The user on whose behalf a node writes. For any other caller the node fills it in.
    #[prost(string, tag = "2")]
    pub user: String,
}
