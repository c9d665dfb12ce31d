//! `GET /v1/watch`, which streams a watch as server-sent events.
//!
//! Each message is one event, and its id is the cursor after that event. An `EventSource` that reconnects
//! sends the last id in `Last-Event-ID`, and so misses and repeats nothing.

use std::convert::Infallible;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use flotilla_proto::v1;
use flotilla_proto::v1::event::Kind;
use futures::StreamExt;
use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::list::{bytes_field, value_field};
use super::request::ApiRequest;
use crate::error::Error;
use crate::gateway::Gateway;
use crate::watch::Response as WatchResponse;

/// The second header keeps nginx from buffering the stream.
const HEADERS: [(&str, &str); 2] = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];

pub(super) async fn watch(gateway: &Gateway, request: ApiRequest) -> Result<Response, ApiError> {
    let [key, prefix, start, end, cursor, keys_only, list] =
        request.query(["key", "prefix", "start", "end", "cursor", "keys_only", "list"])?;
    // An unset shell variable must not turn into a watch of all keys.
    if key.value.as_ref().is_some_and(|key| key.is_empty()) {
        return Err(ApiError::invalid("the key is empty: give one, or omit the parameter to watch all keys"));
    }
    // The header takes precedence, because an `EventSource` reconnects with its original URL.
    let last_id = request.headers().get("last-event-id").map(|id| id.as_bytes()).filter(|id| !id.is_empty());
    let cursor =
        String::from_utf8_lossy(last_id.or(cursor.value.as_deref()).unwrap_or_default()).into_owned();
    let [key, prefix, start, end] = [key, prefix, start, end].map(|bound| bound.value.unwrap_or_default());
    let keys_only = keys_only.flag()?;
    let list = list.flag()?;
    let watch = v1::WatchRequest { key, prefix, start, end, cursor, keys_only, list };
    let responses = gateway.watch(&request.call, watch, 1).await?;
    let quota = request.call.quota;
    let messages =
        responses.map(move |item| Ok::<_, Infallible>(quota.track(message(item, keys_only).into())));
    Ok((HEADERS, Body::from_stream(messages)).into_response())
}

/// Formats a response with at most one event. An error is not named `error`, which is the event by which an
/// `EventSource` reports a broken connection.
fn message(item: Result<WatchResponse, Error>, keys_only: bool) -> String {
    let response = match item {
        Ok(response) => response,
        Err(error) => return format!("event: failure\ndata: {}\n\n", ApiError::from(error).to_json()),
    };
    let (name, data) = match response.events.first() {
        None => ("progress".to_owned(), "{}"),
        Some(event) => {
            // Only watches with the same `keys_only` share an event.
            let json = event.json.get_or_init(|| event_json(&event.message, keys_only).to_string());
            (event.message.kind().as_str_name().to_lowercase(), json.as_str())
        }
    };
    match response.cursor_text() {
        // An empty id would make an `EventSource` forget the previous one.
        "" => ["event: ", &name, "\ndata: ", data, "\n\n"].concat(),
        cursor => ["event: ", &name, "\nid: ", cursor, "\ndata: ", data, "\n\n"].concat(),
    }
}

fn event_json(event: &v1::Event, keys_only: bool) -> Value {
    let has_value = match event.kind() {
        Kind::Unspecified | Kind::ListDone | Kind::ResetAll => return json!({}),
        Kind::ResetShard => return json!({ "shard": event.shard }),
        Kind::Put | Kind::Listed => !keys_only,
        Kind::Delete | Kind::Expired => false,
    };
    let mut object = Map::from_iter([bytes_field("key", &event.key)]);
    object.extend(value_field(&event.value, &event.collection, !has_value));
    object.insert("version".to_owned(), event.version.into());
    object.insert("shard".to_owned(), event.shard.into());
    object
        .extend((event.expires_at_ms > 0).then(|| ("expires_at_ms".to_owned(), event.expires_at_ms.into())));
    object.extend(event.more.then(|| ("more".to_owned(), true.into())));
    object.into()
}
