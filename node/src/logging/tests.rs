//! The logger, with a string as its destination.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tracing::{debug, error, info, info_span, warn};

use super::filter::Filter;
use super::history::{RECENT_EVENTS_MAX, RECENT_LINES_BYTES_MAX};
use super::limiter::{Budget, Limiter};
use super::line::{Format, TEXT_BYTES_MAX};
use super::logger::Logger;

/// Runs `log` under a new logger, and returns what it wrote.
fn capture(filter: &str, format: Format, log: impl FnOnce(&Logger)) -> String {
    // The cache of enabled call sites belongs to the process.
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _guard = EXCLUSIVE.lock();
    let written = Arc::new(Mutex::new(String::new()));
    let destination = written.clone();
    let write = move |_, line: &str| destination.lock().unwrap().push_str(line);
    let (logger, subscriber) = Logger::new(Filter::parse(filter).unwrap(), format, Box::new(write));
    tracing::dispatcher::with_default(&subscriber, || log(&logger));
    written.lock().unwrap().clone()
}

#[test]
fn text_and_json_have_one_line_per_event_whatever_its_values_hold() {
    let log = |_: &Logger| {
        let hostile = "a\nb\u{1b}[2J";
        warn!(event = "peer_lost", gid = 3, peer = %hostile, message = hostile, "lost {hostile}");
    };
    let text = capture("", Format::Text, log);
    let expected = "Z  WARN flotilla_node::logging::tests: lost a\\nb\\u{1b}[2J event=peer_lost gid=3 \
                    peer=a\\nb\\u{1b}[2J reason=\"a\\nb\\u001b[2J\"\n";
    assert!(text.ends_with(expected) && text.lines().count() == 1, "{text}");
    let line: Value = serde_json::from_str(&capture("", Format::Json, log)).unwrap();
    let value = "a\nb\u{1b}[2J";
    let message = format!("lost {value}");
    let fields =
        json!({ "event": "peer_lost", "gid": 3, "peer": value, "reason": value, "message": message });
    assert_eq!((&line["level"], &line["fields"]), (&json!("WARN"), &fields));
}

#[test]
fn neither_form_passes_c1_controls_or_bidirectional_overrides() {
    let log = |_: &Logger| warn!("{}", "a\u{7f}\u{9b}\u{202e}");
    let text = capture("", Format::Text, log);
    assert!(text.contains(r"a\u{7f}\u{9b}\u{202e}"), "{text}");
    let json = capture("", Format::Json, log);
    assert!(json.contains(r"a\u007f\u009b\u202e"), "{json}");
}

#[test]
fn line_has_each_field_of_its_spans_once_under_any_filter() {
    let log = |_: &Logger| {
        let _outer = info_span!("outer", gid = 1, migration = 7, url = %"a\nb").entered();
        let _inner = info_span!("inner", gid = 2, shard = 3).entered();
        warn!(shard = 4, "failed");
    };
    let text = capture("warn", Format::Text, log);
    assert!(text.ends_with(": failed shard=4 gid=2 migration=7 url=a\\nb\n"), "{text}");
    let line: Value = serde_json::from_str(&capture("warn", Format::Json, log)).unwrap();
    let fields = json!({ "message": "failed", "shard": 4, "gid": 2, "migration": 7, "url": "a\nb" });
    assert_eq!(line["fields"], fields);
}

#[test]
fn spans_of_libraries_are_never_created() {
    for filter in ["", "trace,openraft=trace"] {
        capture(filter, Format::Text, |_| {
            assert!(tracing::error_span!(target: "openraft::core", "library").is_disabled());
            assert!(!info_span!("own").is_disabled());
        });
    }
}

#[test]
fn bucket_admits_a_burst_and_then_one_line_per_interval() {
    let start = Instant::now();
    let mut limiter = Limiter::new(Budget { burst: 3, interval: Duration::from_secs(10) }, start);
    let admitted = [0, 9, 10, 30, 1000]
        .map(|seconds| (0..5).filter(|_| limiter.admit(start + Duration::from_secs(seconds))).count());
    assert_eq!(admitted, [3, 0, 1, 2, 3]);
    assert_eq!((limiter.take_suppressed(), limiter.take_suppressed()), (25 - 9, 0));
}

