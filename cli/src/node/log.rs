//! Sets up a node's output: the log on stderr, as text or JSON, and the startup line on stdout. Both pass
//! through a [`LogQueue`].

use std::io::{IsTerminal, stderr, stdout};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use serde_json::json;
use tracing_subscriber::EnvFilter;

use super::log_queue::LogQueue;
use crate::exit;

/// The environment variable that holds the log filter, in the syntax of `EnvFilter`.
const FILTER_ENV_VAR: &str = "FLOTILLA_LOG";
/// Limits openraft to errors, because it logs a warning for every attempt to reach a peer that is down.
const DEFAULT_FILTER: &str = "info,openraft=error";
/// Keeps the audit log on under any filter that does not name it.
const AUDIT_FILTER: &str = "audit=info";

/// How long an exiting process waits for each destination to take the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

static STDERR: OnceLock<LogQueue> = OnceLock::new();
static STDOUT: OnceLock<LogQueue> = OnceLock::new();

/// Returns the queue in front of stderr, if [`init`] has run.
pub fn stderr_queue() -> Option<&'static LogQueue> {
    STDERR.get()
}

/// Queues a line for stdout.
pub fn stdout_line(text: impl std::fmt::Display) {
    if let Some(queue) = STDOUT.get() {
        queue.push(format!("{text}\n").as_bytes());
    }
}

/// Waits for a bounded time until the queued output is written. Call it before the process exits.
pub fn flush() {
    [STDERR.get(), STDOUT.get()].into_iter().flatten().for_each(|queue| queue.flush(FLUSH_TIMEOUT));
}

fn dropped_notice(count: u64, json: bool) -> String {
    let timestamp = humantime::format_rfc3339_micros(SystemTime::now()).to_string();
    let message = format!("dropped {count} log lines, because their destination was too slow or failed");
    match json {
        true => {
            let fields = json!({ "message": message });
            format!("{}\n", json!({ "timestamp": timestamp, "level": "WARN", "fields": fields }))
        }
        false => format!("{timestamp}  WARN {message}\n"),
    }
}

/// Starts the queues and installs the global tracing subscriber. The process must call [`flush`] before it
/// exits.
pub fn init(json: bool) -> Result<()> {
    let filter = std::env::var(FILTER_ENV_VAR).ok().filter(|text| !text.is_empty());
    let filter = format!("{AUDIT_FILTER},{}", filter.as_deref().unwrap_or(DEFAULT_FILTER));
    let filter = EnvFilter::try_new(filter).map_err(|error| {
        exit::usage_error(format!(
            "invalid {FILTER_ENV_VAR}: {error}; expected a log filter such as debug or \
             info,flotilla_node=debug"
        ))
    })?;
    let notice: fn(u64) -> String = match json {
        true => |count| dropped_notice(count, true),
        false => |count| dropped_notice(count, false),
    };
    let log = LogQueue::start(stderr(), notice).context("cannot start logging")?;
    let out = LogQueue::start(stdout(), notice).context("cannot start logging")?;
    let (log, _) = (STDERR.get_or_init(|| log), STDOUT.get_or_init(|| out));
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(move || log);
    let done = match json {
        true => builder.json().try_init(),
        false => builder.with_ansi(stderr().is_terminal()).compact().try_init(),
    };
    done.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}
