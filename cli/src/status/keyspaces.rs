//! The etcd keyspaces in `flotilla status`.

use flotilla_admin::health::{KeyspaceReport, percent};

use crate::table::{self, format_bytes, table};

/// The number of keyspaces in the text. `--json` has all that the nodes report.
const ROWS_MAX: usize = 10;

/// Formats the fullest, the largest and the busiest keyspaces as a table. It is empty if there are none.
pub fn text(report: &KeyspaceReport) -> String {
    let KeyspaceReport { count, keyspaces } = report.summary(ROWS_MAX);
    if keyspaces.is_empty() {
        return String::new();
    }
    let mut rows =
        table(["keyspace", ">keys", ">size", ">quota", ">used", ">reads/s", ">writes/s", ">watchers"]);
    for usage in &keyspaces {
        rows.add_row([
            usage.name.clone(),
            usage.keys.to_string(),
            format_bytes(usage.bytes),
            format_bytes(usage.quota_bytes),
            format!("{}%", percent(usage.bytes, usage.quota_bytes)),
            format!("{:.1}", usage.reads_per_second),
            format!("{:.1}", usage.writes_per_second),
            usage.watchers.to_string(),
        ]);
    }
    let mut text = format!("\n{}", table::render(&rows));
    if count > keyspaces.len() as u64 {
        text +=
            &format!("the largest and busiest of {count} etcd keyspaces; `flotilla etcd list` shows all\n");
    }
    text
}

#[cfg(test)]
mod tests {
    use flotilla_admin::health::KeyspaceUsage;

    use super::*;

    #[test]
    fn thousands_of_keyspaces_take_ten_rows_and_point_to_the_list() {
        let report = |count: u64| {
            let usage = KeyspaceUsage { name: "a".into(), bytes: 25, quota_bytes: 100, ..Default::default() };
            KeyspaceReport { count, keyspaces: vec![usage; count as usize] }
        };
        assert_eq!(text(&report(0)), "");
        assert!(!text(&report(10)).contains("flotilla etcd list"));
        let many = text(&report(3000));
        assert_eq!(many.matches(" 25% ").count(), 10, "{many}");
        assert!(many.ends_with("of 3000 etcd keyspaces; `flotilla etcd list` shows all\n"), "{many}");
    }
}
