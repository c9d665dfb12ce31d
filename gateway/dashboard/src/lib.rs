//! The web dashboard that every node serves at `/`: its assets and its HTTP API.
//!
//! ```text
//!   browser -- GET /api/overview --> any node -- GetStatus, GetActivity --> every node, in parallel
//!           -- POST /api/move, ... -> any node -- the gateway's client ---> the controller's leader
//! ```
//!
//! The overview needs no quorum: the node asks all nodes in its cached registry directly, and diagnoses the
//! responses with the same code as `flotilla status`. It does so only while a page is open, and at most about
//! once a second however many are, or less often in a cluster of more than 100 nodes.
//!
//! The page is the plain HTML, CSS and JavaScript in `assets/`, which is compiled into the binary. It reads
//! and changes keys through `/api/databases`, watches them through the gateway's `/v1`, and starts backups
//! through `/api/cloud-migration`. The routes must be behind the authorisation layer, whose table states who
//! may use each.

mod actions;
mod assets;
mod collector;
mod databases;
mod overview;
mod traffic;

use std::sync::Arc;

use axum::Router;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use flotilla_admin::health::ClusterView;
use flotilla_gateway::Gateway;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_redis::RedisServer;

use self::collector::Collector;
pub use self::traffic::{HISTORY, SAMPLE_INTERVAL};

/// The headers of every response. The page shows keys and values that any writer chooses, and holds an
/// admin's token. It may therefore run only its own scripts, call only its own node, and not be framed.
const PROTECTIVE_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The node that serves the dashboard.
pub trait Host: Send + Sync + 'static {
    /// Returns the node's own status. The dashboard shows only this until the node is part of a cluster.
    fn status(&self) -> GetStatusResponse;

    /// Returns the cloud migrations that the node knows, newest first, as a JSON array.
    fn migrations(&self) -> serde_json::Value;

    /// Removes from `view` what only admins may see.
    fn redact(&self, view: &mut ClusterView);
}

/// The state of the routes.
struct Dashboard {
    node: u64,
    gateway: Gateway,
    redis: RedisServer,
    host: Arc<dyn Host>,
    collector: Collector,
}

/// Returns the routes of the page and of its API on the node with the id `node`.
pub fn routes(node: u64, gateway: Gateway, redis: RedisServer, host: Arc<dyn Host>) -> Router {
    let collector = Collector::new(gateway.clone(), host.clone());
    Router::new()
        .route("/", get(assets::index))
        .route("/assets/{name}", get(assets::file))
        .route("/api/overview", get(overview::serve))
        .route("/api/databases/{database}/keys", get(databases::keys))
        .route("/api/databases/{database}/key", get(databases::read).post(databases::change))
        .route("/api/move", post(actions::move_shard))
        .route("/api/cancel-move", post(actions::cancel_move))
        .route("/api/transfer-leader", post(actions::transfer_leader))
        .route("/api/drain", post(actions::drain))
        .layer(map_response(async |response: Response| (PROTECTIVE_HEADERS, response).into_response()))
        .with_state(Arc::new(Dashboard { node, gateway, redis, host, collector }))
}
