//! Parsing of history files.

use std::io;

use flotilla_checker::history::{HistoryLine, RunEnd};
use flotilla_checker::read::{ReadError, lines};

fn read(text: &str) -> (usize, String) {
    let all: Vec<_> = lines(text.as_bytes()).collect();
    let error = all.iter().find_map(|line| line.as_ref().err()).map(ReadError::to_string);
    (all.iter().filter(|line| line.is_ok()).count(), error.unwrap_or_default())
}

#[test]
fn errors_report_line_number() {
    let end = serde_json::to_string(&HistoryLine::End(RunEnd::default())).expect("serializes");
    assert_eq!(read(&format!("{end}\n\n{end}")), (2, String::new()));
    assert_eq!(read(""), (0, String::new()));
    let (good, error) = read(&format!("{end}\n\n{{\"line\":\"op\"}}\n{end}\n"));
    assert!(good == 1 && error.starts_with("line 3 is not a valid history line: missing field"), "{error}");
    let op = concat!(
        r#"{"client":1,"key":"k","action":{"do":"get"},"called_ns":1,"#,
        r#""outcome":{"unknown":{"reason":""}}}"#
    );
    assert_eq!(read(op), (1, String::new()), "an operation without the line tag");
    let (good, error) = read(&format!("{end}\n{}", &end[..end.len() / 2]));
    assert_eq!((good, &error[..]), (1, "line 2 is truncated: the history is incomplete"));
}

#[test]
fn endless_line_uses_bounded_memory() {
    let endless = io::BufReader::new(io::repeat(b' '));
    assert!(matches!(lines(endless).next(), Some(Err(ReadError::TooLong { line: 1 }))));
}
