//! A node's output: the log on stderr, as text or JSON, and the startup line on stdout.
//!
//! ```text
//!   tracing::info!(..) --> Filter --> rate limit --> Line --+--> LogQueue --> stderr
//!                                                           `--> History, for RPCs
//! ```
//!
//! The subscriber is the registry of `tracing-subscriber` with two layers: a reloadable [`Filter`] and the
//! [`Logger`]. The program that runs the node installs it with [`init`].
//!
//! Long-lived tasks run in spans, such as `group` and `migration`, whose fields are added to their lines.
//! Flotilla's `info` spans are enabled under any filter, so do not create one for each request.
//!
//! An *event* is a line with the field `event`, which names a change that operators care about, such as
//! `leader_elected`. Its message is a sentence that stands alone, because the dashboard shows nothing else.
//! `wiki/Events.md` lists the events. Each kind of event needs a call site of its own, because the rate
//! limit applies to call sites.

mod filter;
mod history;
mod limiter;
mod line;
mod logger;
mod queue;
#[cfg(test)]
mod tests;

use std::io::{self, stderr, stdout};
use std::sync::OnceLock;
use std::time::Duration;

use tracing::Level;

pub use self::filter::Filter;
pub use self::line::Format;
use self::line::Line;
pub use self::logger::Logger;
pub(crate) use self::queue::DROPPED_LINES;
use self::queue::LogQueue;

/// How long an exiting process waits for each destination to take the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the numbers of suppressed lines are logged.
const SUMMARY_INTERVAL: Duration = Duration::from_secs(10);

static OUTPUT: OnceLock<Output> = OnceLock::new();

struct Output {
    logger: Logger,
    stderr: LogQueue,
    stdout: LogQueue,
    format: Format,
}

/// Returns the logger of the process, or `None` if [`init`] has not run.
pub fn logger() -> Option<&'static Logger> {
    OUTPUT.get().map(|output| &output.logger)
}

/// Queues the error with which the process exits for stderr. Returns false if [`init`] has not run.
pub fn queue_error(text: &str) -> bool {
    let Some(output) = OUTPUT.get() else { return false };
    // The panic hook calls this, so it must not take the logger's locks.
    let line = match output.format {
        Format::Json => Line::new(Level::ERROR, module_path!(), text.to_owned()).to_json(),
        Format::Text => format!("{text}\n"),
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
///
/// # Errors
/// Fails if a thread cannot be started, or if the process already has a subscriber.
pub fn init(filter: Filter, format: Format) -> io::Result<()> {
    let notice: fn(u64) -> String = match format {
        Format::Json => |count| dropped_notice(count).to_json(),
        Format::Text => |count| dropped_notice(count).to_text(),
    };
    let stderr = LogQueue::start(stderr(), notice)?;
    let stdout = LogQueue::start(stdout(), notice)?;
    let queue = stderr.clone();
    let write = move |level, line: &str| match level > Level::INFO {
        true => queue.push_expendable(line.as_bytes()),
        false => queue.push(line.as_bytes()),
    };
    let (logger, subscriber) = Logger::new(filter, format, Box::new(write));
    tracing::dispatcher::set_global_default(subscriber).map_err(io::Error::other)?;
    OUTPUT.get_or_init(|| Output { logger, stderr, stdout, format });
    let summarize = || {
        loop {
            std::thread::sleep(SUMMARY_INTERVAL);
            report_suppressed();
        }
    };
    std::thread::Builder::new().name("flotilla-log".into()).spawn(summarize)?;
    Ok(())
}
