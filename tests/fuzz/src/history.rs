//! Fuzzes the parser for history files, which may have been recorded on another host.

use flotilla_checker::history::HistoryLine;

/// Parses `data` as JSON lines and checks that each valid line survives a round trip.
pub fn run(data: &[u8]) {
    for line in data.split(|byte| *byte == b'\n') {
        let Ok(line) = serde_json::from_slice::<HistoryLine>(line) else { continue };
        let json = serde_json::to_string(&line).expect("a parsed line serializes");
        let reparsed: HistoryLine = serde_json::from_str(&json).expect("a serialized line parses");
        assert_eq!(reparsed, line, "{json}");
    }
}
