//! The HTTP API under `/v1`, which `openapi.json` in this directory describes.
//!
//! A key is the percent-decoded rest of the path, and may hold any bytes. Since it may hold slashes, nothing
//! can follow it, and each operation has a prefix of its own, such as `/v1/increment/`. Paths are never
//! normalised.

mod error;
mod keys;
mod list;
mod lock;
mod preconditions;
mod request;
mod txn;
mod watch;

use axum::Router;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use flotilla_server::metrics::{Operation, Outcome, RequestTimer};
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderName, HeaderValue, StatusCode};

pub use self::error::ApiError;
pub use self::list::{bytes_field, list_database};
use self::request::ApiRequest;
pub use self::request::key_in_query;
pub use self::txn::parse_txn;
use crate::gateway::Gateway;

/// Every path, with its methods. No other request reaches a handler.
pub const ROUTES: &[(&str, &[&str])] = &[
    ("/v1/kv", &["GET", "HEAD", "DELETE"]),
    ("/v1/count", &["GET", "HEAD"]),
    ("/v1/kv/{key}", &["GET", "HEAD", "PUT", "DELETE"]),
    ("/v1/append/{key}", &["POST"]),
    ("/v1/increment/{key}", &["POST"]),
    ("/v1/keep-alive/{key}", &["POST"]),
    ("/v1/ttl/{key}", &["GET", "HEAD", "PUT", "DELETE"]),
    ("/v1/txn", &["POST"]),
    ("/v1/lock/{key}", &["POST", "DELETE"]),
    ("/v1/watch", &["GET", "HEAD"]),
    ("/v1/openapi.json", &["GET", "HEAD"]),
];

/// The OpenAPI document.
pub const OPENAPI: &str = include_str!("openapi.json");

/// The headers of every response. Any writer chooses the bytes of a value, so a browser must never run one
/// with the node's origin, embed it in another site's page, or keep it.
static PROTECTIVE_HEADERS: [(HeaderName, HeaderValue); 4] = [
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'; sandbox"),
    ),
    (HeaderName::from_static("cross-origin-resource-policy"), HeaderValue::from_static("same-origin")),
    (CACHE_CONTROL, HeaderValue::from_static("no-store")),
];

/// Returns the routes for `/v1` and everything under it. They need the authorisation layer in front of them.
pub fn routes(gateway: Gateway) -> Router {
    let paths = ["/v1", "/v1/", "/v1/{*rest}"].into_iter();
    paths.fold(Router::new(), |router, path| router.route(path, any(serve))).with_state(gateway)
}

async fn serve(State(gateway): State<Gateway>, request: Request) -> Response {
    (PROTECTIVE_HEADERS.clone(), Box::pin(dispatch(&gateway, request)).await).into_response()
}

async fn dispatch(gateway: &Gateway, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let uri = parts.uri.clone();
    let method = parts.method.clone();
    let found = ROUTES.iter().find_map(|&(route, methods)| match route.strip_suffix("{key}") {
        Some(prefix) => Some((route, methods, Some(uri.path().strip_prefix(prefix)?))),
        None => (route == uri.path()).then_some((route, methods, None)),
    });
    let Some((route, methods, key)) = found else {
        let message = "there is no such path; /v1/openapi.json describes the API";
        return Err(ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message));
    };
    if !methods.contains(&method.as_str()) {
        let methods = methods.join(", ");
        let message = format!("{route} does not support this method; it supports {methods}");
        let error = ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", message);
        return Ok(([(ALLOW, methods)], error).into_response());
    }
    let method = method.as_str();
    let metrics = &*gateway.metrics().http;
    let timer = operation(route, method).map(|operation| RequestTimer::start(metrics, operation));
    let response = match ApiRequest::new(parts, key) {
        Ok(request) => handle(gateway, route, method, request, body).await,
        Err(error) => Err(error),
    };
    if let Some(timer) = timer {
        timer.finish(response.as_ref().map_or_else(ApiError::outcome, |_| Outcome::Ok));
    }
    response
}

/// Returns the operation under which the metrics count a request.
fn operation(route: &str, method: &str) -> Option<Operation> {
    Some(match (route, method) {
        ("/v1/kv" | "/v1/count", _) => Operation::Scan,
        ("/v1/kv/{key}", "PUT") => Operation::Put,
        ("/v1/kv/{key}", "DELETE") => Operation::Delete,
        ("/v1/kv/{key}", _) => Operation::Get,
        ("/v1/append/{key}", _) => Operation::Append,
        ("/v1/increment/{key}", _) => Operation::Increment,
        ("/v1/keep-alive/{key}" | "/v1/ttl/{key}", _) => Operation::Expire,
        ("/v1/txn", _) => Operation::Txn,
        ("/v1/watch", _) => Operation::Watch,
        ("/v1/lock/{key}", "POST") => Operation::Lock,
        ("/v1/lock/{key}", _) => Operation::Delete,
        _ => return None,
    })
}

