//! `flotilla import`: writes the lines of a file in [batches].
//!
//! A regular file is read twice, first to check it, so that a malformed file changes nothing. Lines with the
//! same key are written in file order, and other lines in any order. The import stops at the first failed
//! write, or at the first malformed line of a pipe. It then finishes the earlier lines and reports what was
//! written. A key that has expired is skipped. Lines with Redis commands, and a whole Redis, go through
//! [`crate::redis_copy`].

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
use crate::lines::{Format, Line, LineError, LineReader, RedisCommand, Refusal};
use crate::progress::Progress;
use crate::redis_copy::{self, Connection, Sink, Writer};
use crate::{connect, duration, exit, output, table};

/// Arguments of `flotilla import`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "SOURCE is an export, or a table with a key and a value in each row: TSV or CSV, with \
        double quotes as spreadsheets write them, in UTF-8 or in UTF-16 with a byte order mark. Empty rows \
        and a header row of `key` and `value` are skipped. Unless you pass --format, a first row is refused \
        if it looks like a title or has common column names, such as `id` and `email`. Any other header row \
        becomes a key, so remove it.\n\n\
        An optional third column, expires_at_ms=UNIX_TIME_IN_MS, sets the key's expiry time. If that has \
        passed by this machine's clock, the key is skipped. Keys get new versions.\n\n\
        In an export and with --format escaped, \\\\, \\t, \\n, \\r and \\xNN encode a backslash, a tab, a \
        newline, a carriage return and the byte NN.\n\n\
        A file is checked completely before the first write. A pipe cannot be, so the lines before a \
        malformed one are written. Each batch is retried until --timeout. Importing a file again \
        completes it, but also overwrites what clients have written to its keys since.\n\n\
        A URL, redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] or rediss:// for TLS, copies all databases \
        of that server or of its whole Redis Cluster, or the named database, and then compares every key. \
        Stop its writers first. The password may also be in REDISCLI_AUTH."
)]
pub struct ImportArgs {
    /// Input file, `-` for stdin, or the URL of a Redis server
    #[arg(value_name = "SOURCE")]
    file: PathBuf,
    /// How to read a file that `flotilla export` did not write
    #[arg(long, value_enum, default_value_t = Format::Auto)]
    format: Format,
    /// When copying a Redis again, succeed although the cluster has keys that the Redis lacks
    #[arg(long)]
    allow_other_keys: bool,
}

/// An input whose lines are still to be read.
struct Input {
    /// Its name in messages.
    name: String,
    lines: LineReader,
    /// Its size in bytes, if it is a regular file.
    size: Option<u64>,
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
        return Box::pin(redis_copy::import::run(global, url, args.allow_other_keys)).await;
    }
    let Input { name, mut lines, size } = open_checked(&args.file, args.format)?;
    let client = connect::for_many_operations(global, IN_FLIGHT_MAX).await?;
    let started = Instant::now();
    let batches = BatchWriter::new(client, Progress::bytes(size));
    let mut import = Importer { global, batches, redis: None };
    let sent = Box::pin(import.send_lines(&mut lines)).await;
    import.batches.flush().await;
    let refusal = sent?;
    match &mut import.redis {
        // The last collection may lack lines.
        Some(writer) if refusal.is_some() => writer.abandon_last_key().await?,
        _ => import.flush_commands().await?,
    }
    import.check_result(&name, refusal)?;
    if let Some(shards) = lines.missing_shards() {
        output::stderr_line(format_args!(
            "warning: {name} is an incomplete export; missing shards: {shards}"
        ));
    }
    import.print_summary(started.elapsed(), lines.missing_shards().is_none())
}

/// Opens `path`, or stdin for `-`. If that is a regular file, checks all its lines.
fn open_checked(path: &Path, format: Format) -> Result<Input> {
    if let Some(advice) = advice_for_other_source(path) {
        return Err(exit::failure(format!("cannot read {}: {advice}", path.display())));
    }
    let (name, file) = match path == Path::new("-") {
        true => ("standard input".to_owned(), std::io::stdin().as_fd().try_clone_to_owned().map(File::from)),
        false => (path.display().to_string(), File::open(path)),
    };
    let mut file = file.with_context(|| format!("cannot open {name}"))?;
    let cannot_read = || format!("cannot read {name}");
    let refuse = |refusal| refused(&name, refusal, "nothing was imported");
    let metadata = file.metadata().with_context(cannot_read)?;
    let size = metadata.is_file().then_some(metadata.len());
    if size.is_some() {
        let start = file.stream_position().with_context(cannot_read)?;
        let mut lines =
            LineReader::open(file.try_clone().with_context(cannot_read)?, format).map_err(refuse)?;
        let progress = Progress::bytes(size);
        progress.set_label("checking");
        while let Some(line) = lines.next_line().map_err(refuse)? {
            progress.advance(line.length);
        }
        file.seek(SeekFrom::Start(start)).with_context(cannot_read)?;
    }
    let lines = LineReader::open(file, format).map_err(refuse)?;
    Ok(Input { name, lines, size })
}

