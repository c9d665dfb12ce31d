//! `flotilla export`: writes all keys in the format that `import` reads ([`crate::lines`]).
//!
//! A scan returns the strings of database 0, in key order. Collections and the other databases are read
//! through a Redis port, which is used only if there are any.

use std::fs::{File, Permissions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_client::{Scan, ScanOptions, ScanRange, ScannedKey};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::GlobalArgs;
use crate::lines::{self, HEADER, RedisCommand, TRAILER, TRAILER_INCOMPLETE};
use crate::output::Existing;
use crate::progress::Progress;
use crate::redis_copy::{Connection, Reader, Sink};
use crate::stop::ShutdownSignals;
use crate::{connect, data, duration, exit, output, probe, table};

/// Arguments of `flotilla export`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "An export holds the value and the expiry time of every key, but not its version; see \
        `flotilla import --help` for the format. FILE appears only when the export has ended, and `import` \
        refuses an export that was cut short. An export is not a point-in-time snapshot: concurrent writes \
        may or may not be included. For a consistent copy with versions, use `flotilla backup start`."
)]
pub struct ExportArgs {
    /// Output file; `-` writes to stdout
    file: PathBuf,
    /// Replace FILE if it exists. An export that lacks shards never replaces a file
    #[arg(long)]
    overwrite: bool,
    /// Read each shard from its newest reachable replica, which needs no quorum and may miss recent writes.
    /// Exits with 4 if a shard has no reachable replica, or if there are Redis collections or keys in
    /// databases 1 to 15, which it omits
    #[arg(long)]
    stale: bool,
}

/// The number of exported keys, and the total size of the keys and their values.
struct Totals {
    keys: u64,
    bytes: u64,
    /// Whether a stale export has omitted collections or other databases.
    omits_redis_keys: bool,
}

/// The output of an export.
struct Destination<'a> {
    out: BufWriter<&'a mut dyn Write>,
    name: &'a str,
    progress: Progress,
    totals: Totals,
}

/// Runs `flotilla export`.
pub async fn run(global: &GlobalArgs, args: ExportArgs) -> Result<()> {
    let client = connect::for_many_operations(global, 1).await?;
    let started = Instant::now();
    let mut scan = client.scan(ScanRange::All, ScanOptions { stale: args.stale, ..ScanOptions::default() });
    let is_stdout = args.file == Path::new("-");
    let totals = if is_stdout {
        // Unlike for other commands, a closed pipe is a failure: the reader does not have the whole export.
        Box::pin(copy(global, &args, &mut scan, &mut output::Stdout, "standard output")).await?
    } else {
        copy_to_file(global, &args, &mut scan).await?
    };
    let summary = summary(global, &totals, &scan, started.elapsed());
    if is_stdout {
        output::stderr_line(summary);
        return ensure_complete(&scan, &totals);
    }
    // A closed stdout counts as success, which must not hide that shards are missing.
    let printed = output::line(summary);
    ensure_complete(&scan, &totals).and(printed)
}

/// Writes the export under a new temporary name, and renames it once it is durable. An error or a signal
/// deletes the temporary file.
async fn copy_to_file(global: &GlobalArgs, args: &ExportArgs, scan: &mut Scan) -> Result<Totals> {
    let path = &args.file;
    let name = args.file.display().to_string();
    let dir = output::dir_of(path);
    let existing = if args.overwrite { Existing::Replace } else { Existing::Keep };
    let permissions = check_destination(path, existing)?;
    let mut signals = ShutdownSignals::listen()?.with_hangup()?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("flotilla-export-").suffix(".partial").permissions(permissions);
    let mut file = builder.tempfile_in(dir).with_context(|| format!("cannot create {name}"))?;
    let totals = tokio::select! {
        copied = Box::pin(copy(global, args, scan, file.as_file_mut(), &name)) => copied?,
        signal = signals.next() => {
            return Err(exit::failure(format!("the export was stopped by {signal}; {name} was not written")));
        }
    };
    file.as_file().sync_all().with_context(|| format!("cannot write to {name}"))?;
    // An incomplete export never replaces a file.
    let existing = if ensure_complete(scan, &totals).is_ok() { existing } else { Existing::Keep };
    if let Err(error) = publish(file, path, existing) {
        ensure_complete(scan, &totals).context(error.to_string())?;
        return Err(error);
    }
    let synced = File::open(dir).and_then(|dir| dir.sync_all()).or_else(ignore_unsupported);
    synced.with_context(|| format!("cannot fsync the directory of {name}"))?;
    Ok(totals)
}

