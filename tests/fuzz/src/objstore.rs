//! Fuzzes the decoders for an object store's error responses, and for the claims, points and bases of a
//! scheduled backup.

use flotilla_dump::{Base, Claim, Point};
use flotilla_objstore::{RequestFailure, WriteMode};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};

/// Decodes `data` as each kind of response.
pub fn run(data: &[u8]) {
    check_error(data, "application/xml");
    check_error(data, "application/json");
    let _ = RequestFailure::from_error_body(data);
    let _ = (Claim::from_json("", data), Point::from_json("", data), Base::from_json("", data));
    check_objects(data);
}

fn check_error(body: &[u8], content_type: &'static str) {
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    let failure =
        RequestFailure::from_response(StatusCode::BAD_REQUEST, &headers, body, WriteMode::Overwrite);
    let text = format!("{}; {}", failure.message, failure.cause);
    assert!(!text.contains(char::is_control) && !text.contains("Signature="), "unsafe to log: {text:?}");
    assert!(failure.message.chars().count() < 1000, "the error repeats the response");
}

/// A fuzzer cannot guess the digest of an object, so `json` is only its content.
fn check_objects(json: &[u8]) {
    if let Ok(claim) = serde_json::from_slice::<Claim>(json) {
        let reparsed = Claim::from_json(&Claim::key(claim.number), &claim.to_json());
        assert_eq!(reparsed.ok(), Some(claim), "the claim changed in a round trip");
    }
    if let Ok(point) = serde_json::from_slice::<Point>(json)
        && let Ok(reparsed) = Point::from_json(&Point::key(point.chain, point.number), &point.to_json())
    {
        assert_eq!(reparsed, point, "the point changed in a round trip");
    }
    if let Ok(base) = serde_json::from_slice::<Base>(json)
        && let Ok(reparsed) = Base::from_json(&Base::key(base.chain, base.job), &base.to_json())
    {
        assert_eq!(reparsed, base, "the base changed in a round trip");
    }
}
