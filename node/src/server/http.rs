//! The HTTP port: `/healthz` (liveness), `/readyz` (readiness), `/metrics` (Prometheus text), the REST API
//! for cloud migrations, and the gateway's `/v1`.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Extension, State};
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::get;
use flotilla_env::net::NetworkError;
use flotilla_env::quota::{ClientQuota, NodeQuota, Work};
use flotilla_env::{Environment, http_server};
use flotilla_proto::kv_v1::{GetStatusResponse, MoveProgress, ReplicaStatus, ShardPhase};
use tokio::net::TcpListener;
use tonic::service::Routes;

use super::cross_site::{self, AllowedHosts};
use super::health;
use super::status::NodeStatus;
use crate::cloud_migration::job_cache::JobCache;
use crate::cloud_migration::metrics::MigrationMetrics;

/// The largest JSON request body, which holds a URL and a few numbers. The gateway has its own limit.
const BODY_BYTES_MAX: usize = 64 * 1024;

/// The number of log lines that this process could not write. The logger increments it.
pub static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);

/// The settings of the HTTP port, and the sources of the readiness and metrics pages.
#[derive(Clone)]
pub struct HttpServer {
    pub env: Environment,
    pub status: NodeStatus,
    pub jobs: JobCache,
    pub migration_metrics: MigrationMetrics,
    pub access: flotilla_auth::Access,
    pub hosts: AllowedHosts,
    pub quota: Arc<NodeQuota>,
}

/// Binds `address`, and returns the task that serves the built-in pages and `api`. It ends only if it fails.
///
/// # Errors
/// Returns [`NetworkError::Listen`] if the address cannot be bound.
pub async fn bind(
    address: SocketAddr,
    server: HttpServer,
    api: Router,
) -> Result<impl Future<Output = ()> + Send + 'static, NetworkError> {
    let fail = |source| NetworkError::Listen { address, source };
    let listener = TcpListener::bind(address).await.map_err(fail)?;
    let (hosts, quota, access) = (server.hosts.clone(), server.quota.clone(), server.access.clone());
    let tls = server.env.tls.clone();
    let routes = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(metrics))
        .with_state(server)
        .merge(api)
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX));
    let routes = access.guard(flotilla_auth::Port::Http, Routes::from(routes));
    let routes = routes.into_axum_router().layer(from_fn_with_state(hosts, cross_site::guard));
    Ok(http_server::serve(listener, tls, routes.into(), quota))
}

async fn readyz(State(server): State<HttpServer>) -> (StatusCode, String) {
    match health::not_ready_reason(&server.status.replicas, &server.status.topology) {
        None => (StatusCode::OK, "ready\n".to_owned()),
        Some(reason) => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}; see flotilla status\n"))
        }
    }
}

async fn metrics(State(server): State<HttpServer>, Extension(quota): Extension<ClientQuota>) -> String {
    let _turn = quota.turn(Work::Report).await;
    let mut page = render(&server.status.full_report(None));
    let dropped = [(String::new(), DROPPED_LOG_LINES.load(Ordering::Relaxed))];
    page.metric("node_dropped_log_lines", "counter", "Log lines that could not be written.", dropped);
    if let Some(certificate) = server.env.tls.as_ref().and_then(flotilla_env::tls::Tls::certificate) {
        let left_ms = [(String::new(), certificate.not_after_ms.saturating_sub(server.env.clock.now_ms()))];
        page.metric(
            "node_certificate_ttl_milliseconds",
            "gauge",
            "Time until the certificate expires.",
            left_ms,
        );
    }
    for (name, kind, help, samples) in
        server.migration_metrics.samples(&server.jobs.current(), server.env.clock.now_ms())
    {
        page.metric(name, kind, help, samples);
    }
    page.0
}

struct MetricsPage(String);

