//! `flotilla import`: writes the lines of a file in [batches].
//!
//! A regular file is read twice, first to check it, so that a malformed file changes nothing. Lines with the
//! same key are written in file order, and other lines in any order. The import stops at the first failed
//! write, or at the first malformed line of a pipe. It then finishes the earlier lines and reports what was
//! written. Lines with Redis commands, and a whole Redis, go through [`crate::redis_copy`].

mod batches;

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::json;

use self::batches::{BatchWriter, IN_FLIGHT_MAX, Totals};
use crate::GlobalArgs;
use crate::lines::{Format, Line, LineReader, RedisCommand};
use crate::progress::Progress;
use crate::redis_copy::{self, Connection, Sink, Writer};
use crate::{connect, duration, exit, output, table};

/// Arguments of `flotilla import`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Each line is a key, a tab and a value, in UTF-8. A byte order mark, CRLF and empty lines \
        are accepted. An optional third column, expires_at_ms=UNIX_TIME_IN_MS, sets the key's expiry time; \
        if that has passed by this machine's clock, the key is deleted. Keys get new versions.\n\n\
        In an export and with --format escaped, \\\\, \\t, \\n, \\r and \\xNN encode a backslash, a tab, a \
        newline, a carriage return and the byte NN.\n\n\
        A file is checked completely before the first write. A pipe cannot be, so the lines before a \
        malformed one are written. Each batch is retried until --timeout. Importing a file again \
        completes it, but also overwrites or deletes what clients have written to its keys since.\n\n\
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

/// The state of a running import.
struct Importer<'a> {
    global: &'a GlobalArgs,
    batches: BatchWriter,
    /// Connected at the first line with a Redis command. Commands and batches are never in flight together.
    redis: Option<Writer>,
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
    let batches = BatchWriter::new(client, Progress::bytes(size));
    let mut import = Importer { global, batches, redis: None };
    let read_result = Box::pin(import.send_lines(&mut lines)).await;
    import.batches.flush().await;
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
    /// Sends lines until the input ends or an error occurs. The inner error is the input's. A failed write is
    /// recorded in `first_failure` instead.
    async fn send_lines(&mut self, lines: &mut LineReader) -> Result<Result<()>> {
        while self.batches.first_failure.is_none() {
            let mut line = match lines.next().await {
                Ok(Some(Ok(line))) => line,
                Ok(Some(Err(error))) => return Ok(Err(exit::usage_error(error.to_string()))),
                end => return Ok(end.map(drop)),
            };
            if let Some(command) = line.command.take() {
                self.batches.flush().await;
                self.send_command(&line, command).await?;
                continue;
            }
            self.flush_commands().await?;
            self.batches.write(line).await;
        }
        Ok(Ok(()))
    }

    async fn send_command(&mut self, line: &Line, command: RedisCommand) -> Result<()> {
        if self.batches.first_failure.is_some() {
            return Ok(());
        }
        let writer = match &mut self.redis {
            Some(writer) => writer,
            absent => absent.insert(Writer::new(Box::pin(Connection::to_cluster(self.global)).await?)),
        };
        self.batches.totals.lines += 1;
        self.batches.totals.bytes += command.bytes() as u64;
        self.batches.progress.advance(line.length);
        writer.write(&line.key, command).await
    }

    async fn flush_commands(&mut self) -> Result<()> {
        if let Some(writer) = &mut self.redis { writer.flush().await } else { Ok(()) }
    }

    fn check_result(&mut self, lines: &LineReader, read_result: Result<()>) -> Result<()> {
        let name = lines.name();
        let imported = self.batches.totals.lines;
        if let Some((line, error)) = self.batches.first_failure.take() {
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
        let Totals { lines, bytes, expired } = self.batches.totals;
        if self.global.json {
            let seconds = elapsed.as_secs_f64();
            let summary =
                json!({ "imported": lines, "expired": expired, "bytes": bytes, "seconds": seconds });
            return output::json(&summary);
        }
        let skipped = match expired {
            0 => String::new(),
            _ => format!("; skipped {expired} expired keys, and deleted any older values"),
        };
        output::line(format_args!(
            "imported {lines} lines, {} in {}{skipped}",
            table::format_bytes(bytes),
            duration::format(elapsed)
        ))
    }
}
