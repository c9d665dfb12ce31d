//! A node's output: the log on stderr, as text or JSON, and the startup line on stdout.
//!
//! ```text
//!   tracing::info!(..) --> filter --> rate limiter --> line --+--> LogQueue --> stderr
//!                                                             `--> recent lines and events, for RPCs
//! ```
//!
//! An *event* is a line with the field `event`, which names a change that operators care about, such as
//! `leader_elected`. Its message is a sentence that stands alone, because the dashboard shows nothing else.
//! `wiki/Monitoring.md` lists the events. Each kind of event needs a call site of its own, because the rate
//! limit applies to call sites.

mod filter;
mod limiter;
mod line;
mod logger;
#[cfg(test)]
mod tests;

use std::io::{stderr, stdout};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_node::ProcessLog;
use tracing::Level;

pub use self::filter::Filter;
use self::line::Line;
use self::logger::Logger;
use super::log_queue::LogQueue;
use crate::exit;

/// The environment variable that holds the [`Filter`].
const FILTER_ENV_VAR: &str = "FLOTILLA_LOG";
/// How long an exiting process waits for each destination to take the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the numbers of suppressed lines are logged.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

static OUTPUT: OnceLock<Output> = OnceLock::new();

struct Output {
    logger: Arc<Logger>,
    stderr: LogQueue,
    stdout: LogQueue,
    json: bool,
}

/// Queues the error with which the process exits for stderr. Returns false if [`init`] has not run.
pub fn queue_error(text: &str) -> bool {
    let Some(output) = OUTPUT.get() else { return false };
    // The panic hook calls this, so it must not take the logger's locks.
    let line = match output.json {
        true => Line::new(Level::ERROR, module_path!(), text.to_owned()).to_json(),
        false => format!("{text}\n"),
    };
    output.stderr.push(line.as_bytes());
    true
}

/// Queues a line for stdout.
pub fn stdout_line(text: impl std::fmt::Display) {
    if let Some(output) = OUTPUT.get() {
        output.stdout.push(format!("{text}\n").as_bytes());
    }
}

/// Logs the numbers of suppressed lines that have not been reported yet.
pub fn report_suppressed() {
    OUTPUT.get().inspect(|output| output.logger.report_suppressed());
}

/// Waits for a bounded time until the queued output is written. Call it before the process exits.
pub fn flush() {
    if let Some(output) = OUTPUT.get() {
        output.stderr.flush(FLUSH_TIMEOUT);
        output.stdout.flush(FLUSH_TIMEOUT);
    }
}

fn dropped_notice(count: u64) -> Line {
    let message = format!("dropped {count} log lines, because their destination was too slow or failed");
    Line::new(Level::WARN, module_path!(), message)
}

/// Starts the queues and installs the global tracing subscriber. The process must call [`flush`] before it
/// exits.
pub fn init(json: bool) -> Result<Arc<dyn ProcessLog>> {
    let filter = Filter::parse(&std::env::var(FILTER_ENV_VAR).unwrap_or_default())
        .map_err(|reason| exit::usage_error(format!("invalid {FILTER_ENV_VAR}: {reason}")))?;
    let notice: fn(u64) -> String = match json {
        true => |count| dropped_notice(count).to_json(),
        false => |count| dropped_notice(count).to_text(),
    };
    let stderr = LogQueue::start(stderr(), notice).context("cannot start logging")?;
    let stdout = LogQueue::start(stdout(), notice).context("cannot start logging")?;
    let queue = stderr.clone();
    let write = move |level, line: &str| match level > tracing::Level::INFO {
        true => queue.push_expendable(line.as_bytes()),
        false => queue.push(line.as_bytes()),
    };
    let logger = Arc::new(Logger::new(filter, json, write));
    tracing::subscriber::set_global_default(logger.clone()).context("cannot start logging")?;
    OUTPUT.get_or_init(|| Output { logger: logger.clone(), stderr, stdout, json });
    let summarize = || {
        loop {
            std::thread::sleep(SUMMARY_INTERVAL);
            report_suppressed();
        }
    };
    std::thread::Builder::new()
        .name("flotilla-log".into())
        .spawn(summarize)
        .context("cannot start logging")?;
    Ok(logger)
}