fn ignore_unsupported(error: io::Error) -> io::Result<()> {
    let kinds = [ErrorKind::InvalidInput, ErrorKind::Unsupported, ErrorKind::PermissionDenied];
    if kinds.contains(&error.kind()) { Ok(()) } else { Err(error) }
}

/// Checks that the export may be written to `path`, and returns the permissions for it, before the umask.
fn check_destination(path: &Path, existing: Existing) -> Result<Permissions> {
    let problem = match path.symlink_metadata() {
        Err(_) => return Ok(Permissions::from_mode(0o600)),
        Ok(found) if !found.is_file() => "is not a regular file; specify a file, or - for stdout",
        Ok(found) if existing == Existing::Replace => return Ok(found.permissions()),
        Ok(_) => "already exists; choose another name, or pass --overwrite to replace it",
    };
    Err(exit::usage_error(format!("{} {problem}", path.display())))
}

/// Gives the finished export its name. If that fails, the export keeps its temporary name.
fn publish(file: NamedTempFile, path: &Path, existing: Existing) -> Result<()> {
    let Err(failed) = existing.persist(file, path) else { return Ok(()) };
    let (_, kept) = failed.file.keep()?;
    let path = path.display();
    let kept = kept.display();
    Err(exit::failure(format!("{path} was left unchanged ({}), and the export is in {kept}", failed.error)))
}

fn ensure_complete(scan: &Scan, totals: &Totals) -> Result<()> {
    const OMITTED: &str = "--stale omits Redis collections and databases 1 to 15; restore the quorum and \
                           export without it, or take them from a backup";
    match data::ensure_complete(scan) {
        Ok(()) if totals.omits_redis_keys => {
            Err(exit::incomplete(format!("the output is incomplete, because {OMITTED}")))
        }
        Err(error) if totals.omits_redis_keys => Err(exit::with_note(&error, OMITTED)),
        result => result,
    }
}

async fn copy(
    global: &GlobalArgs,
    args: &ExportArgs,
    scan: &mut Scan,
    out: &mut dyn Write,
    name: &str,
) -> Result<Totals> {
    let progress = Progress::count(if args.stale { None } else { expected_keys(global).await });
    let totals = Totals { keys: 0, bytes: 0, omits_redis_keys: false };
    let mut destination = Destination { out: BufWriter::new(out), name, progress, totals };
    let mut reader = None;
    let mut text = Vec::new();
    destination.append(format!("{HEADER}\n").as_bytes())?;
    destination.finish_keys(0)?;
    while let Some(page) = scan.next_page_with_expiry().await? {
        text.clear();
        let mut collections = Vec::new();
        for ScannedKey { key, found, expires_at_ms, .. } in &page {
            if found.value_type.is_collection() {
                collections.push(key.clone());
            } else {
                lines::format_line(&mut text, key, &found.value, *expires_at_ms);
                destination.totals.bytes += (key.len() + found.value.len()) as u64;
            }
        }
        destination.append(&text)?;
        destination.finish_keys(page.len() - collections.len())?;
        if args.stale {
            destination.totals.omits_redis_keys |= !collections.is_empty();
        } else if !collections.is_empty() {
            connected(global, &mut reader).await?.read(&collections, &mut destination).await?;
            destination.finish_keys(collections.len())?;
        }
    }
    if args.stale {
        destination.totals.omits_redis_keys |= !scan.other_databases().is_empty();
    } else {
        for database in scan.other_databases() {
            copy_database(connected(global, &mut reader).await?, database, &mut destination).await?;
        }
    }
    let trailer = match (data::format_missing_shards(scan), destination.totals.omits_redis_keys) {
        (None, false) => format!("{TRAILER}\n"),
        (Some(shards), false) => format!("{TRAILER_INCOMPLETE}{shards}\n"),
        (shards, true) => format!(
            "{TRAILER_INCOMPLETE}{}; omitted: Redis collections and databases 1 to 15\n",
            shards.as_deref().unwrap_or("none")
        ),
    };
    destination.append(trailer.as_bytes())?;
    destination.finish_keys(0)?;
    Ok(destination.totals)
}

