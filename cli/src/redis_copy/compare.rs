//! Compares a [`Source`] with the cluster, in both directions.

use anyhow::Result;
use bytes::Bytes;

use super::connection::parse;
use super::describe;
use super::digest::{CLOCK_ERROR_MS, Digests};
use super::reader::{Reader, on};
use super::source::{KeyCount, Server, Source};
use crate::exit;
use crate::progress::Progress;

/// The most keys that [`OtherKeys`] names.
const NAMES_MAX: usize = 1000;

/// The keys that only the cluster has.
#[derive(Default)]
pub struct OtherKeys {
    pub count: u64,
    /// Descriptions of the first ones.
    pub names: Vec<String>,
}

/// Returns the number of keys of the source, all of which are equal in the target.
pub async fn source_keys(source: &mut Source, target: &mut Reader) -> Result<u64> {
    let progress = Progress::count(Some(source.total().keys));
    let mut compared = 0;
    let mut different = 0;
    for Server { reader, databases } in &mut source.servers {
        for (&database, count) in &*databases {
            progress.set_status(format!("comparing database {database}"));
            reader.select(database).await?;
            target.select(database).await?;
            let mut listed = 0;
            let mut cursor = Some(0);
            while let Some(keys) = reader.scan(&mut cursor).await? {
                let messages = differences(reader, target, database, &keys).await?;
                messages.iter().for_each(|message| progress.println(message));
                different += messages.len();
                listed += keys.len() as u64;
                progress.advance(keys.len() as u64);
            }
            check_listed(&reader.connection.address, database, listed, *count)?;
            compared += listed;
        }
    }
    if different > 0 {
        return Err(exit::failure(format!(
            "{different} of {compared} keys differ after the copy, and are named above; stop the writers \
             of both sides and import again"
        )));
    }
    Ok(compared)
}

/// Returns a message for each of `keys` that the source has, and that differs in the target.
async fn differences(
    source: &mut Reader,
    target: &mut Reader,
    database: u8,
    keys: &[Bytes],
) -> Result<Vec<String>> {
    let tolerance_ms = if source.has_exact_expiry { 0 } else { CLOCK_ERROR_MS };
    let mut expected = Digests::default();
    let mut found = Digests::default();
    let mut messages = source.read(keys, &mut expected).await?;
    target.read(keys, &mut found).await?;
    for key in keys {
        let difference = expected.difference(&found, key, tolerance_ms);
        messages.extend(difference.map(|it| format!("{} {it} in the cluster", describe(database, key))));
    }
    Ok(messages)
}

/// Checks that a scan has listed at least the keys that cannot have expired.
fn check_listed(
    address: &str,
    database: u8,
    listed: u64,
    KeyCount { keys, expiring }: KeyCount,
) -> Result<()> {
    if listed >= keys.saturating_sub(expiring) {
        return Ok(());
    }
    Err(exit::failure(format!(
        "{address} counts {keys} keys in database {database}, but has listed only {listed}; stop its \
         writers, use a user who may read all keys, and import again"
    )))
}

/// Returns whether the target already has a key of the source.
pub async fn shares_a_key(source: &mut Source, target: &mut Reader) -> Result<bool> {
    for database in source.covered_databases() {
        target.select(database).await?;
        let mut cursor = Some(0);
        while let Some(keys) = target.scan(&mut cursor).await? {
            if keys.len() > source.absent(database, keys).await?.len() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Finds the keys that the target has and the source lacks.
pub async fn other_keys(source: &mut Source, target: &mut Reader) -> Result<OtherKeys> {
    let progress = Progress::count(None);
    progress.set_status("looking for keys that only the cluster has");
    let mut others = OtherKeys::default();
    for database in source.covered_databases() {
        target.select(database).await?;
        let mut cursor = Some(0);
        while let Some(keys) = target.scan(&mut cursor).await? {
            progress.advance(keys.len() as u64);
            let keys = source.absent(database, keys).await?;
            let ttls = target.connection.pipeline(keys.iter().map(|key| on("PTTL", key)).collect()).await?;
            for (key, ttl_ms) in keys.iter().zip(ttls) {
                // A key may expire a moment earlier in the source.
                if matches!(parse::<i64>(ttl_ms)?, -2 | 0..=CLOCK_ERROR_MS) {
                    continue;
                }
                others.count += 1;
                if others.names.len() < NAMES_MAX {
                    others.names.push(describe(database, key));
                }
            }
        }
    }
    Ok(others)
}
