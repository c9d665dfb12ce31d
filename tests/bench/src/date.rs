//! The date that results are stamped with.

use std::time::SystemTime;

/// Today in UTC, as `2026-11-20`.
pub fn today() -> String {
    let mut now = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    now.truncate("2026-11-20".len());
    now
}