async fn handle(
    gateway: &Gateway,
    route: &str,
    method: &str,
    request: ApiRequest,
    body: axum::body::Body,
) -> Result<Response, ApiError> {
    // The server removes the body from the response to a HEAD request.
    match (route, method) {
        ("/v1/count", _) => Box::pin(list::count(gateway, request)).await,
        ("/v1/kv", "DELETE") => Box::pin(list::delete_prefix(gateway, request, body)).await,
        ("/v1/kv", _) => Box::pin(list::list(gateway, 0, request)).await,
        ("/v1/kv/{key}", "PUT") => Box::pin(keys::put(gateway, request, body)).await,
        ("/v1/kv/{key}", "DELETE") => Box::pin(keys::delete(gateway, request, body)).await,
        ("/v1/kv/{key}", _) => Box::pin(keys::get(gateway, request)).await,
        ("/v1/append/{key}", _) => Box::pin(keys::append(gateway, request, body)).await,
        ("/v1/increment/{key}", _) => Box::pin(keys::increment(gateway, request, body)).await,
        ("/v1/keep-alive/{key}", _) => Box::pin(keys::keep_alive(gateway, request, body)).await,
        ("/v1/ttl/{key}", "PUT") => Box::pin(keys::set_ttl(gateway, request, body)).await,
        ("/v1/ttl/{key}", "DELETE") => Box::pin(keys::clear_ttl(gateway, request, body)).await,
        ("/v1/ttl/{key}", _) => Box::pin(keys::get_ttl(gateway, request)).await,
        ("/v1/txn", _) => Box::pin(txn::txn(gateway, request, body)).await,
        ("/v1/watch", _) => Box::pin(watch::watch(gateway, request)).await,
        ("/v1/lock/{key}", "POST") => Box::pin(lock::lock(gateway, request, body)).await,
        ("/v1/lock/{key}", _) => Box::pin(lock::unlock(gateway, request, body)).await,
        ("/v1/openapi.json", _) => {
            request.query([]).map(|[]| ([(CONTENT_TYPE, "application/json")], OPENAPI).into_response())
        }
        _ => unreachable!("{route} is in ROUTES and has no handler"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_proto::duration::parse_with_unit;
    use http::header::IF_MATCH;
    use http::{HeaderMap, HeaderValue};
    use proptest::strategy::{Strategy, ValueTree};
    use proptest::string::string_regex;
    use proptest::test_runner::TestRunner;
    use serde_json::Value;

    use super::OPENAPI;
    use super::list::decode_page_token;
    use super::preconditions::Preconditions;
    use super::request::parse_ttl_ms;

    fn assert_accepts_pattern(schema: &Value, accepts: fn(&str) -> bool) {
        let pattern = schema["pattern"].as_str().unwrap();
        let texts = string_regex(pattern.strip_prefix('^').unwrap().strip_suffix('$').unwrap()).unwrap();
        let mut runner = TestRunner::deterministic();
        for _ in 0..500 {
            let text = texts.new_tree(&mut runner).unwrap().current();
            assert!(accepts(&text), "{text} matches {pattern}, but the server refuses it");
        }
    }

    #[test]
    fn server_accepts_what_the_patterns_of_the_document_allow() {
        let document: Value = OPENAPI.parse().unwrap();
        let schemas = &document["components"]["schemas"];
        assert_accepts_pattern(&schemas["Duration"], |text| parse_ttl_ms(text).is_some());
        assert_accepts_pattern(&schemas["Wait"], |text| {
            parse_with_unit(text, "s").is_some_and(|wait| wait <= Duration::from_secs(3600))
        });
        assert_accepts_pattern(&schemas["EntityTags"], |text| {
            let headers = HeaderMap::from_iter([(IF_MATCH, HeaderValue::from_str(text).unwrap())]);
            Preconditions::parse(&headers).is_ok()
        });
        let parameters = document["paths"]["/v1/kv"]["get"]["parameters"].as_array().unwrap();
        let page_token = parameters.iter().find(|parameter| parameter["name"] == "page_token").unwrap();
        assert_accepts_pattern(&page_token["schema"], |text| decode_page_token(text).is_some());
    }
}
