//! `flotilla import redis://HOST`: copies a running Redis, and then reads both sides again to compare them.
//!
//! The copy deletes nothing, so a second run leaves the keys that the source has deleted since the first.
//! Nothing tells those from the keys of another application. A run that finds keys of the source in the
//! cluster before it starts may be a second one, and therefore fails if the cluster has other keys.

use std::time::Instant;

use anyhow::{Context, Result};
use redis::cmd;
use serde_json::json;

use super::compare::{self, OtherKeys};
use super::connection::Access;
use super::digest::CLOCK_ERROR_MS;
use super::source::{Server, Source};
use super::{Connection, Reader, Writer, now_ms};
use crate::progress::Progress;
use crate::{GlobalArgs, duration, exit, output};

/// How many of the cluster's other keys are named if they are no reason to fail.
const EXAMPLES: usize = 10;

pub async fn run(global: &GlobalArgs, url: &str, allow_other_keys: bool) -> Result<()> {
    let (access, address) = Access::parse(url, global.timeout)?;
    let mut source = Box::pin(Source::connect(&access, &address)).await?;
    let mut target = Reader::new(Box::pin(Connection::to_cluster(global)).await?).await?;
    check_pair(&mut source, &mut target.connection).await?;
    let started = Instant::now();
    let refuses_other_keys = !allow_other_keys
        && (source.total().keys == 0 || compare::shares_a_key(&mut source, &mut target).await?);
    target.select(0).await?;
    let mut writer = Writer::new(target.connection);
    let imported = Box::pin(copy(&mut source, &mut writer)).await?;

    let mut target = Reader::new(writer.connection).await?;
    // A writer may have begun to use another database meanwhile.
    source.check().await.context("the copy may be incomplete")?;
    let compared = Box::pin(compare::source_keys(&mut source, &mut target)).await?;
    let OtherKeys { count: other_keys, mut names } = compare::other_keys(&mut source, &mut target).await?;
    source.check().await.context("the copy may be incomplete")?;

    if !refuses_other_keys {
        names.truncate(EXAMPLES);
    }
    names.iter().for_each(|name| output::stderr_line(format_args!("{name} is only in the cluster")));
    let named =
        if other_keys > names.len() as u64 { format!("the first {}", names.len()) } else { "they".into() };
    let scope =
        access.database.map_or_else(|| "the cluster".to_owned(), |it| format!("the cluster's database {it}"));
    let difference =
        format!("{scope} has {other_keys} other keys, which {address} lacks; {named} are named above");
    if other_keys > 0 && refuses_other_keys {
        return Err(exit::failure(format!(
            "{compared} keys were copied, but the two sides differ: {difference}. If an earlier import has \
             left them, delete them with DEL, or empty the whole cluster with FLUSHALL, and import again. If \
             they belong to other applications, pass --allow-other-keys"
        )));
    }
    if global.json {
        let seconds = started.elapsed().as_secs_f64();
        return output::json(&json!({
            "imported": imported, "compared": compared, "other_keys": other_keys, "seconds": seconds,
        }));
    }
    let primaries = match source.servers.len() {
        1 => String::new(),
        count => format!("the {count} primaries of "),
    };
    let elapsed = duration::format(started.elapsed());
    output::line(format_args!("imported {imported} keys from {primaries}{address} in {elapsed}"))?;
    match other_keys {
        0 => output::line(format_args!("compared {compared} keys: all are equal; {scope} has 0 other keys")),
        _ => output::line(format_args!(
            "compared {compared} keys: all have arrived, but {difference}. Delete any that an earlier import \
             has left"
        )),
    }
}

/// Checks that the source is not the target, and that both agree with this machine on what has expired.
async fn check_pair(source: &mut Source, target: &mut Connection) -> Result<()> {
    let cluster = target.cluster_id().await?;
    let has_expiring_keys = source.total().expiring > 0;
    for Server { reader: Reader { connection, .. }, .. } in &mut source.servers {
        if connection.cluster_id().await? == cluster {
            let address = &connection.address;
            return Err(exit::usage_error(format!(
                "{address} belongs to this cluster; name the Redis to copy from"
            )));
        }
        let asked_ms = now_ms();
        // A user may be denied `TIME`, but needs `INFO` anyway.
        let time_us =
            connection.info("server").await?.get("server_time_usec").and_then(|us| us.parse::<i64>().ok());
        if let Some(time_us) = time_us.filter(|_| has_expiring_keys) {
            check_clock(&connection.address, asked_ms, time_us / 1000)?;
        }
    }
    let asked_ms = now_ms();
    let (seconds, _): (i64, i64) = target.query(&cmd("TIME")).await?;
    if has_expiring_keys { check_clock(&target.address, asked_ms, seconds * 1000) } else { Ok(()) }
}

/// Checks the time that `address` has just told in answer to a request of `asked_ms`.
fn check_clock(address: &str, asked_ms: i64, time_ms: i64) -> Result<()> {
    let skew_ms = (asked_ms - time_ms).max(time_ms - now_ms());
    if skew_ms <= CLOCK_ERROR_MS {
        return Ok(());
    }
    Err(exit::failure(format!(
        "the clocks of {address} and this machine differ by {} s, so keys would expire too early or too \
         late; correct the clocks, and import again (nothing was imported)",
        skew_ms / 1000
    )))
}

/// Returns the number of keys that were copied.
async fn copy(source: &mut Source, writer: &mut Writer) -> Result<u64> {
    let progress = Progress::count(Some(source.total().keys));
    let mut scanned = 0;
    let mut skipped = 0;
    let read = async {
        for Server { reader, databases } in &mut source.servers {
            for &database in databases.keys() {
                progress.set_status(format!("copying database {database}"));
                reader.select(database).await?;
                let mut cursor = Some(0);
                while let Some(keys) = reader.scan(&mut cursor).await? {
                    let messages = reader.read(&keys, writer).await?;
                    messages.iter().for_each(|message| progress.println(message));
                    skipped += messages.len() as u64;
                    scanned += keys.len() as u64;
                    progress.advance(keys.len() as u64);
                }
            }
        }
        anyhow::Ok(())
    };
    if let Err(error) = Box::pin(read).await {
        // This completes a key of which only some commands have been sent. The first error says more.
        let _ = writer.abandon_last_key().await;
        return Err(error);
    }
    writer.flush().await?;
    match skipped + writer.totals.refused {
        0 => Ok(scanned - writer.totals.expired),
        failed => Err(exit::failure(format!(
            "{failed} of {scanned} keys could not be imported, and are named above; change or delete them \
             in the source, and run the import again"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_clock_is_refused_but_a_slow_reply_is_not() {
        let now = now_ms();
        assert!(check_clock("redis", now - 60_000, now - 30_000).is_ok());
        assert!(check_clock("redis", now, now - 3_600_000).is_err());
        assert!(check_clock("redis", now, now + 3_600_000).is_err());
    }
}
