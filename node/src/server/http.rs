//! The HTTP server for operators: `/healthz` (the process answers), `/readyz` (it can serve), `/metrics`
//! (Prometheus text) and the REST API for cloud migrations.
//!
//! It has the same limits on connections as the gRPC port.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;

use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use flotilla_env::Environment;
use flotilla_env::net::{NetworkError, serve_operators};
use flotilla_proto::kv_v1::{GetStatusResponse, MoveProgress, ReplicaStatus, ShardPhase};
use tokio::net::TcpListener;

use super::health;
use super::status::NodeStatus;
use crate::cloud_migration::jobs::Jobs;
use crate::cloud_migration::metrics::Metrics;

/// The largest request body. A request holds a URL, a path and a few numbers.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// The sources of the readiness and metrics pages.
#[derive(Clone)]
pub struct HttpServer {
    pub env: Environment,
    pub status: NodeStatus,
    pub jobs: Jobs,
    pub migration_metrics: Metrics,
}

/// Binds `address`, and serves the built-in pages and `api` in the background until the node stops.
pub async fn serve(address: SocketAddr, server: HttpServer, api: Router) -> Result<(), NetworkError> {
    let fail = |source| NetworkError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(fail)?;
    let spawner = server.env.spawner.clone();
    let routes = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(server)
        .merge(api)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(map_response(closing));
    spawner.spawn(async move {
        if let Err(error) = serve_operators(listener, routes.into()).await {
            tracing::error!(%error, "the HTTP server ended");
        }
    });
    Ok(())
}

// Kept open, the connection would be cut at some time, perhaps in the middle of the next question.
async fn closing(answer: Response) -> impl IntoResponse {
    ([(CONNECTION, "close")], answer)
}

async fn readyz(State(server): State<HttpServer>) -> (StatusCode, String) {
    match health::not_ready(&server.status.replicas, &server.status.topology) {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}; see flotilla status\n"))
        }
    }
}

async fn metrics(State(server): State<HttpServer>) -> String {
    let mut page = render(&server.status.node(None));
    for (name, kind, help, samples) in
        server.migration_metrics.samples(&server.jobs.now(), server.env.clock.now_ms())
    {
        page.metric(name, kind, help, samples);
    }
    page.0
}

struct Page(String);

impl Page {
    fn metric(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        samples: impl IntoIterator<Item = (String, u64)>,
    ) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "# HELP flotilla_{name} {help}\n# TYPE flotilla_{name} {kind}");
        for (labels, value) in samples {
            let _ = writeln!(self.0, "flotilla_{name}{labels} {value}");
        }
    }
}

type Number = fn(&ReplicaStatus) -> u64;

const PER_REPLICA: &[(&str, &str, &str, Number)] = &[
    ("replica_leader", "gauge", "1 if this replica leads its group.", |r| u64::from(r.role == "leader")),
    ("replica_term", "gauge", "Raft term.", |r| r.term),
    ("replica_applied_index", "gauge", "Index of the last applied log entry.", |r| r.applied),
    ("replica_committed_index", "gauge", "Index of the last committed log entry.", |r| r.committed),
    ("replica_storage_bytes", "gauge", "Size of the replica's rows on disk.", |r| r.storage_bytes),
    ("replica_problem", "gauge", "1 if the replica stopped or could not be opened.", |r| {
        u64::from(!r.problem.is_empty())
    }),
];

type MoveNumber = fn(&MoveProgress) -> Option<u64>;

fn now(one: &MoveProgress, number: u64) -> Option<u64> {
    (!one.ended).then_some(number)
}