impl MetricsPage {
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

type ReplicaMetricFn = fn(&ReplicaStatus) -> u64;

const REPLICA_METRICS: &[(&str, &str, &str, ReplicaMetricFn)] = &[
    ("replica_leader", "gauge", "1 if this replica leads its group.", |r| u64::from(r.role == "leader")),
    ("replica_term", "gauge", "Raft term.", |r| r.term),
    ("replica_applied_index", "gauge", "Index of the last applied log entry.", |r| r.applied),
    ("replica_committed_index", "gauge", "Index of the last committed log entry.", |r| r.committed),
    ("replica_storage_bytes", "gauge", "Size of the replica's data on disk.", |r| r.storage_bytes),
    ("replica_failed", "gauge", "1 if the replica stopped or could not be opened.", |r| {
        u64::from(!r.last_error.is_empty())
    }),
];

type MoveMetricFn = fn(&MoveProgress) -> Option<u64>;

fn if_in_progress(progress: &MoveProgress, number: u64) -> Option<u64> {
    (!progress.finished).then_some(number)
}

/// The per-shard move metrics. The pause is that of the shard's last finished move; all others describe moves
/// in progress.
const MOVE_METRICS: &[(&str, &str, MoveMetricFn)] = &[
    ("move_received_bytes", "Bytes of an incoming shard received so far.", |progress| {
        if_in_progress(progress, progress.bytes)
    }),
    ("move_remaining_bytes", "Estimated bytes of an incoming shard that remain to be copied.", |progress| {
        if_in_progress(progress, progress.bytes_remaining)
    }),
    ("move_bytes_per_second", "Transfer rate of a move (moving average).", |progress| {
        if_in_progress(progress, progress.bytes_per_second)
    }),
    ("move_eta_milliseconds", "Estimated time until a move completes; 0 if unknown.", |progress| {
        if_in_progress(progress, progress.eta_ms)
    }),
    (
        "move_step",
        "Step of a move: 0 no chunk yet, 1 rows, 2 sessions, 3 delta, 4 sealing, 5 retrying deletion at the \
         source.",
        |progress| {
            let step = crate::shard_move::MOVE_STEPS.iter().position(|step| *step == progress.step);
            if_in_progress(progress, step.map_or(0, |step| step as u64 + 1))
        },
    ),
    (
        "move_failing",
        "1 if the last attempt of a move failed; see flotilla status for the error.",
        |progress| if_in_progress(progress, (!progress.last_error.is_empty()).into()),
    ),
    ("move_retries", "Number of failed attempts of a move.", |progress| {
        if_in_progress(progress, progress.retries.into())
    }),
    ("move_throttled_milliseconds", "Total delay of writes throttled by a move.", |progress| {
        if_in_progress(progress, progress.throttled_ms)
    }),
    ("move_pause_milliseconds", "Cutover pause of the shard's last move into this group.", |progress| {
        progress.finished.then_some(progress.pause_ms)
    }),
];

fn move_samples(node: &GetStatusResponse, number: MoveMetricFn) -> BTreeMap<String, u64> {
    let moves = node
        .replicas
        .iter()
        .flat_map(|replica| replica.moves.iter().map(move |progress| (replica.gid, progress)));
    let sample = |(gid, progress): (u64, &MoveProgress)| {
        Some((format!("{{gid=\"{gid}\",shard=\"{}\"}}", progress.shard), number(progress)?))
    };
    moves.filter_map(sample).collect()
}

fn render(node: &GetStatusResponse) -> MetricsPage {
    let mut page = MetricsPage(String::new());
    let unlabeled = |value| [(String::new(), value)];
    page.metric(
        "node_memory_bytes",
        "gauge",
        "Resident memory of this process.",
        unlabeled(node.memory_bytes),
    );
    page.metric("node_storage_bytes", "gauge", "Size of the data directory.", unlabeled(node.storage_bytes));
    if let Some(disk) = &node.disk_status {
        let (is_full, is_corrupt) =
            (disk.state == "full", disk.scrub.as_ref().is_some_and(|scrub| scrub.corrupt));
        for (name, help, value) in [
            ("node_disk_free_bytes", "Free space on the data directory's file system.", disk.free_bytes),
            ("node_disk_full", "1 if writes that add data are refused for lack of space.", is_full.into()),
            (
                "node_scrub_corrupt",
                "1 if the scrub found corruption that it did not stop.",
                is_corrupt.into(),
            ),
        ] {
            page.metric(name, "gauge", help, unlabeled(value));
        }
    }
    page.metric(
        "node_uptime_milliseconds",
        "counter",
        "Time since the node started.",
        unlabeled(node.uptime_ms),
    );
    page.metric(
        "node_config_number",
        "gauge",
        "Number of the latest config that this node knows.",
        unlabeled(node.config),
    );
    for (name, kind, help, number) in REPLICA_METRICS {
        let sample = |replica: &ReplicaStatus| (format!("{{gid=\"{}\"}}", replica.gid), number(replica));
        page.metric(name, kind, help, node.replicas.iter().map(sample));
    }
    page.metric("shards", "gauge", "Shards by group and phase.", shards_by_phase(node));
    for (name, help, number) in MOVE_METRICS {
        page.metric(name, "gauge", help, move_samples(node, *number));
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
