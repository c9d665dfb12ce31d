//! `flotilla import`: writes each line of a file as a put, with many puts in flight.
//!
//! A regular file is read twice, first to check it, so that a malformed file changes nothing. Lines with the
//! same key are written in file order, and other lines in any order. The import stops at the first failed
//! put, or at the first malformed line of a pipe. It then waits for the puts in flight and reports what was
//! written. Lines with Redis commands, and a whole Redis, go through [`crate::redis_copy`].

use std::collections::HashSet;
use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_client::{Client, ClientError};
use serde_json::json;
use tokio::task::JoinSet;

use crate::GlobalArgs;
use crate::lines::{Format, Line, LineReader, RedisCommand};
use crate::progress::Progress;
use crate::redis_copy::{self, Connection, Sink, Writer};
use crate::{connect, duration, exit, output, table};

/// The maximum number of concurrent puts.
const IN_FLIGHT_MAX: usize = 256;
/// The limit on the total size of keys and values in flight, which bounds memory use with large values.
const IN_FLIGHT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Arguments of `flotilla import`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Each line is a key, a tab and a value, in UTF-8. A byte order mark, CRLF and empty lines \
        are accepted. An optional third column, expires_at_ms=UNIX_TIME_IN_MS, sets the key's expiry time; \
        keys that have already expired by this machine's clock are skipped. Keys get new versions.\n\n\
        In an export and with --format escaped, \\\\, \\t, \\n, \\r and \\xNN encode a backslash, a tab, a \
        newline, a carriage return and the byte NN.\n\n\
        A file is checked completely before the first write. A pipe cannot be, so the lines before a \
        malformed one are written. Each put is retried until --timeout. It is safe to import the same file \
        again.\n\n\
        A URL, redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] or rediss:// for TLS, copies all databases \
        of that server, or the named one, and then compares every key. Stop its writers first. The password \
        may also be in REDISCLI_AUTH."
)]
pub struct ImportArgs {
    /// Input file, `-` for stdin, or the URL of a Redis server
    #[arg(value_name = "SOURCE")]
    file: PathBuf,
    /// How to read a file that `flotilla export` did not write
    #[arg(long, value_enum, default_value_t = Format::Auto)]
    format: Format,
}

/// The result of the put for one line.
struct PutOutcome {
    line: u64,
    length: u64,
    key: Bytes,
    bytes: u64,
    result: Result<(), ClientError>,
}

/// The state of a running import.
struct Importer<'a> {
    global: &'a GlobalArgs,
    client: Client,
    /// Connected at the first line with a Redis command. Commands and puts are never in flight together.
    redis: Option<Writer>,
    progress: Progress,
    puts: JoinSet<PutOutcome>,
    keys_in_flight: HashSet<Bytes>,
    bytes_in_flight: u64,
    /// The number of acknowledged lines. `imported_bytes` is the size of their keys and values.
    imported: u64,
    imported_bytes: u64,
    /// The number of lines that were skipped because their keys had expired.
    expired: u64,
    /// The line number and error of the failed put with the lowest line number.
    first_failure: Option<(u64, ClientError)>,
}

/// Runs `flotilla import`.
pub async fn run(global: &GlobalArgs, args: ImportArgs) -> Result<()> {
    if let Some(url) =
        args.file.to_str().filter(|it| it.starts_with("redis://") || it.starts_with("rediss://"))
    {
        return Box::pin(redis_copy::import::run(global, url)).await;
    }
    let (mut lines, size) = open_checked(&args.file, args.format).await?;
    let client = connect::for_many_operations(global, IN_FLIGHT_MAX).await?;
    let started = Instant::now();
    let mut import = Importer {
        global,
        client,
        redis: None,
        progress: Progress::bytes(size),
        puts: JoinSet::new(),
        keys_in_flight: HashSet::new(),
        bytes_in_flight: 0,
        imported: 0,
        imported_bytes: 0,
        expired: 0,
        first_failure: None,
    };
    let read_result = Box::pin(import.send_lines(&mut lines)).await;
    import.drain().await?;
    let read_result = read_result?;
    import.flush_commands().await?;
    import.check_result(&lines, read_result)?;
    if let Some(refused @ 1..) = import.redis.as_ref().map(|writer| writer.refused) {
        return Err(exit::failure(format!("{refused} keys could not be imported, and are named above")));
    }
    if let Some(shards) = lines.missing_shards() {
        let name = lines.name();
        output::stderr_line(format_args!(
            "warning: {name} is an incomplete export; missing shards: {shards}"
        ));
    }
    import.print_summary(started.elapsed())
}

/// Opens `path`, or stdin for `-`. If that is a regular file, checks all its lines and also returns its size.
async fn open_checked(path: &Path, format: Format) -> Result<(LineReader, Option<u64>)> {
    let (name, file) = match path == Path::new("-") {
        true => ("standard input".to_owned(), std::io::stdin().as_fd().try_clone_to_owned().map(File::from)),
        false => (path.display().to_string(), File::open(path)),
    };
    let mut file = file.with_context(|| format!("cannot open {name}"))?;
    let cannot_read = || format!("cannot read {name}");
    let reader = |file| LineReader::new(tokio::fs::File::from_std(file), &name, format);
    let metadata = file.metadata().with_context(cannot_read)?;
    if !metadata.is_file() {
        return Ok((reader(file), None));
    }
    let start = file.stream_position().with_context(cannot_read)?;
    let mut lines = reader(file.try_clone().with_context(cannot_read)?);
    let progress = Progress::bytes(Some(metadata.len()));
    progress.set_label("checking");
    while let Some(line) = lines.next().await? {
        let number = lines.number();
        let refuse =
            |error| exit::usage_error(format!("{name}, line {number}: {error} (nothing was imported)"));
        progress.advance(line.map_err(refuse)?.length);
    }
    file.seek(SeekFrom::Start(start)).with_context(cannot_read)?;
    Ok((reader(file), Some(metadata.len())))
}

