//! `flotilla import redis://HOST`: copies a running Redis, and then reads both sides again to compare them.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::Result;
use flotilla_types::keys::DATABASES;
use serde_json::json;

use super::digest::{CLOCK_ERROR_MS, Digests};
use super::{Connection, Reader, Writer, describe, now_ms};
use crate::progress::Progress;
use crate::{GlobalArgs, duration, exit, output};

/// The number of keys of each database.
type KeyCounts = BTreeMap<u8, u64>;

pub async fn run(global: &GlobalArgs, url: &str) -> Result<()> {
    let (mut source, only_database) = Connection::to_url(url, global.timeout).await?;
    let databases = key_counts(&source.info("keyspace").await?, only_database)?;
    let mut target = Connection::to_cluster(global).await?;
    let address = source.address.clone();
    // The copy deletes a collection before it has read all of it.
    if source.cluster_id().await? == target.cluster_id().await? {
        return Err(exit::usage_error(format!(
            "{address} belongs to this cluster; name the Redis to copy from"
        )));
    }
    let server = source.info("server").await?;
    if server.iter().any(|(name, value)| name.ends_with("_mode") && value == "cluster") {
        output::stderr_line(format_args!(
            "warning: {address} is part of a Redis Cluster; import every primary"
        ));
    }
    let source_us = server.get("server_time_usec").and_then(|time| time.parse::<i64>().ok());
    let skew_ms = source_us.map_or(0, |us| (us / 1000 - now_ms()).abs());
    if skew_ms > CLOCK_ERROR_MS {
        output::stderr_line(format_args!(
            "warning: the clocks of {address} and this machine differ by {} s, so copied keys may expire \
             that much too early or too late; correct the clocks, and import again",
            skew_ms / 1000
        ));
    }
    let started = Instant::now();
    let mut source = Reader::new(source).await?;
    let mut writer = Writer::new(target);
    let imported = Box::pin(copy(&mut source, &mut writer, &databases)).await?;
    let mut target = Reader::new(writer.connection).await?;
    // A writer may have begun to use another database meanwhile.
    let databases = key_counts(&source.connection.info("keyspace").await?, only_database)?;
    let compared = Box::pin(compare(&mut source, &mut target, &databases)).await?;
    let in_cluster: u64 =
        key_counts(&target.connection.info("keyspace").await?, only_database)?.values().sum();
    let other_keys = in_cluster.saturating_sub(compared);
    if global.json {
        let seconds = started.elapsed().as_secs_f64();
        return output::json(&json!({
            "imported": imported, "compared": compared, "other_keys": other_keys, "seconds": seconds,
        }));
    }
    let elapsed = duration::format(started.elapsed());
    output::line(format_args!("imported {imported} keys from {address} in {elapsed}"))?;
    output::line(format_args!(
        "compared {compared} keys: all are equal; the cluster has {other_keys} other keys"
    ))
}

/// Parses `INFO keyspace`, and refuses what Flotilla cannot hold.
fn key_counts(keyspace: &BTreeMap<String, String>, only_database: Option<i64>) -> Result<KeyCounts> {
    // A Sentinel, or a server that is still loading, lists no database. Only a scan shows that it is empty.
    let first = u8::try_from(only_database.unwrap_or(0)).ok().filter(|index| *index < DATABASES);
    let mut counts: KeyCounts = first.map(|database| (database, 0)).into_iter().collect();
    for (name, numbers) in keyspace {
        let index = name.strip_prefix("db").and_then(|index| index.parse::<i64>().ok());
        let Some(index) = index.filter(|index| only_database.is_none_or(|only| only == *index)) else {
            continue;
        };
        let number = |label: &str| {
            numbers.split(',').find_map(|it| it.strip_prefix(label)?.parse::<u64>().ok()).unwrap_or(0)
        };
        let Some(database) = u8::try_from(index).ok().filter(|index| *index < DATABASES) else {
            return Err(exit::failure(format!(
                "database {index} has keys, but Flotilla has only {DATABASES} databases; renumber it with \
                 SWAPDB, or end the URL with /DATABASE to import the others one by one"
            )));
        };
        if number("subexpiry=") > 0 || number("keys_with_volatile_items=") > 0 {
            return Err(exit::failure(format!(
                "database {index} has hash fields with a TTL, which Flotilla does not support; remove those \
                 TTLs with HPERSIST"
            )));
        }
        counts.insert(database, number("keys="));
    }
    Ok(counts)
}

/// Returns the number of keys that were copied.
async fn copy(source: &mut Reader, writer: &mut Writer, databases: &KeyCounts) -> Result<u64> {
    let progress = Progress::count(Some(databases.values().sum()));
    let mut scanned = 0;
    let mut skipped = 0;
    for &database in databases.keys() {
        progress.set_status(format!("copying database {database}"));
        source.select(database).await?;
        let mut cursor = Some(0);
        while let Some(keys) = source.scan(&mut cursor).await? {
            for message in source.read(&keys, writer).await? {
                progress.println(message);
                skipped += 1;
            }
            scanned += keys.len() as u64;
            progress.advance(keys.len() as u64);
        }
    }
    writer.flush().await?;
    match skipped + writer.refused {
        0 => Ok(scanned),
        failed => Err(exit::failure(format!(
            "{failed} of {scanned} keys could not be imported, and are named above; change or delete them \
             in the source, and run the import again"
        ))),
    }
}

/// Returns the number of keys of the source, all of which are equal in the target.
async fn compare(source: &mut Reader, target: &mut Reader, databases: &KeyCounts) -> Result<u64> {
    let progress = Progress::count(Some(databases.values().sum()));
    let tolerance_ms = if source.has_exact_expiry { 0 } else { CLOCK_ERROR_MS };
    let mut compared = 0;
    let mut different = 0;
    for &database in databases.keys() {
        progress.set_status(format!("comparing database {database}"));
        source.select(database).await?;
        target.select(database).await?;
        let mut cursor = Some(0);
        while let Some(keys) = source.scan(&mut cursor).await? {
            let mut expected = Digests::default();
            let mut found = Digests::default();
            let mut messages = source.read(&keys, &mut expected).await?;
            target.read(&keys, &mut found).await?;
            for key in &keys {
                let difference = expected.difference(&found, key, tolerance_ms);
                messages
                    .extend(difference.map(|it| format!("{} {it} in the cluster", describe(database, key))));
            }
            messages.iter().for_each(|message| progress.println(message));
            different += messages.len();
            compared += keys.len() as u64;
            progress.advance(keys.len() as u64);
        }
    }
    if different > 0 {
        return Err(exit::failure(format!(
            "{different} of {compared} keys differ after the copy, and are named above; stop the writers \
             of both sides and import again, which keeps the keys that the source has deleted meanwhile"
        )));
    }
    Ok(compared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_lists_no_database_is_still_scanned() {
        for (named, scanned) in [(None, 0), (Some(7), 7)] {
            assert_eq!(key_counts(&BTreeMap::new(), named).unwrap(), KeyCounts::from([(scanned, 0)]));
        }
    }
}
