//! Durations as they are typed: `10`, `10s`, `1.5s`, `500ms`, `2m`, `1h`, `30d`.

use std::time::Duration;

const SECONDS_PER_DAY: f64 = 24.0 * 3600.0;
/// Nobody waits longer; a longer one is a slip of the finger.
const WAIT_DAYS_MAX: f64 = 7.0;
/// What is stored for longer is stored for good.
const TTL_DAYS_MAX: f64 = 3650.0;

/// Parses how long to wait for something; a bare number means seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    parse_up_to(text, WAIT_DAYS_MAX)
}

/// Parses how long something shall live; a bare number means seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    parse_up_to(text, TTL_DAYS_MAX)
}

fn parse_up_to(text: &str, days_max: f64) -> Result<Duration, String> {
    let split = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let factor = match unit {
        "" | "s" => 1.0,
        "ms" => 0.001,
        "m" => 60.0,
        "h" => 3600.0,
        "d" => SECONDS_PER_DAY,
        _ => return Err(format!("{text:?} is not a duration: write 10s, 500ms or 2m")),
    };
    let number: f64 =
        number.parse().map_err(|_| format!("{text:?} is not a duration: write 10s, 500ms or 2m"))?;
    let seconds = number * factor;
    if !(0.001..=days_max * SECONDS_PER_DAY).contains(&seconds) {
        return Err(format!("{text:?} is out of range: from 1ms to {days_max}d"));
    }
    Ok(Duration::from_secs_f64(seconds))
}

/// A duration for people: `4.2 s`, `13 ms`, `2 min 5 s`.
pub fn format(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_units_and_rejects_invalid_durations() {
        for (text, millis) in
            [("10", 10_000), ("1.5s", 1500), ("500ms", 500), ("2m", 120_000), ("1h", 3_600_000)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "s", "0", "-1", "ten", "10 s", "1.2.3", "1e9", "999h", "10sec"] {
            assert!(parse(text).is_err(), "{text}");
        }
        assert!(parse("30d").is_err() && parse_ttl("3651d").is_err());
        assert_eq!(parse_ttl("30d"), Ok(Duration::from_secs(30 * 24 * 3600)));
    }
}
