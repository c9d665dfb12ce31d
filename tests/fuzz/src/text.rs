//! Fuzzes the parsers for command-line values: endpoints, durations, group specs, escaped bytes and ids. It
//! also fuzzes the parser for the JSON of `POST /v1/txn`.

use flotilla_cli::{duration, endpoints, parse_group_spec};
use flotilla_dump::escape;
use flotilla_types::{ClusterId, NodeId};

/// Runs one input: a byte that selects the parser, followed by the text. An input that starts with `{`
/// is JSON.
pub fn run(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    if *kind == b'{' {
        return check_txn(data);
    }
    if kind % 6 == 0 {
        return check_escaping(body);
    }
    let Ok(text) = std::str::from_utf8(body) else { return };
    match kind % 6 {
        1 => check_endpoints(text),
        2 => check_duration(text),
        3 => check_group_spec(text),
        4 => check_replica_id(text),
        _ => check_ids(text),
    }
}

fn check_escaping(body: &[u8]) {
    let text = escape::escape(body);
    assert_eq!(escape::unescape(&text).as_deref(), Ok(body), "escaping does not round-trip");
    assert!(!text.iter().any(|byte| b"\t\n\r".contains(byte)), "escaped text contains a separator");
    if let Ok(bytes) = escape::unescape(body) {
        assert_eq!(escape::unescape(&escape::escape(&bytes)).as_deref(), Ok(&bytes[..]));
    }
}

fn check_txn(json: &[u8]) {
    match flotilla_gateway::http::parse_txn(json) {
        Ok(txn) => assert!(txn.compares.iter().all(|compare| compare.expected.is_some()), "{txn:?}"),
        Err(error) => assert!(error.message.chars().count() < 500, "the error repeats the input"),
    }
}

fn check_endpoints(text: &str) {
    let Ok(parsed) = endpoints::parse(text) else { return };
    assert!(
        !parsed.0.is_empty() && parsed.0.iter().all(|endpoint| endpoints::validate(endpoint).is_ok()),
        "{text:?}"
    );
    assert_eq!(endpoints::parse(&parsed.0.join(",")).as_ref(), Ok(&parsed), "{text:?}");
}

fn check_duration(text: &str) {
    if let Ok(parsed) = duration::parse(text) {
        assert!(!parsed.is_zero(), "{text:?}");
        let _ = duration::format(parsed);
    }
}

fn check_group_spec(text: &str) {
    let Ok(group) = parse_group_spec(text) else { return };
    let nodes: Vec<_> = group.nodes.iter().map(ToString::to_string).collect();
    assert_eq!(parse_group_spec(&format!("{}={}", group.gid, nodes.join(","))), Ok(group), "{text:?}");
}

fn check_replica_id(text: &str) {
    if let Ok(id) = text.parse::<flotilla_raft_store::ReplicaId>() {
        assert_eq!(id.to_string(), text);
    }
}

fn check_ids(text: &str) {
    if let Ok(id) = text.parse::<ClusterId>() {
        assert_eq!(id.to_string().parse(), Ok(id), "{text:?}");
    }
    if let Ok(id) = text.parse::<NodeId>() {
        assert_eq!(id.to_string().parse::<NodeId>().ok(), Some(id), "{text:?}");
    }
}
