//! Sets up logging to stderr, as text or JSON.

use std::io::{IsTerminal, stderr};

use anyhow::Result;
use tracing_subscriber::EnvFilter;

use crate::exit;

/// The environment variable that holds the log filter, in the syntax of `EnvFilter`.
const FILTER_ENV_VAR: &str = "FLOTILLA_LOG";
/// Limits openraft to errors, because it logs a warning for every attempt to reach a peer that is down.
const DEFAULT_FILTER: &str = "info,openraft=error";

/// Installs the global tracing subscriber.
pub fn init(json: bool) -> Result<()> {
    let filter = std::env::var(FILTER_ENV_VAR).ok().filter(|text| !text.is_empty());
    let filter = EnvFilter::try_new(filter.as_deref().unwrap_or(DEFAULT_FILTER)).map_err(|error| {
        exit::usage_error(format!(
            "invalid {FILTER_ENV_VAR}: {error}; expected a log filter such as debug or \
             info,flotilla_node=debug"
        ))
    })?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    let done = match json {
        true => builder.json().try_init(),
        false => builder.with_ansi(stderr().is_terminal()).compact().try_init(),
    };
    done.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}
