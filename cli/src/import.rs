//! `flotilla import`: stores every line of a file, many at a time.
//!
//! Lines with equal keys are stored in the file's order, others in any. A line that cannot be read, or a put that
//! fails, ends the import: nothing after it is sent, what is on its way is waited for, and it is said how much is there.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use flotilla_client::{Client, ClientError};
use serde_json::json;
use tokio::task::JoinSet;

use crate::GlobalArgs;
use crate::lines::{Line, LineReader};
use crate::progress::Progress;
use crate::{connect, duration, exit, output, table};

/// How many bytes of keys and values may be on their way at a time, so that large values do not fill the memory.
const IN_FLIGHT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// What `import` takes.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A line is: key, tab, value. Inside both, \\\\ \\t \\n \\r and \\xNN stand for a backslash, a tab, a newline, a carriage \
return and the byte NN. Each put is retried until --timeout. Importing the same file again is harmless."
)]
pub struct ImportArgs {
    /// The file; `-` reads standard input
    file: PathBuf,
    /// How many puts may be on their way at a time
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=4096))]
    in_flight: u16,
}

/// What became of one line's put.
struct PutOutcome {
    line: u64,
    length: u64,
    key: Bytes,
    bytes: u64,
    result: Result<(), ClientError>,
}

/// An import on its way.
struct Importer {
    client: Client,
    progress: Progress,
    in_flight_max: usize,
    puts: JoinSet<PutOutcome>,
    keys_in_flight: HashSet<Bytes>,
    bytes_in_flight: u64,
    /// Lines whose put was acknowledged, and their bytes of keys and values.
    imported: u64,
    imported_bytes: u64,
    /// Of the puts that failed, the one that stands first in the file.
    first_failure: Option<(u64, ClientError)>,
}

/// `flotilla import`.
pub async fn run(common: &GlobalArgs, args: ImportArgs) -> Result<()> {
    let (mut lines, size) = LineReader::open(&args.file).await?;
    let in_flight_max = usize::from(args.in_flight);
    let client = connect::for_many_operations(common, in_flight_max).await?;
    let started = Instant::now();
    let mut import = Importer {
        client,
        progress: Progress::bytes(size),
        in_flight_max,
        puts: JoinSet::new(),
        keys_in_flight: HashSet::new(),
        bytes_in_flight: 0,
        imported: 0,
        imported_bytes: 0,
        first_failure: None,
    };
    let read_result = import.send_lines(&mut lines).await;
    import.drain().await?;
    import.check_result(&lines, read_result)?;
    import.print_summary(common, started.elapsed())
}

impl Importer {
    /// Sends lines until the end or the first trouble, which is returned if it is the file's.
    async fn send_lines(&mut self, lines: &mut LineReader) -> Result<()> {
        while self.first_failure.is_none() {
            let Some(line) = lines.next().await? else { return Ok(()) };
            let line = line.map_err(|error| exit::usage_error(error.to_string()))?;
            self.wait_for_capacity(&line).await?;
            if self.first_failure.is_none() {
                self.send(line);
            }
        }
        Ok(())
    }

    /// Waits until the line may be sent: few enough on their way, and none with the same key.
    async fn wait_for_capacity(&mut self, line: &Line) -> Result<()> {
        let bytes = payload_bytes(line);
        while self.puts.len() >= self.in_flight_max
            || (self.bytes_in_flight > 0 && self.bytes_in_flight + bytes > IN_FLIGHT_BYTES_MAX)
            || self.keys_in_flight.contains(&line.key)
        {
            self.join_next().await?;
        }
        Ok(())
    }

    fn send(&mut self, line: Line) {
        self.keys_in_flight.insert(line.key.clone());
        let bytes = payload_bytes(&line);
        self.bytes_in_flight += bytes;
        let client = self.client.clone();
        self.puts.spawn(async move {
            let Line { number, length, key, value } = line;
            let result = client.put(key.clone(), value).await.map(drop);
            PutOutcome { line: number, length, key, bytes, result }
        });
    }

    async fn join_next(&mut self) -> Result<()> {
        let Some(put) = self.puts.join_next().await else { return Ok(()) };
        let put = put.context("a put ended without an answer")?;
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
        let (name, imported) = (lines.name(), self.imported);
        if let Some((line, error)) = self.first_failure.take() {
            let message =
                format!("{name}, line {line}: {imported} lines were imported, this one was not for certain");
            return Err(error).context(message);
        }
        let line = lines.number();
        read_result.with_context(|| {
            format!("{name}, line {line}: {imported} lines were imported, none from here on")
        })
    }

    fn print_summary(&self, common: &GlobalArgs, elapsed: Duration) -> Result<()> {
        let (lines, bytes) = (self.imported, self.imported_bytes);
        if common.json {
            let seconds = elapsed.as_secs_f64();
            return output::json(&json!({ "imported": lines, "bytes": bytes, "seconds": seconds }));
        }
        output::line(format_args!(
            "imported {lines} lines, {} in {}",
            table::format_bytes(bytes),
            duration::format(elapsed)
        ))
    }
}

fn payload_bytes(line: &Line) -> u64 {
    (line.key.len() + line.value.len()) as u64
}
