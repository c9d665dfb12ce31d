//! Parses and formats durations such as `500ms`, `1.5s`, `2m`, `1h30m` and `30d`, in the syntax of
//! `humantime`, restricted to the units ms, s, m, h and d.

use std::time::Duration;

use flotilla_proto::duration::TTL_DAYS_MAX;
pub(crate) use flotilla_proto::duration::parse_with_unit;
pub use flotilla_proto::format::duration as format;

const SECONDS_PER_DAY: u64 = 24 * 3600;
/// The longest timeout. A longer one is assumed to be a typo.
const TIMEOUT_DAYS_MAX: u64 = 7;

/// Parses a timeout or another waiting time. A bare number is in seconds.
///
/// # Errors
/// Returns a message for the user if `text` is not a duration from 1 ms to 7 days.
pub fn parse(text: &str) -> Result<Duration, String> {
    parse_up_to(text, TIMEOUT_DAYS_MAX)
}

/// Parses the time to live of a key, from 1 ms to 10 years. A bare number is in seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_up_to(text, TTL_DAYS_MAX)
}

fn parse_up_to(text: &str, days_max: u64) -> Result<Duration, String> {
    let range = Duration::from_millis(1)..=Duration::from_secs(days_max * SECONDS_PER_DAY);
    parse_with_unit(text, "s").filter(|duration| range.contains(duration)).ok_or_else(|| {
        format!("expected a duration from 1ms to {days_max}d in ms, s, m, h or d, such as 10s or 1h30m")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_rejects_invalid_durations() {
        let valid = [
            ("10", 10_000),
            ("0.5", 500),
            ("1.5s", 1500),
            ("500ms", 500),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("1m30s", 90_000),
        ];
        for (text, millis) in valid {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "s", "0", "-1", "ten", "1.2.3", "1e9", "999h", "18446744073709551615s1000ms"] {
            assert!(parse(text).is_err(), "{text}");
        }
        for text in ["10M", "1y", "1w", "5min", "2000us", "1h30M"] {
            assert!(parse_ttl(text).is_err(), "{text}");
        }
        assert!(parse("30d").is_err() && parse_ttl("3651d").is_err());
        assert_eq!(parse_ttl("30d"), Ok(Duration::from_secs(30 * 24 * 3600)));
    }
}
