//! Reads the end of a node's log, to explain why the node exited.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

/// The number of bytes read from the end of the log.
const TAIL_BYTES: u64 = 16 * 1024;
const TAIL_LINES: usize = 10;

/// Returns the last lines of `log`, indented, or a remark that there are none. It skips the first `start`
/// bytes, which earlier runs of the node wrote.
pub fn tail(log: &Path, start: u64) -> String {
    let text = read_end(log, start).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    if lines.is_empty() {
        return format!("  (it wrote nothing to {})", log.display());
    }
    let from = lines.len().saturating_sub(TAIL_LINES);
    let shown: Vec<_> = lines[from..].iter().map(|line| format!("  {line}")).collect();
    format!("  {} ends with:\n{}", log.display(), shown.join("\n"))
}

fn read_end(log: &Path, start: u64) -> std::io::Result<Vec<u8>> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    // A log that is shorter than `start` was rotated.
    let start = if length < start { 0 } else { start };
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES).max(start)))?;
    let mut text = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut text)?;
    Ok(text)
}
