//! The header `grpc-timeout`.

use std::time::Duration;

use http::{HeaderMap, HeaderName};

static HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// The longest timeout that is not shortened. It keeps a deadline from overflowing.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Returns the timeout of the request with `headers`, or `None` if it has none or a malformed one.
pub fn of(headers: &HeaderMap) -> Option<Duration> {
    parse(headers.get(&HEADER)?.to_str().ok()?)
}

/// Parses up to eight digits and a unit.
fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit.saturating_mul(digits.parse().ok()?).min(TIMEOUT_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_capped_and_a_malformed_one_is_ignored() {
        assert_eq!(parse("99999999H"), Some(TIMEOUT_MAX));
        assert_eq!(["", "S", "5", "-1S", "5é"].map(parse), [None; 5]);
    }
}
