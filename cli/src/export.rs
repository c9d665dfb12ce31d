//! `flotilla export`: writes all keys in key order, in the format that `import` reads ([`crate::lines`]).

use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_client::{Scan, ScanOptions, ScanRange, ScannedKey};
use serde_json::json;
use tempfile::NamedTempFile;

use crate::GlobalArgs;
use crate::lines::{self, HEADER, TRAILER, TRAILER_INCOMPLETE};
use crate::output::Existing;
use crate::progress::Progress;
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
    /// Exits with 4 if a shard has no reachable replica
    #[arg(long)]
    stale: bool,
}

/// The number of exported keys, and the total size of the keys and their values.
struct Totals {
    keys: u64,
    bytes: u64,
}

/// Runs `flotilla export`.
pub async fn run(global: &GlobalArgs, args: ExportArgs) -> Result<()> {
    let client = connect::for_many_operations(global, 1).await?;
    let started = Instant::now();
    let mut scan = client.scan(ScanRange::All, ScanOptions { stale: args.stale, ..ScanOptions::default() });
    let expected = if args.stale { None } else { expected_keys(global).await };
    let is_stdout = args.file == Path::new("-");
    let totals = if is_stdout {
        // Unlike for other commands, a closed pipe is a failure: the reader does not have the whole export.
        copy(&mut scan, expected, &mut io::stdout(), "standard output").await?
    } else {
        copy_to_file(&mut scan, expected, &args).await?
    };
    let summary = summary(global, &totals, &scan, started.elapsed());
    if is_stdout {
        output::stderr_line(summary);
        return data::ensure_complete(&scan);
    }
    // A closed stdout counts as success, which must not hide that shards are missing.
    let printed = output::line(summary);
    data::ensure_complete(&scan).and(printed)
}

/// Writes the export under a new temporary name, and renames it once it is durable. An error or a signal
/// deletes the temporary file.
async fn copy_to_file(scan: &mut Scan, expected: Option<u64>, args: &ExportArgs) -> Result<Totals> {
    let path = &args.file;
    let name = args.file.display().to_string();
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let existing = if args.overwrite { Existing::Replace } else { Existing::Keep };
    let permissions = check_destination(path, existing)?;
    let mut signals = ShutdownSignals::listen()?.with_hangup()?;
    let mut builder = tempfile::Builder::new();
    builder.prefix("flotilla-export-").suffix(".partial").permissions(permissions);
    let mut file = builder.tempfile_in(dir).with_context(|| format!("cannot create {name}"))?;
    let totals = tokio::select! {
        copied = copy(scan, expected, file.as_file_mut(), &name) => copied?,
        signal = signals.next() => {
            return Err(exit::failure(format!("the export was stopped by {signal}; {name} was not written")));
        }
    };
    file.as_file().sync_all().with_context(|| format!("cannot write to {name}"))?;
    // An incomplete export never replaces a file.
    let existing = if scan.missing_shards().is_empty() { existing } else { Existing::Keep };
    if let Err(error) = publish(file, path, existing) {
        data::ensure_complete(scan).context(error.to_string())?;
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

async fn copy(scan: &mut Scan, expected: Option<u64>, out: &mut impl Write, name: &str) -> Result<Totals> {
    let progress = Progress::count(expected);
    let mut write = |text: &[u8]| {
        let written = out.write_all(text).and_then(|()| out.flush());
        written.with_context(|| format!("the export failed: cannot write to {name}"))
    };
    let mut totals = Totals { keys: 0, bytes: 0 };
    let mut text = Vec::new();
    write(format!("{HEADER}\n").as_bytes())?;
    while let Some(page) = scan.next_page_with_expiry().await? {
        text.clear();
        for ScannedKey { key, found, expires_at_ms, .. } in &page {
            lines::format_line(&mut text, key, &found.value, *expires_at_ms);
            totals.bytes += (key.len() + found.value.len()) as u64;
        }
        write(&text)?;
        totals.keys += page.len() as u64;
        progress.set_label(table::format_bytes(totals.bytes));
        progress.advance(page.len() as u64);
    }
    let trailer = match data::format_missing_shards(scan) {
        Some(shards) => format!("{TRAILER_INCOMPLETE}{shards}\n"),
        None => format!("{TRAILER}\n"),
    };
    write(trailer.as_bytes())?;
    Ok(totals)
}

/// Returns the number of keys that the group leaders report. It only sizes the progress bar, so errors are
/// ignored.
async fn expected_keys(global: &GlobalArgs) -> Option<u64> {
    let global = global.with(&global.endpoints.0, global.timeout.min(Duration::from_secs(2)));
    let view = probe::cluster_view(&global).await.ok()?;
    Some(flotilla_client::health::assess(&view).key_count()).filter(|keys| *keys > 0)
}

fn summary(global: &GlobalArgs, Totals { keys, bytes }: &Totals, scan: &Scan, elapsed: Duration) -> String {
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
