//! `flotilla export`: writes all keys and values in key order, in the format that `import` reads.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_client::{Client, ScanOptions, ScanRange};
use serde_json::json;

use crate::GlobalArgs;
use crate::output::{self, StdoutError};
use crate::progress::Progress;
use crate::{connect, duration, escape, exit, probe, status, table};

/// Arguments of `flotilla export`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Each line is a key, a tab and a value, escaped as described in `flotilla import --help`. \
        FILE is replaced atomically when the export is complete. An export is not a point-in-time snapshot: \
        concurrent writes may or may not be included. For a consistent copy, use `flotilla backup`."
)]
pub struct ExportArgs {
    /// Output file; `-` writes to stdout
    file: PathBuf,
}

/// The destination of an export. A file is written under a temporary name and renamed when complete.
enum ExportSink {
    Stdout(BufWriter<std::io::Stdout>),
    File { writer: BufWriter<File>, temp_path: PathBuf, path: PathBuf },
}

/// Runs `flotilla export`.
pub async fn run(global: &GlobalArgs, args: ExportArgs) -> Result<()> {
    let client = connect::for_many_operations(global, 1).await?;
    let started = Instant::now();
    let mut sink = ExportSink::create(&args.file)?;
    let copied = copy(global, &client, &mut sink).await;
    let (keys, bytes) = match copied {
        Ok(copied) => copied,
        Err(error) => {
            sink.discard();
            return Err(error);
        }
    };
    let to_file = sink.finish()?;
    print_summary(global, to_file, keys, bytes, started.elapsed())
}

async fn copy(global: &GlobalArgs, client: &Client, sink: &mut ExportSink) -> Result<(u64, u64)> {
    let progress = Progress::count(expected_keys(global).await);
    let (mut keys, mut bytes, mut text) = (0, 0, Vec::new());
    let mut scan = client.scan(ScanRange::All, ScanOptions::default());
    while let Some(page) = scan.next_page().await? {
        text.clear();
        for (key, found) in &page {
            escape::escape_to(&mut text, key);
            text.push(b'\t');
            escape::escape_to(&mut text, &found.value);
            text.push(b'\n');
            bytes += (key.len() + found.value.len()) as u64;
        }
        sink.write(&text)?;
        keys += page.len() as u64;
        progress.set_label(table::format_bytes(bytes));
        progress.advance(page.len() as u64);
    }
    Ok((keys, bytes))
}

/// Returns the number of keys that the group leaders report. It only sizes the progress bar, so errors are
/// ignored.
async fn expected_keys(global: &GlobalArgs) -> Option<u64> {
    let view =
        probe::cluster_view(&global.endpoints.0, global.timeout.min(Duration::from_secs(2))).await.ok()?;
    Some(status::key_count(&view)).filter(|keys| *keys > 0)
}

fn print_summary(global: &GlobalArgs, to_file: bool, keys: u64, bytes: u64, elapsed: Duration) -> Result<()> {
    let seconds = elapsed.as_secs_f64();
    let text = match global.json {
        true => json!({ "exported": keys, "bytes": bytes, "seconds": seconds }).to_string(),
        false => {
            format!("exported {keys} keys, {} in {}", table::format_bytes(bytes), duration::format(elapsed))
        }
    };
    // If the data went to stdout, the summary must go to stderr.
    if to_file {
        return output::line(text);
    }
    output::stderr_line(text);
    Ok(())
}

impl ExportSink {
    fn create(path: &Path) -> Result<Self> {
        if path == Path::new("-") {
            return Ok(Self::Stdout(BufWriter::new(std::io::stdout())));
        }
        if path.exists() && !path.is_file() {
            return Err(exit::usage_error(format!(
                "{} is not a regular file; specify a file, or - for stdout",
                path.display()
            )));
        }
        let mut temp_path = path.as_os_str().to_owned();
        temp_path.push(".tmp");
        let temp_path = PathBuf::from(temp_path);
        let file =
            File::create(&temp_path).with_context(|| format!("cannot create {}", temp_path.display()))?;
        Ok(Self::File { writer: BufWriter::new(file), temp_path, path: path.to_owned() })
    }

    fn write(&mut self, text: &[u8]) -> Result<()> {
        match self {
            Self::Stdout(writer) => Ok(writer.write_all(text).map_err(StdoutError::from)?),
            Self::File { writer, temp_path, .. } => {
                writer.write_all(text).with_context(|| format!("cannot write {}", temp_path.display()))
            }
        }
    }

    /// Flushes the output and, for a file, renames it into place. Returns whether the destination is a file.
    fn finish(self) -> Result<bool> {
        match self {
            Self::Stdout(mut writer) => {
                writer.flush().map_err(StdoutError::from)?;
                Ok(false)
            }
            Self::File { writer, temp_path, path } => {
                let done = sync_and_rename(writer, &temp_path, &path);
                if done.is_err() {
                    let _ = std::fs::remove_file(&temp_path);
                }
                done.map(|()| true)
            }
        }
    }

    /// Removes the temporary file of a failed export.
    fn discard(self) {
        if let Self::File { temp_path, .. } = self {
            let _ = std::fs::remove_file(temp_path);
        }
    }
}

fn sync_and_rename(writer: BufWriter<File>, temp_path: &Path, path: &Path) -> Result<()> {
    let file = writer.into_inner().map_err(std::io::IntoInnerError::into_error);
    let synced = file.and_then(|file| file.sync_all());
    synced.with_context(|| format!("cannot write {}", temp_path.display()))?;
    std::fs::rename(temp_path, path)
        .with_context(|| format!("cannot rename {} to {}", temp_path.display(), path.display()))
}
