//! `flotilla export`: writes keys in the format that `import` reads ([`crate::lines`]).
//!
//! An [`Export`] returns them as they were at one instant. With `--stale`, a scan returns the strings of
//! database 0 instead.

use std::ffi::OsString;
use std::fs::{File, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_client::export::{Export, Row};
use flotilla_client::rpc::RpcClient;
use flotilla_client::{Client, ClientError, Scan, ScanOptions, ScanRange, ScannedKey};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::monitor_v1::GetKeyspacesRequest;
use flotilla_types::keys::DATABASES;
use futures::future::join_all;
use serde_json::json;
use tempfile::NamedTempFile;

use crate::GlobalArgs;
use crate::lines::{self, HEADER, TRAILER, TRAILER_INCOMPLETE};
use crate::output::Existing;
use crate::progress::Progress;
use crate::stop::ShutdownSignals;
use crate::{connect, data, duration, exit, output, probe, table};

/// For how long an export looks for etcd keyspaces. A stale export must not wait for a quorum.
const KEYSPACE_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `flotilla export`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "An export is the state of the whole cluster at one instant. Writes wait for a moment at its \
        start, and then go on. It holds the value and the expiry time of every key, with Redis collections and \
        databases; see `flotilla import --help` for the format. FILE appears only when the export has ended, \
        and `import` refuses an export that was cut short. For a copy with versions, users and etcd keyspaces, \
        use `flotilla backup start`."
)]
pub struct ExportArgs {
    /// Output file; `-` writes to stdout
    file: PathBuf,
    /// Export only the keys with this prefix, from each Redis database in which you may read them
    /// [default: all keys]
    #[arg(long, allow_hyphen_values = true, value_parser = data::not_a_flag())]
    prefix: Option<OsString>,
    /// Replace FILE if it exists. An export that lacks shards never replaces a file
    #[arg(long)]
    overwrite: bool,
    /// Read each shard from its newest reachable replica, which needs no quorum, may miss recent writes and
    /// is not at one instant. Exits with 4 if a shard has no reachable replica, or if there are Redis
    /// collections or keys in databases 1 to 15, which it omits
    #[arg(long)]
    stale: bool,
}

/// What an export has written.
#[derive(Default)]
struct Totals {
    keys: u64,
    /// The size of the keys and their values.
    bytes: u64,
    /// The finished scan of a stale export.
    stale_scan: Option<Scan>,
    /// Whether a stale export has omitted collections or other databases.
    omits_redis_keys: bool,
    /// The etcd keyspaces that have keys. No export holds them.
    omitted_keyspaces: Vec<String>,
}

/// The output of an export.
struct Destination<'a> {
    out: &'a mut dyn Write,
    name: &'a str,
    /// The lines that have not been written yet.
    text: Vec<u8>,
    totals: Totals,
}

/// Runs `flotilla export`.
pub async fn run(global: &GlobalArgs, args: ExportArgs) -> Result<()> {
    let started = Instant::now();
    let is_stdout = args.file == Path::new("-");
    let totals = if is_stdout {
        // Unlike for other commands, a closed pipe is a failure: the reader does not have the whole export.
        Box::pin(copy(global, &args, &mut output::Stdout, "standard output")).await?
    } else {
        Box::pin(copy_to_file(global, &args)).await?
    };
    let summary = summary(global, &totals, started.elapsed());
    if is_stdout {
        output::stderr_line(summary);
        return ensure_complete(&totals);
    }
    // A closed stdout counts as success, which must not hide that shards are missing.
    let printed = output::line(summary);
    ensure_complete(&totals).and(printed)
}

