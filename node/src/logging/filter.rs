//! The log filter: comma-separated directives, each `LEVEL` or `TARGET=LEVEL`.
//!
//! `tracing-subscriber` would read a misspelt level as a target and turn the log off, so this module parses
//! the text itself.

use tracing::level_filters::LevelFilter;
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Context;
use tracing_subscriber::{Layer, Registry};

use super::line::EVENT_FIELD;

/// The target of the audit log.
pub const AUDIT_TARGET: &str = "audit";
/// The prefix of the targets of Flotilla's own crates.
pub const OWN_TARGET: &str = "flotilla";

/// The prefixes of the targets that a filter is likely to mean.
const KNOWN_TARGETS: [&str; 8] = [OWN_TARGET, "openraft", "tonic", "tower", "hyper", "h2", "axum", "rustls"];

const TEXT_BYTES_MAX: usize = 1024;
const LEVELS: [(&str, LevelFilter); 6] = [
    ("off", LevelFilter::OFF),
    ("error", LevelFilter::ERROR),
    ("warn", LevelFilter::WARN),
    ("info", LevelFilter::INFO),
    ("debug", LevelFilter::DEBUG),
    ("trace", LevelFilter::TRACE),
];

/// Selects the lines to write.
#[derive(Clone, Debug)]
pub struct Filter {
    pub(super) text: String,
    pub(super) targets: Targets,
}

impl Filter {
    /// Parses a filter. A bare level, `info` by default, applies to Flotilla. Libraries log only warnings and
    /// errors unless a directive names them.
    ///
    /// # Errors
    /// Returns the reason if the filter is malformed.
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!(
                "the log filter has {} bytes, but the limit is {TEXT_BYTES_MAX}",
                text.len()
            ));
        }
        let mut own_level = LevelFilter::INFO;
        let mut named = Vec::new();
        for directive in directives(text) {
            match parse_directive(directive) {
                Some((Some(target), level)) => named.push((target, level)),
                Some((None, level)) => own_level = level,
                None => {
                    return Err(format!(
                        "{directive:?} is neither a level (off, error, warn, info, debug or trace) nor \
                         TARGET=LEVEL; use a filter such as debug or info,flotilla_node=debug"
                    ));
                }
            }
        }
        let targets = Targets::new()
            .with_default(own_level.min(LevelFilter::WARN))
            .with_target(OWN_TARGET, own_level)
            .with_target(AUDIT_TARGET, LevelFilter::INFO)
            // openraft logs an error for every message to a peer that is down or to a replica that is
            // shutting down. The node logs the reason if a replica really fails.
            .with_target("openraft", LevelFilter::OFF)
            .with_targets(named);
        let text = directives(text).collect::<Vec<_>>().join(",");
        Ok(Self { text: if text.is_empty() { "info".to_owned() } else { text }, targets })
    }

    /// Parses a filter for a running node. An admin must not be able to turn off the log of admin actions.
    ///
    /// # Errors
    /// Returns the reason if the filter is malformed or names the audit log.
    pub fn parse_at_run_time(text: &str) -> Result<Self, String> {
        let filter = Self::parse(text)?;
        if directives(text).filter_map(parse_directive).any(|(target, _)| target == Some(AUDIT_TARGET)) {
            return Err("the audit log cannot be changed at run time; remove it from the filter".to_owned());
        }
        Ok(filter)
    }

    /// Returns the targets in `text` that are neither Flotilla's nor those of its main libraries.
    pub fn unknown_targets(text: &str) -> impl Iterator<Item = &str> {
        let targets = directives(text).filter_map(|directive| parse_directive(directive)?.0);
        targets.filter(|target| !KNOWN_TARGETS.iter().any(|known| target.starts_with(known)))
    }
}

impl Layer<Registry> for Filter {
    // `tracing` caches the result for each call site, so a disabled line or span costs one atomic load.
    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, Registry>) -> bool {
        // openraft and h2 create spans for each message. Their fields may hold values, which must not reach
        // the history as part of one of Flotilla's lines.
        if metadata.is_span() && !metadata.target().starts_with(OWN_TARGET) {
            return false;
        }
        // Under any filter, the dashboard shows the events, and a line has the fields of its spans.
        let is_always_needed = metadata.is_span() || metadata.fields().field(EVENT_FIELD).is_some();
        (is_always_needed && *metadata.level() <= Level::INFO)
            || self.targets.would_enable(metadata.target(), metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.targets.iter().map(|(_, level)| level).chain([LevelFilter::INFO]).max()
    }
}

fn directives(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|directive| !directive.is_empty())
}

fn parse_directive(directive: &str) -> Option<(Option<&str>, LevelFilter)> {
    let (target, level) = directive.split_once('=').map_or((None, directive), |(a, b)| (Some(a), b));
    let is_path = |text: &str| {
        !text.is_empty() && text.bytes().all(|c| c.is_ascii_alphanumeric() || b"_:".contains(&c))
    };
    let (_, level) = LEVELS.iter().find(|(name, _)| name.eq_ignore_ascii_case(level))?;
    target.is_none_or(is_path).then_some((target, *level))
}
