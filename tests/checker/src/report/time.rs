//! Formats times for the report.

/// Converts nanoseconds to milliseconds, rounded to three decimals to keep the embedded JSON short.
pub(super) fn ms(ns: u64) -> f64 {
    (ns as f64 / 1e3).round() / 1e3
}

/// Formats a timestamp as seconds since the start of the run.
pub(super) fn timestamp(ns: u64) -> String {
    format!("{:.3} s", ns as f64 / 1e9)
}
