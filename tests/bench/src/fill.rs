//! Puts as much into a cluster, or into one of its shards, as it is to hold.

use bytes::{Bytes, BytesMut};
use flotilla_client::Client;
use flotilla_env::Rng;
use futures::stream::{self, StreamExt};

use crate::error::BenchError;

/// So many at a time.
const IN_FLIGHT_MAX: usize = 32;
/// After so many bytes it is said how far it is.
const LOG_INTERVAL_BYTES: u64 = 32 << 20;
/// About so many keys are read back.
const READ_BACK_KEYS_MAX: u64 = 1000;

/// What is put.
#[derive(Clone, Copy, Debug)]
pub struct FillSpec {
    /// How much, together.
    pub bytes: u64,
    /// How long each value is.
    pub value_bytes: usize,
    /// What they are made of.
    pub content: ValueContent,
}

/// What values are made of: that decides what a compressor gains, and what it costs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ValueContent {
    /// Random bytes: they do not shrink.
    Random,
    /// Random hexadecimal digits: they shrink to half, and the compressor works on every byte.
    HexDigits,
    /// Random bytes, twice, as in RocksDB's `db_bench`: they shrink to half at little cost.
    Repeated,
}

/// Writes keys that begin with `tag`; of keys that are there from before, it makes no more.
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

/// Reads some of what [`fill`] wrote, evenly spread, and gives how many. One that is missing or differs is an error.
pub(crate) async fn read_back(client: &Client, tag: &str, spec: FillSpec) -> Result<u64, BenchError> {
    let checks = spec.count().min(READ_BACK_KEYS_MAX);
    for number in (0..checks).map(|check| check * spec.count() / checks) {
        let key = key(tag, number);
        let reason = match client.get(key.clone()).await {
            Ok(Some(found)) if found.value == spec.value(number) => continue,
            Ok(Some(_)) => "it has another value".to_owned(),
            Ok(None) => "it is not there".to_owned(),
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
            if self.content == ValueContent::HexDigits {
                value.extend_from_slice(format!("{:016x}", rng.next_u64()).as_bytes());
            } else {
                value.extend_from_slice(&rng.next_u64().to_be_bytes());
            }
        }
        value.truncate(self.value_bytes);
        if self.content == ValueContent::Repeated {
            value.copy_within(..self.value_bytes / 2, self.value_bytes.div_ceil(2));
        }
        value.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_match_requested_content() {
        let value = |content| FillSpec { bytes: 1, value_bytes: 33, content }.value(7);
        let classify = |value: Bytes| (value.iter().all(u8::is_ascii_hexdigit), value[..16] == value[17..]);
        let all =
            [ValueContent::Random, ValueContent::HexDigits, ValueContent::Repeated].map(value).map(classify);
        assert_eq!(all, [(false, false), (true, false), (false, true)]);
    }
}
