//! Prefills a shard with deterministic, incompressible data, so that compression does not inflate the speed
//! of a move.

use bytes::{Bytes, BytesMut};
use flotilla_client::Client;
use flotilla_env::Rng;
use futures::stream::{self, StreamExt};

use crate::bench::error::BenchError;

/// The size of each value.
pub const FILL_VALUE_BYTES: usize = 8 * 1024;
/// The maximum number of concurrent puts.
const IN_FLIGHT_MAX: usize = 32;
/// The number of bytes written between two progress messages.
const LOG_INTERVAL_BYTES: u64 = 32 << 20;
/// The maximum number of keys that [`read_back`] samples.
const READ_BACK_KEYS_MAX: u64 = 1000;

/// Writes `bytes` of values under keys that start with `tag`. Keys and values are deterministic, so a second
/// call overwrites the same keys. If `tag` is a hashtag, all keys go to one shard.
///
/// # Errors
/// Returns [`BenchError::Fill`] as soon as a put fails.
pub async fn fill(client: &Client, tag: &str, bytes: u64, log: &dyn Fn(&str)) -> Result<(), BenchError> {
    let count = bytes.div_ceil(FILL_VALUE_BYTES as u64);
    let log_interval = LOG_INTERVAL_BYTES / FILL_VALUE_BYTES as u64;
    let mut puts = stream::iter((0..count).map(|number| client.put(key(tag, number), value(number))))
        .buffer_unordered(IN_FLIGHT_MAX);
    let mut done = 0;
    while let Some(result) = puts.next().await {
        result.map_err(|error| BenchError::Fill {
            failed: 1,
            keys: u32::try_from(count).unwrap_or(u32::MAX),
            first_error: error.to_string(),
        })?;
        done += 1;
        if done % log_interval == 0 {
            let mb = done * FILL_VALUE_BYTES as u64 / 1_000_000;
            log(&format!("filling: {mb} of {} MB", bytes / 1_000_000));
        }
    }
    Ok(())
}

/// Verifies an evenly spaced sample of the keys that [`fill`] wrote, and returns the size of the sample.
/// Fails at the first key that is missing, different or unreadable.
pub(crate) async fn read_back(client: &Client, tag: &str, bytes: u64) -> Result<u64, BenchError> {
    let count = bytes.div_ceil(FILL_VALUE_BYTES as u64);
    let checks = count.min(READ_BACK_KEYS_MAX);
    for number in (0..checks).map(|check| check * count / checks) {
        let key = key(tag, number);
        let reason = match client.get(key.clone()).await {
            Ok(Some(found)) if found.value == value(number) => continue,
            Ok(Some(_)) => "the value differs from the one written".to_owned(),
            Ok(None) => "the key is missing".to_owned(),
            Err(error) => error.to_string(),
        };
        return Err(BenchError::ReadBack { key, reason });
    }
    Ok(checks)
}

fn key(tag: &str, number: u64) -> String {
    format!("{tag}fill-{number:010}")
}

fn value(number: u64) -> Bytes {
    let rng = Rng::new(number);
    let mut value = BytesMut::with_capacity(FILL_VALUE_BYTES);
    while value.len() < FILL_VALUE_BYTES {
        value.extend_from_slice(&rng.next_u64().to_be_bytes());
    }
    value.freeze()
}