/// Returns the cause and the next step if `path` names something other than a file of lines.
fn advice_for_other_source(path: &Path) -> Option<&'static str> {
    let has_port = path.to_str()?.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if path.is_dir() {
        Some("it is a directory; name a file in it, or use `flotilla restore` for a backup")
    } else if has_port && !path.exists() {
        Some("there is no such file; to import from a Redis server, write redis://HOST:PORT")
    } else if path.extension().is_some_and(|it| it.eq_ignore_ascii_case("rdb")) && path.exists() {
        Some("it is an RDB file; start a Redis server on it, and import from redis://HOST:PORT")
    } else {
        None
    }
}

/// Returns the error for an input that is refused. `effect` says what has been written.
fn refused(name: &str, Refusal { number, error }: Refusal, effect: &str) -> anyhow::Error {
    match error {
        LineError::Io(_) => exit::failure(format!("{name}: {error} ({effect})")),
        LineError::Empty => exit::usage_error(format!("{name}: {error}")),
        _ => exit::usage_error(format!("{name}, line {number}: {error} ({effect})")),
    }
}

impl Importer<'_> {
    /// Sends lines until the input ends or is refused. A failed write is recorded in `first_failure`.
    ///
    /// Reading blocks the main thread, which is not one of the workers that write the batches.
    async fn send_lines(&mut self, lines: &mut LineReader) -> Result<Option<Refusal>> {
        while self.batches.first_failure.is_none() {
            let mut line = match lines.next_line() {
                Ok(Some(line)) => line,
                end => return Ok(end.err()),
            };
            if let Some(command) = line.command.take() {
                self.batches.flush().await;
                self.send_command(&line, command).await?;
                continue;
            }
            self.flush_commands().await?;
            self.batches.write(line).await;
        }
        Ok(None)
    }

    async fn send_command(&mut self, line: &Line, command: RedisCommand) -> Result<()> {
        if self.batches.first_failure.is_some() {
            return Ok(());
        }
        let writer = match &mut self.redis {
            Some(writer) => writer,
            absent => absent.insert(Writer::new(Box::pin(Connection::to_cluster(self.global)).await?)),
        };
        self.batches.progress.advance(line.length);
        writer.write(&line.key, command).await
    }

    async fn flush_commands(&mut self) -> Result<()> {
        if let Some(writer) = &mut self.redis { writer.flush().await } else { Ok(()) }
    }

    /// Returns the sums of the batches and the commands.
    fn totals(&self) -> Totals {
        let Totals { lines, bytes, expired } = self.batches.totals;
        let commands = self.redis.as_ref().map(|writer| writer.totals).unwrap_or_default();
        Totals {
            lines: lines + commands.commands,
            bytes: bytes + commands.bytes,
            expired: expired + commands.expired,
        }
    }

    fn check_result(&mut self, name: &str, refusal: Option<Refusal>) -> Result<()> {
        let imported = self.totals().lines;
        if let Some((line, error)) = self.batches.first_failure.take() {
            let message = format!(
                "{name}, line {line}: the put was not acknowledged ({imported} lines were imported, \
                 including all earlier ones; run the import again to finish it)"
            );
            return Err(error).context(message);
        }
        if let Some(refusal) = refusal {
            return Err(refused(name, refusal, &format!("{imported} lines were imported, and no later one")));
        }
        match self.redis.as_ref().map_or(0, |writer| writer.totals.refused) {
            0 => Ok(()),
            keys => Err(exit::failure(format!("{keys} keys could not be imported, and are named above"))),
        }
    }

    fn print_summary(&self, elapsed: Duration, is_complete: bool) -> Result<()> {
        let Totals { lines, bytes, expired } = self.totals();
        if self.global.json {
            let seconds = elapsed.as_secs_f64();
            return output::json(&json!({
                "imported": lines, "expired": expired, "bytes": bytes, "seconds": seconds,
                "complete": is_complete,
            }));
        }
        let skipped = match expired {
            0 => String::new(),
            _ => format!("; skipped {expired} expired keys"),
        };
        output::line(format_args!(
            "imported {lines} lines, {} in {}{skipped}",
            table::format_bytes(bytes),
            duration::format(elapsed)
        ))
    }
}
