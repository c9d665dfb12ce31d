//! The log of a node: to stderr, in lines for people or in JSON.

use std::io::{IsTerminal, stderr};

use anyhow::Result;
use tracing_subscriber::EnvFilter;

use crate::exit;

/// The environment variable that filters the log.
const FILTER_ENV_VAR: &str = "FLOTILLA_LOG";
/// Without it: everything from info on; openraft warns of each attempt to reach a peer that is down.
const DEFAULT_FILTER: &str = "info,openraft=error";

/// Starts logging.
pub fn init(json: bool) -> Result<()> {
    let filter = std::env::var(FILTER_ENV_VAR).ok().filter(|text| !text.is_empty());
    let filter = EnvFilter::try_new(filter.as_deref().unwrap_or(DEFAULT_FILTER)).map_err(|error| {
        exit::usage_error(format!(
            "{FILTER_ENV_VAR} makes no sense: {error}; write a level, or info,flotilla_node=debug"
        ))
    })?;
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(stderr);
    let done = match json {
        true => builder.json().try_init(),
        false => builder.with_ansi(stderr().is_terminal()).compact().try_init(),
    };
    done.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}