/// Writes the export under a new temporary name, and renames it once it is durable. An error or a signal
/// deletes the temporary file.
async fn copy_to_file(global: &GlobalArgs, args: &ExportArgs) -> Result<Totals> {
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
        copied = Box::pin(copy(global, args, file.as_file_mut(), &name)) => copied?,
        signal = signals.next() => {
            return Err(exit::failure(format!("the export was stopped by {signal}; {name} was not written")));
        }
    };
    file.as_file().sync_all().with_context(|| format!("cannot write to {name}"))?;
    // An incomplete export never replaces a file.
    let existing = if ensure_complete(&totals).is_ok() { existing } else { Existing::Keep };
    if let Err(error) = publish(file, path, existing) {
        ensure_complete(&totals).context(error.to_string())?;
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

fn ensure_complete(totals: &Totals) -> Result<()> {
    const OMITTED: &str = "--stale omits Redis collections and databases 1 to 15; restore the quorum and \
                           export without it, or take them from a backup";
    match totals.stale_scan.as_ref().map_or(Ok(()), data::ensure_complete) {
        Ok(()) if totals.omits_redis_keys => {
            Err(exit::incomplete(format!("the output is incomplete, because {OMITTED}")))
        }
        Err(error) if totals.omits_redis_keys => Err(exit::with_note(&error, OMITTED)),
        result => result,
    }
}

async fn copy(global: &GlobalArgs, args: &ExportArgs, out: &mut dyn Write, name: &str) -> Result<Totals> {
    let mut destination = Destination { out, name, text: Vec::new(), totals: Totals::default() };
    // The header comes before any failure, so that `import` finds an export that was cut short.
    destination.write_line(HEADER)?;
    let client = connect::for_many_operations(global, 1).await?;
    let prefix = args.prefix.clone().map(data::argument_bytes).unwrap_or_default();
    let is_whole = prefix.is_empty();
    let find_keyspaces = async || {
        let is_open = global.credentials.tls.is_none();
        match is_whole && (is_open || Box::pin(sees_keyspaces(global, &client)).await) {
            true => Box::pin(warn_of_keyspaces(&client)).await,
            false => Vec::new(),
        }
    };
    if args.stale {
        destination.totals.omitted_keyspaces = find_keyspaces().await;
        Box::pin(copy_stale(&client, prefix, &mut destination)).await?;
        return Ok(destination.totals);
    }
    let progress = Progress::count(if prefix.is_empty() { expected_keys(global).await } else { None });
    let mut export = Export::begin(&client, prefix.clone()).await?;
    // Only now has the client followed a cutover.
    destination.totals.omitted_keyspaces = find_keyspaces().await;
    let copied = copy_rows(&mut export, &mut destination, &progress).await;
    let databases: Vec<u8> =
        (0..DATABASES).filter(|it| export.readable_databases() & (1 << it) != 0).collect();
    export.release().await;
    copied?;
    if !prefix.is_empty() && databases.len() < DATABASES.into() {
        progress.println(format_args!(
            "note: the export covers only the Redis databases in which this user may read the prefix: \
             {databases:?}"
        ));
    }
    destination.write_line(TRAILER)?;
    Ok(destination.totals)
}

/// Returns whether any node shows this user an etcd keyspace. Unlike a request for the list of keyspaces,
/// this logs no denial for an ordinary user.
async fn sees_keyspaces(global: &GlobalArgs, client: &Client) -> bool {
    let env = global.environment();
    let timeout = client.timeout().min(KEYSPACE_LIST_TIMEOUT);
    let calls = client.endpoints().into_iter().filter_map(|address| {
        let node =
            RpcClient::connect(&env, &address, ConnectionClass::Client, Some(client.cluster())).ok()?;
        Some(tokio::time::timeout(timeout, node.call(GetKeyspacesRequest {})))
    });
    join_all(calls).await.into_iter().any(|reply| matches!(reply, Ok(Ok(report)) if !report.sizes.is_empty()))
}

/// Returns the names of the etcd keyspaces that have keys, and warns that the export omits them.
async fn warn_of_keyspaces(client: &Client) -> Vec<String> {
    const NEXT_STEP: &str = "to keep etcd keyspaces, use `flotilla backup start` or `flotilla etcd copy`";
    let keyspaces = Keyspaces::of(client).with_timeout(client.timeout().min(KEYSPACE_LIST_TIMEOUT));
    let names: Vec<String> = match keyspaces.list().await {
        Ok(all) => all.into_iter().filter(|it| it.keys > 0).map(|it| it.name).collect(),
        // The cluster is too old for keyspaces, or they belong to others than this user.
        Err(ClientError::Admin { .. } | ClientError::Denied { .. }) => Vec::new(),
        Err(_) => {
            output::stderr_line(format!(
                "warning: cannot check for keyspaces, which an export omits; {NEXT_STEP}"
            ));
            Vec::new()
        }
    };
    if let Some(first) = names.first() {
        let others = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
        output::stderr_line(format!("warning: the export omits the keyspace {first}{others}; {NEXT_STEP}"));
    }
    names
}

async fn copy_rows(
    export: &mut Export,
    destination: &mut Destination<'_>,
    progress: &Progress,
) -> Result<()> {
    loop {
        let page = export.next_page().await;
        let database = export.database();
        let Some(rows) = page.map_err(|error| explain_denial(error, database))? else { return Ok(()) };
        let keys = destination.totals.keys;
        rows.iter().for_each(|row| destination.add_row(database, row));
        destination.flush()?;
        progress.set_label(table::format_bytes(destination.totals.bytes));
        progress.advance(destination.totals.keys - keys);
    }
}

fn explain_denial(error: ClientError, database: u8) -> anyhow::Error {
    if database == 0 || error.kind() != flotilla_client::ErrorKind::Denied {
        return error.into();
    }
    let note = format!(
        "database {database} has keys, so an export needs a role with --database {database} --read ''"
    );
    exit::with_note(&error.into(), &note)
}

async fn copy_stale(client: &Client, prefix: Bytes, destination: &mut Destination<'_>) -> Result<()> {
    let progress = Progress::count(None);
    let mut scan =
        client.scan(ScanRange::Prefix(prefix), ScanOptions { stale: true, ..ScanOptions::default() });
    let mut omits_redis_keys = false;
    while let Some(page) = scan.next_page_with_expiry().await? {
        for ScannedKey { key, found, expires_at_ms, .. } in &page {
            if found.value_type.is_collection() {
                omits_redis_keys = true;
            } else {
                destination.add_string(key, &found.value, *expires_at_ms);
            }
        }
        destination.flush()?;
        progress.set_label(table::format_bytes(destination.totals.bytes));
        progress.advance(page.len() as u64);
    }
    omits_redis_keys |= !scan.other_databases().is_empty();
    let trailer = match (data::format_missing_shards(&scan), omits_redis_keys) {
        (None, false) => TRAILER.to_owned(),
        (Some(shards), false) => format!("{TRAILER_INCOMPLETE}{shards}"),
        (shards, true) => format!(
            "{TRAILER_INCOMPLETE}{}; omitted: Redis collections and databases 1 to 15",
            shards.as_deref().unwrap_or("none")
        ),
    };
    destination.totals.omits_redis_keys = omits_redis_keys;
    destination.totals.stale_scan = Some(scan);
    destination.write_line(&trailer)
}

impl Destination<'_> {
    fn add_row(&mut self, database: u8, row: &Row) {
        if row.commands.is_empty() && !row.continues {
            return self.add_string(
                &row.key,
                &row.value,
                (row.expires_at_ms != 0).then_some(row.expires_at_ms),
            );
        }
        self.totals.keys += u64::from(!row.continues);
        for command in &row.commands {
            lines::format_command(&mut self.text, &row.key, database, &command.name, &command.args);
            self.totals.bytes += command.args.iter().map(Bytes::len).sum::<usize>() as u64;
        }
    }

    fn add_string(&mut self, key: &[u8], value: &[u8], expires_at_ms: Option<u64>) {
        lines::format_line(&mut self.text, key, value, expires_at_ms);
        self.totals.keys += 1;
        self.totals.bytes += (key.len() + value.len()) as u64;
    }

    fn write_line(&mut self, line: &str) -> Result<()> {
        self.text.extend(line.bytes().chain([b'\n']));
        self.flush()
    }

    fn flush(&mut self) -> Result<()> {
        let written = self.out.write_all(&self.text).and_then(|()| self.out.flush());
        self.text.clear();
        written.with_context(|| format!("the export failed: cannot write to {}", self.name))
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
    Totals { keys, bytes, stale_scan, omitted_keyspaces, .. }: &Totals,
    elapsed: Duration,
) -> String {
    if global.json {
        let seconds = elapsed.as_secs_f64();
        let missing = stale_scan.as_ref().map(data::missing_shards).unwrap_or_default();
        let mut summary =
            json!({ "exported": keys, "bytes": bytes, "seconds": seconds, "missing_shards": missing });
        if !omitted_keyspaces.is_empty() {
            summary["omitted_keyspaces"] = json!(omitted_keyspaces);
        }
        return summary.to_string();
    }
    let omitted = if omitted_keyspaces.is_empty() { "" } else { ", without etcd keyspaces" };
    format!("exported {keys} keys, {} in {}{omitted}", table::format_bytes(*bytes), duration::format(elapsed))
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
