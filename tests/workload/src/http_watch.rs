//! Increments a counter and watches it over HTTP, resuming on one node after another. The events must have
//! consecutive values.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::Action;
use flotilla_checker::invariants::dump_consistency::WATCHED_COUNTER_KEY;
use http_body_util::BodyExt;
use hyper::{Request, StatusCode};
use serde_json::Value;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::http::HttpTarget;

/// The delay between increments, and between connections of the watcher.
const INTERVAL: Duration = Duration::from_millis(200);
/// The timeout of an increment, and the time for which the watcher stays with one node.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs until an event arrives after `stop` is cancelled, and returns the number of events.
///
/// # Errors
/// Describes the first missing or repeated event. Also fails if the watcher often cannot resume.
pub async fn run_http_watch(target: Arc<HttpTarget>, stop: CancellationToken) -> Result<u64, String> {
    let increment = (WATCHED_COUNTER_KEY.to_owned(), Action::Increment { delta: 1 });
    let writing = async {
        for node in 0_usize.. {
            drop(timeout(CALL_TIMEOUT, Box::pin(target.send(node, &increment, "", CALL_TIMEOUT))).await);
            sleep(INTERVAL).await;
        }
    };
    let watching = async {
        let mut watcher = Watcher::default();
        for node in 0_usize.. {
            let following = Box::pin(watcher.follow(&target, node, &stop));
            if timeout(CALL_TIMEOUT, following).await.unwrap_or(Ok(false))? {
                break;
            }
            if watcher.restarts > 1 + node / 10 {
                return Err(format!(
                    "{} of {node} attempts to resume found the events trimmed",
                    watcher.restarts
                ));
            }
            sleep(INTERVAL).await;
        }
        Ok::<u64, String>(watcher.events)
    };
    tokio::select! {
        () = writing => unreachable!("the writer never stops"),
        result = watching => result,
    }
}

#[derive(Default)]
struct Watcher {
    last_id: String,
    last_value: Option<u64>,
    events: u64,
    restarts: usize,
}

impl Watcher {
    /// Reads one stream. Returns true once an event has arrived after `stop`, and false if the stream fails.
    async fn follow(
        &mut self,
        target: &HttpTarget,
        node: usize,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        let request = Request::builder().header("last-event-id", self.last_id.as_str());
        let path = format!("watch?key={WATCHED_COUNTER_KEY}");
        let Ok(response) = target.call(node, request, &path, Bytes::new()).await else { return Ok(false) };
        if response.status() == StatusCode::GONE {
            self.start_over();
        }
        let mut body = response.into_body();
        let mut text = String::new();
        while let Some(Ok(frame)) = body.frame().await {
            text.push_str(&String::from_utf8_lossy(&frame.into_data().unwrap_or_default()));
            while let Some(end) = text.find("\n\n") {
                let message: String = text.drain(..end + 2).collect();
                if self.observe(&message)? && stop.is_cancelled() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Checks one message, and returns whether it is a change of the counter.
    fn observe(&mut self, message: &str) -> Result<bool, String> {
        let field = |name: &str| message.lines().find_map(|line| line.strip_prefix(name));
        if let Some(id) = field("id: ") {
            self.last_id = id.to_owned();
        }
        let data: Value = serde_json::from_str(field("data: ").unwrap_or_default()).unwrap_or_default();
        if data["code"] == "COMPACTED" {
            self.start_over();
        }
        let Some(value) = data["value"].as_str().and_then(|text| text.parse::<u64>().ok()) else {
            return Ok(false);
        };
        self.events += 1;
        match self.last_value.replace(value) {
            Some(last) if value != last + 1 => Err(format!("the value {last} was followed by {message:?}")),
            _ => Ok(true),
        }
    }

    /// Faults may outlast the retention of events, which the `watch` checker verifies.
    fn start_over(&mut self) {
        *self = Self { events: self.events, restarts: self.restarts + 1, ..Self::default() };
    }
}