/// Of moves under way; the pause is that of the last one that ended, for each shard.
const PER_MOVE: &[(&str, &str, MoveNumber)] = &[
    ("move_received_bytes", "Bytes of a moving shard that arrived here.", |one| now(one, one.bytes)),
    ("move_remaining_bytes", "Bytes of a moving shard still to come.", |one| now(one, one.bytes_remaining)),
    ("move_bytes_per_second", "Speed of a move.", |one| now(one, one.bytes_per_second)),
    ("move_eta_milliseconds", "How much longer a move takes at its speed; 0: not known.", |one| {
        now(one, one.eta_ms)
    }),
    (
        "move_step",
        "Where a move is: 1 rows, 2 sessions, 3 changes, 4 sealing, 5 its old owner fails to delete; 0: nothing has arrived.",
        |one| {
            let step = crate::shard_move::STEPS.iter().position(|step| *step == one.step);
            now(one, step.map_or(0, |step| step as u64 + 1))
        },
    ),
    ("move_failing", "1 if the last attempt of a move came to nothing; the status says why.", |one| {
        now(one, (!one.last_error.is_empty()).into())
    }),
    ("move_retries", "Attempts of a move that came to nothing.", |one| now(one, one.retries.into())),
    ("move_slowed_milliseconds", "How long writers waited for a move, added up.", |one| {
        now(one, one.slowed_ms)
    }),
    ("move_pause_milliseconds", "How long the shard was not served, in its last move here.", |one| {
        one.ended.then_some(one.pause_ms)
    }),
];

fn per_move(node: &GetStatusResponse, number: MoveNumber) -> BTreeMap<String, u64> {
    let moves =
        node.replicas.iter().flat_map(|replica| replica.moves.iter().map(move |one| (replica.gid, one)));
    let sample = |(gid, one): (u64, &MoveProgress)| {
        Some((format!("{{gid=\"{gid}\",shard=\"{}\"}}", one.shard), number(one)?))
    };
    moves.filter_map(sample).collect()
}

fn render(node: &GetStatusResponse) -> Page {
    let mut page = Page(String::new());
    let one = |value| [(String::new(), value)];
    page.metric("node_memory_bytes", "gauge", "Resident memory of this process.", one(node.memory_bytes));
    page.metric("node_storage_bytes", "gauge", "Size of the data directory.", one(node.storage_bytes));
    page.metric("node_uptime_milliseconds", "counter", "Time since the start.", one(node.uptime_ms));
    page.metric("node_config_number", "gauge", "The latest configuration this node knows.", one(node.config));
    for (name, kind, help, number) in PER_REPLICA {
        let sample = |replica: &ReplicaStatus| (format!("{{gid=\"{}\"}}", replica.gid), number(replica));
        page.metric(name, kind, help, node.replicas.iter().map(sample));
    }
    page.metric("shards", "gauge", "Shards by group and phase.", shards_by_phase(node));
    for (name, help, number) in PER_MOVE {
        page.metric(name, "gauge", help, per_move(node, *number));
    }
    page
}

fn shards_by_phase(node: &GetStatusResponse) -> Vec<(String, u64)> {
    let phases = [
        (ShardPhase::Serving, "serving"),
        (ShardPhase::Pulling, "pulling"),
        (ShardPhase::Gcing, "gcing"),
        (ShardPhase::BePulling, "be_pulling"),
        (ShardPhase::Sealed, "sealed"),
    ];
    let groups = node.replicas.iter().filter_map(|replica| Some((replica.gid, replica.group.as_ref()?)));
    groups
        .flat_map(|(gid, group)| {
            phases.map(|(phase, name)| {
                let count = group.shards.iter().filter(|shard| shard.phase() == phase).count();
                (format!("{{gid=\"{gid}\",phase=\"{name}\"}}"), count as u64)
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_prometheus_text() {
        let replica =
            ReplicaStatus { gid: 3, role: "leader".to_owned(), term: 7, ..ReplicaStatus::default() };
        let text = render(&GetStatusResponse { replicas: vec![replica], ..GetStatusResponse::default() }).0;
        assert!(text.contains("\nflotilla_replica_leader{gid=\"3\"} 1\n"), "{text}");
        assert!(
            text.contains("# TYPE flotilla_replica_term gauge\nflotilla_replica_term{gid=\"3\"} 7\n"),
            "{text}"
        );
        assert!(text.lines().all(|line| line.starts_with("# ") || line.starts_with("flotilla_")));
    }
}
