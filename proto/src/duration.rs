//! Parses the durations of the CLI and the HTTP API, such as `500ms`, `1.5s`, `2m`, `1h30m` and `30d`. The
//! syntax is that of `humantime`, restricted to the units ms, s, m, h and d. Also formats Unix times.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The longest time to live of a key that the CLI and the gateway accept, in days.
pub const TTL_DAYS_MAX: u64 = 3650;
/// [`TTL_DAYS_MAX`] in milliseconds.
pub const TTL_MS_MAX: u64 = TTL_DAYS_MAX * 24 * 3600 * 1000;
/// Longer input is rejected unparsed, because `humantime` 2.4 panics on some sums just above `u64::MAX`
/// seconds.
const TEXT_BYTES_MAX: usize = 24;
/// The accepted units. `humantime` knows more, and would read `10M` as ten months.
const UNITS: [&str; 5] = ["ms", "s", "m", "h", "d"];
/// The last millisecond of the year 9999, after which RFC 3339 cannot express a time.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Formats Unix milliseconds as an RFC 3339 time in UTC, to the second.
pub fn format_time(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(system_time(unix_ms)).to_string()
}

/// Like [`format_time`] with milliseconds, so that `restore --at` with the time of a point finds that point.
pub fn format_time_millis(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(system_time(unix_ms)).to_string()
}

fn system_time(unix_ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(unix_ms.min(TIME_MS_MAX))
}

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