impl Importer<'_> {
    /// Sends lines until the input ends or an error occurs. The inner error is the input's. A failed put is
    /// recorded in `first_failure` instead.
    async fn send_lines(&mut self, lines: &mut LineReader) -> Result<Result<()>> {
        while self.first_failure.is_none() {
            let mut line = match lines.next().await {
                Ok(Some(Ok(line))) => line,
                Ok(Some(Err(error))) => return Ok(Err(exit::usage_error(error.to_string()))),
                end => return Ok(end.map(drop)),
            };
            if let Some(command) = line.command.take() {
                self.drain().await?;
                self.send_command(&line, command).await?;
                continue;
            }
            self.flush_commands().await?;
            self.wait_for_capacity(&line).await?;
            if self.first_failure.is_none() {
                self.send(line);
            }
        }
        Ok(Ok(()))
    }

    async fn send_command(&mut self, line: &Line, command: RedisCommand) -> Result<()> {
        if self.first_failure.is_some() {
            return Ok(());
        }
        let writer = match &mut self.redis {
            Some(writer) => writer,
            absent => absent.insert(Writer::new(Box::pin(Connection::to_cluster(self.global)).await?)),
        };
        self.imported += 1;
        self.imported_bytes += command.bytes() as u64;
        self.progress.advance(line.length);
        writer.write(&line.key, command).await
    }

    async fn flush_commands(&mut self) -> Result<()> {
        if let Some(writer) = &mut self.redis { writer.flush().await } else { Ok(()) }
    }

    /// Waits until `line` fits within the in-flight limits and no put for the same key is in flight.
    async fn wait_for_capacity(&mut self, line: &Line) -> Result<()> {
        let bytes = payload_bytes(line);
        while self.puts.len() >= IN_FLIGHT_MAX
            || (self.bytes_in_flight > 0 && self.bytes_in_flight + bytes > IN_FLIGHT_BYTES_MAX)
            || self.keys_in_flight.contains(&line.key)
        {
            self.join_next().await?;
        }
        Ok(())
    }

    fn send(&mut self, line: Line) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let ttl = line.expires_at_ms.map(|at| Duration::from_millis(at).saturating_sub(now));
        if ttl.is_some_and(|ttl| ttl.as_millis() == 0) {
            self.expired += 1;
            self.progress.advance(line.length);
            return;
        }
        self.keys_in_flight.insert(line.key.clone());
        let bytes = payload_bytes(&line);
        self.bytes_in_flight += bytes;
        let client = self.client.clone();
        self.puts.spawn(async move {
            let Line { number, length, key, value, .. } = line;
            let result = match ttl {
                Some(ttl) => client.put_with_ttl(key.clone(), value, ttl).await.map(drop),
                None => client.put(key.clone(), value).await.map(drop),
            };
            PutOutcome { line: number, length, key, bytes, result }
        });
    }

    async fn join_next(&mut self) -> Result<()> {
        let Some(put) = self.puts.join_next().await else { return Ok(()) };
        let put = put.context("a put task panicked or was cancelled")?;
        self.keys_in_flight.remove(&put.key);
        self.bytes_in_flight -= put.bytes;
        match put.result {
            Ok(()) => {
                self.imported += 1;
                self.imported_bytes += put.bytes;
                self.progress.set_label(format!("{} lines", self.imported));
                self.progress.advance(put.length);
            }
            Err(error) if self.first_failure.as_ref().is_none_or(|(line, _)| put.line < *line) => {
                self.first_failure = Some((put.line, error));
            }
            Err(_) => {}
        }
        Ok(())
    }

    async fn drain(&mut self) -> Result<()> {
        while !self.puts.is_empty() {
            self.join_next().await?;
        }
        Ok(())
    }

    fn check_result(&mut self, lines: &LineReader, read_result: Result<()>) -> Result<()> {
        let name = lines.name();
        let imported = self.imported;
        if let Some((line, error)) = self.first_failure.take() {
            let message = format!(
                "{name}, line {line}: the put was not acknowledged ({imported} lines were imported, \
                 including all earlier ones; run the import again to finish it)"
            );
            return Err(error).context(message);
        }
        let line = lines.number();
        read_result.with_context(|| {
            format!(
                "{name}, line {line}: import stopped here ({imported} lines were imported, and no later one)"
            )
        })
    }

    fn print_summary(&self, elapsed: Duration) -> Result<()> {
        let lines = self.imported;
        let bytes = self.imported_bytes;
        let expired = self.expired;
        if self.global.json {
            let seconds = elapsed.as_secs_f64();
            let summary =
                json!({ "imported": lines, "expired": expired, "bytes": bytes, "seconds": seconds });
            return output::json(&summary);
        }
        let skipped = if expired > 0 { format!("; skipped {expired} expired keys") } else { String::new() };
        output::line(format_args!(
            "imported {lines} lines, {} in {}{skipped}",
            table::format_bytes(bytes),
            duration::format(elapsed)
        ))
    }
}

fn payload_bytes(line: &Line) -> u64 {
    (line.key.len() + line.value.len()) as u64
}
