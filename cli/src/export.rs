//! `flotilla export`: all keys in order, in the form that `import` reads.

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

/// What `export` takes.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A line is: key, tab, value, escaped as `import` describes. FILE is written aside and renamed when \
complete, so it is all there or not at all. Writes that happen meanwhile may or may not be in it."
)]
pub struct ExportArgs {
    /// The file; `-` writes to standard output
    file: PathBuf,
}

/// Where the lines go.
enum ExportSink {
    Stdout(BufWriter<std::io::Stdout>),
    File { writer: BufWriter<File>, temp_path: PathBuf, path: PathBuf },
}

/// `flotilla export`.
pub async fn run(common: &GlobalArgs, args: ExportArgs) -> Result<()> {
    let client = connect::for_many_operations(common, 1).await?;
    let started = Instant::now();
    let mut sink = ExportSink::create(&args.file)?;
    let copied = copy(common, &client, &mut sink).await;
    let (keys, bytes) = match copied {
        Ok(copied) => copied,
        Err(error) => {
            sink.discard();
            return Err(error);
        }
    };
    let to_file = sink.finish()?;
    print_summary(common, to_file, keys, bytes, started.elapsed())
}

async fn copy(common: &GlobalArgs, client: &Client, sink: &mut ExportSink) -> Result<(u64, u64)> {
    let progress = Progress::count(expected_keys(common).await);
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

/// How many keys there are by the shards' own count: only for the bar, so trouble does not matter.
async fn expected_keys(common: &GlobalArgs) -> Option<u64> {
    let view =
        probe::cluster_view(&common.endpoints.0, common.timeout.min(Duration::from_secs(2))).await.ok()?;
    Some(status::key_count(&view)).filter(|keys| *keys > 0)
}

fn print_summary(common: &GlobalArgs, to_file: bool, keys: u64, bytes: u64, elapsed: Duration) -> Result<()> {
    let seconds = elapsed.as_secs_f64();
    let text = match common.json {
        true => json!({ "exported": keys, "bytes": bytes, "seconds": seconds }).to_string(),
        false => {
            format!("exported {keys} keys, {} in {}", table::format_bytes(bytes), duration::format(elapsed))
        }
    };
    // Standard output holds the data, if that is where it went.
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
                "{} is no regular file; name one, or - for stdout",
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

    /// Makes it complete; says whether it is a file.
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

    /// Removes what is there of a file that will not be complete.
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