async fn connected<'a>(global: &GlobalArgs, reader: &'a mut Option<Reader>) -> Result<&'a mut Reader> {
    match reader {
        Some(reader) => Ok(reader),
        None => Ok(reader.insert(Reader::new(Box::pin(Connection::to_cluster(global)).await?).await?)),
    }
}

async fn copy_database(reader: &mut Reader, database: u8, destination: &mut Destination<'_>) -> Result<()> {
    reader.select(database).await?;
    check_readable(reader, database).await?;
    let mut cursor = Some(0);
    while let Some(keys) = reader.scan(&mut cursor).await? {
        reader.read(&keys, destination).await?;
        destination.finish_keys(keys.len())?;
    }
    // The grant may have been revoked meanwhile.
    check_readable(reader, database).await
}

/// Checks that the user may read all keys of the selected `database`, because `SCAN` skips the others.
async fn check_readable(reader: &mut Reader, database: u8) -> Result<()> {
    // Grants are prefixes, so those that cover every key of one byte cover all keys.
    let mut command = redis::cmd("EXISTS");
    for byte in 0..=u8::MAX {
        command.arg(&[byte][..]);
    }
    let note = format!(
        "database {database} has keys, so an export needs a role with --database {database} --read ''"
    );
    reader.connection.query::<u64>(&command).await.map(drop).map_err(|error| exit::with_note(&error, &note))
}

impl Destination<'_> {
    fn append(&mut self, text: &[u8]) -> Result<()> {
        self.out.write_all(text).with_context(|| self.write_error())
    }

    /// Flushes the output, which holds `count` further keys.
    fn finish_keys(&mut self, count: usize) -> Result<()> {
        self.totals.keys += count as u64;
        self.progress.set_label(table::format_bytes(self.totals.bytes));
        self.progress.advance(count as u64);
        self.out.flush().with_context(|| self.write_error())
    }

    fn write_error(&self) -> String {
        format!("the export failed: cannot write to {}", self.name)
    }
}

impl Sink for Destination<'_> {
    async fn write(&mut self, key: &Bytes, command: RedisCommand) -> Result<()> {
        self.totals.bytes += command.bytes() as u64;
        self.append(&command.line(key))
    }
}

/// Returns the number of keys that the group leaders report. It only sizes the progress bar, so errors are
/// ignored.
async fn expected_keys(global: &GlobalArgs) -> Option<u64> {
    let global = global.with(&global.endpoints.0, global.timeout.min(Duration::from_secs(2)));
    let view = probe::cluster_view(&global).await.ok()?;
    Some(flotilla_admin::health::assess(&view).key_count()).filter(|keys| *keys > 0)
}

fn summary(
    global: &GlobalArgs,
    Totals { keys, bytes, .. }: &Totals,
    scan: &Scan,
    elapsed: Duration,
) -> String {
    if global.json {
        let seconds = elapsed.as_secs_f64();
        let missing = data::missing_shards(scan);
        return json!({ "exported": keys, "bytes": bytes, "seconds": seconds, "missing_shards": missing })
            .to_string();
    }
    format!("exported {keys} keys, {} in {}", table::format_bytes(*bytes), duration::format(elapsed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_export_is_private() {
        let permissions = check_destination(Path::new("/nonexistent/all.tsv"), Existing::Replace).unwrap();
        assert_eq!(permissions.mode(), 0o600);
    }
}
