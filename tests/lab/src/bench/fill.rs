//! Prefills a shard with deterministic, incompressible data.

use bytes::{Bytes, BytesMut};
use flotilla_client::Client;
use flotilla_env::Rng;
use futures::stream::{self, StreamExt};

use crate::bench::error::BenchError;

/// The maximum number of concurrent puts.
const IN_FLIGHT_MAX: usize = 32;
/// The number of bytes written between two progress messages.
const LOG_INTERVAL_BYTES: u64 = 32 << 20;
/// The maximum number of keys that [`read_back`] samples.
const READ_BACK_KEYS_MAX: u64 = 1000;

/// The data to write.
#[derive(Clone, Copy, Debug)]
pub struct FillSpec {
    /// The total size of the values.
    pub bytes: u64,
    /// The size of each value.
    pub value_bytes: usize,
}

/// Writes the data of `spec` under keys that start with `tag`. Keys and values are deterministic, so a second
/// call overwrites the same keys. If `tag` is a hashtag, all keys go to one shard.
///
/// # Errors
/// Returns [`BenchError::Fill`] as soon as a put fails.
pub async fn fill(client: &Client, tag: &str, spec: FillSpec, log: &dyn Fn(&str)) -> Result<(), BenchError> {
    let count = spec.count();
    let log_interval = (LOG_INTERVAL_BYTES / spec.value_bytes.max(1) as u64).max(1);
    let mut puts = stream::iter((0..count).map(|number| client.put(key(tag, number), spec.value(number))))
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
            let mb = done * spec.value_bytes as u64 / 1_000_000;
            log(&format!("filling: {mb} of {} MB", spec.bytes / 1_000_000));
        }
    }
    Ok(())
}

/// Verifies an evenly spaced sample of the keys that [`fill`] wrote, and returns the size of the sample.
/// Fails at the first key that is missing, different or unreadable.
pub(crate) async fn read_back(client: &Client, tag: &str, spec: FillSpec) -> Result<u64, BenchError> {
    let checks = spec.count().min(READ_BACK_KEYS_MAX);
    for number in (0..checks).map(|check| check * spec.count() / checks) {
        let key = key(tag, number);
        let reason = match client.get(key.clone()).await {
            Ok(Some(found)) if found.value == spec.value(number) => continue,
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

impl FillSpec {
    fn count(&self) -> u64 {
        self.bytes.div_ceil(self.value_bytes.max(1) as u64)
    }

    fn value(&self, number: u64) -> Bytes {
        let rng = Rng::new(number);
        let mut value = BytesMut::with_capacity(self.value_bytes + 16);
        while value.len() < self.value_bytes {
            value.extend_from_slice(&rng.next_u64().to_be_bytes());
        }
        value.truncate(self.value_bytes);
        value.freeze()
    }
}