#[test]
fn flood_is_counted_exactly_and_suppresses_neither_other_lines_nor_the_audit_log() {
    let text = capture("", Format::Text, |logger| {
        for _ in 0..1000 {
            warn!(event = "slow_thing", "crawling");
            info!(target: "audit", "audited");
        }
        (0..128).for_each(|gid| info!(event = "elected", "group {gid} has a leader"));
        logger.report_suppressed();
        logger.report_suppressed();
    });
    let count = |part: &str| text.lines().filter(|line| line.contains(part)).count();
    assert_eq!([count("audited"), count("event=elected"), count("lines_suppressed")], [1000, 128, 1]);
    let logged = count("event=slow_thing");
    assert!((20..100).contains(&logged), "{logged}");
    assert_eq!(count(&format!("suppressed {} more lines like this one: crawling", 1000 - logged)), 1);
}

#[test]
fn filter_changes_at_run_time_and_an_invalid_one_changes_nothing() {
    let probe = |round: u32| {
        debug!("own debug {round};");
        info!("own info {round};");
        debug!(target: "h2", "library debug {round};");
        error!(target: "openraft::raft", "openraft {round};");
        info!(target: "audit", "audit {round};");
    };
    let text = capture("warn", Format::Text, |logger| {
        probe(0);
        logger.set_filter("debug").unwrap();
        for invalid in ["degub", "info,=debug", "a b=info", "h2=loud", "audit=off", &"info,".repeat(300)] {
            assert!(logger.set_filter(invalid).is_err(), "{invalid}");
        }
        assert_eq!(logger.filter(), "debug");
        probe(1);
        logger.set_filter("off, openraft=error").unwrap();
        probe(2);
        logger.set_filter("").unwrap();
        assert_eq!(logger.filter(), "warn");
        probe(3);
    });
    let messages: String = text.lines().map(|line| line.rsplit(": ").next().unwrap()).collect();
    assert_eq!(messages, "audit 0;own debug 1;own info 1;audit 1;openraft 2;audit 2;audit 3;");
}

#[test]
fn recent_events_are_kept_under_any_filter_but_debug_and_library_lines_never() {
    let text = capture("off,h2=trace,flotilla_x=trace", Format::Text, |logger| {
        info!(event = "first", "one");
        warn!(event = "second", "two");
        warn!(target: "h2", "secret");
        debug!(target: "flotilla_x", "secret");
        let events = logger.recent_events(9);
        let events: Vec<_> = events.iter().map(|it| [&it.level, &it.event, &it.message]).collect();
        assert_eq!(events, [["WARN", "second", "two"], ["INFO", "first", "one"]]);
        assert!(!logger.recent_lines().contains("secret"));
    });
    assert_eq!((text.matches("secret").count(), text.lines().count()), (2, 2));
}

#[test]
fn recent_lines_and_events_are_bounded_and_keep_the_newest() {
    capture("", Format::Text, |logger| {
        let long = "x".repeat(2 * TEXT_BYTES_MAX);
        (0..=RECENT_EVENTS_MAX).for_each(|index| info!(target: "audit", event = "e", index, "{long}"));
        let events = logger.recent_events(usize::MAX);
        let lines = logger.recent_lines();
        assert_eq!((events.len(), events[0].message.len()), (RECENT_EVENTS_MAX, TEXT_BYTES_MAX + 3));
        assert!((RECENT_LINES_BYTES_MAX / 2..=RECENT_LINES_BYTES_MAX).contains(&lines.len()));
        assert!(lines.ends_with(&format!("index={RECENT_EVENTS_MAX}\n")));
    });
}

#[test]
fn misspelt_target_is_unknown() {
    let filter = "info,flotila_node=debug,flotilla_node_data::kv=debug,openraft=info";
    assert_eq!(Filter::unknown_targets(filter).collect::<Vec<_>>(), ["flotila_node"]);
}
