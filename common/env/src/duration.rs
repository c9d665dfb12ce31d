//! Parses the durations of the CLI and the HTTP API, such as `500ms`, `1.5s`, `2m`, `1h30m` and `30d`. The
//! syntax is that of `humantime`, restricted to the units ms, s, m, h and d.

use std::time::Duration;

/// The longest time to live of a key that the CLI and the gateway accept, in days.
pub const TTL_DAYS_MAX: u64 = 3650;
/// [`TTL_DAYS_MAX`] in milliseconds.
pub const TTL_MS_MAX: u64 = TTL_DAYS_MAX * 24 * 3600 * 1000;
/// Longer input is rejected unparsed, because `humantime` 2.4 panics on some sums just above `u64::MAX`
/// seconds.
const TEXT_BYTES_MAX: usize = 24;
/// The accepted units. `humantime` knows more, and would read `10M` as ten months.
const UNITS: [&str; 5] = ["ms", "s", "m", "h", "d"];

/// Parses a duration of any length. `bare_unit` is the unit of a bare number, such as `"ms"`.
pub fn parse_with_unit(text: &str, bare_unit: &str) -> Option<Duration> {
    let mut units = text.split(|c: char| !c.is_alphabetic()).filter(|unit| !unit.is_empty());
    if text.len() > TEXT_BYTES_MAX || !units.all(|unit| UNITS.contains(&unit)) {
        return None;
    }
    let is_bare = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    let suffix = if is_bare { bare_unit } else { "" };
    humantime::parse_duration(&format!("{text}{suffix}")).ok()
}
