//! Fuzzes `cjson`, the JSON library of Redis scripts, and compares it with `serde_json`.

use flotilla_redis::{Value, run_script};
use serde_json::Value as Json;

const SCRIPT: &str = "return cjson.encode(cjson.decode(ARGV[1]))";

/// Decodes and encodes `data` in a script. If `data` is valid JSON, the result must have the same value.
/// `cjson` also accepts other texts, such as hexadecimal numbers.
pub fn run(data: &[u8]) {
    let reply = run_script(SCRIPT, data);
    let Ok(expected) = serde_json::from_slice::<Json>(data) else { return };
    let Some(Value::Bulk(text)) = &reply else { panic!("valid JSON gave {reply:?}") };
    let found = serde_json::from_slice(text).expect("cjson writes valid JSON");
    assert!(is_equivalent(&expected, &found), "{expected} became {found}");
}

/// `cjson` writes 14 significant digits, and an empty array as an empty object.
fn is_equivalent(expected: &Json, found: &Json) -> bool {
    match (expected, found) {
        (Json::Number(expected), Json::Number(found)) => {
            let [expected, found] = [expected, found].map(|it| it.as_f64().expect("a finite number"));
            (expected - found).abs() <= expected.abs() * 1e-13 + f64::MIN_POSITIVE
        }
        (Json::Array(expected), Json::Object(found)) => expected.is_empty() && found.is_empty(),
        (Json::Array(expected), Json::Array(found)) => {
            expected.len() == found.len()
                && expected.iter().zip(found).all(|(expected, found)| is_equivalent(expected, found))
        }
        (Json::Object(expected), Json::Object(found)) => {
            let is_found = |(key, expected): (&String, &Json)| {
                found.get(key).is_some_and(|found| is_equivalent(expected, found))
            };
            expected.len() == found.len() && expected.iter().all(is_found)
        }
        _ => expected == found,
    }
}
