//! `GET /api/overview`: everything that the page shows except keys, as one JSON object.

use std::sync::Arc;

use axum::extract::{Extension, Json, State};
use axum::response::{IntoResponse, Response};
use flotilla_admin::health::{
    ActiveMove, ClusterView, GroupHealth, HotShard, KeyspaceReport, ProbedNode, Problem, ShardHealth, assess,
};
use flotilla_gateway::Error;
use flotilla_gateway::http::ApiError;
use flotilla_proto::format;
use flotilla_proto::migration_v1::{CutoverState, GetBackupsResponse};
use flotilla_server::auth::Caller;
use flotilla_server::quota::{ClientQuota, Work};
use serde::Serialize;
use serde_json::{Value, json};

use crate::Dashboard;
use crate::collector::Collection;
use crate::databases::readable_prefixes;
use crate::traffic::{Point, rounded};

/// The most etcd keyspaces that the page lists.
const KEYSPACES_MAX: usize = 100;

#[derive(Serialize)]
struct Overview<'a> {
    now_ms: u64,
    /// The node that serves the page.
    node: u64,
    cluster: &'a str,
    /// `None` on a cluster without access control.
    user: Option<&'a str>,
    admin: bool,
    /// The prefixes of the keys that the user may read. `None` for an admin.
    readable: Option<Vec<Value>>,
    problems: Vec<ShownProblem<'a>>,
    config: Option<u64>,
    nodes: Vec<Value>,
    groups: &'a [GroupHealth],
    shards: Vec<Shard<'a>>,
    moves: &'a [ActiveMove],
    hot_shards: &'a [HotShard],
    scheduler: Value,
    traffic: &'a [Point],
    /// Only for admins and monitoring users.
    keyspaces: Option<KeyspaceReport>,
    /// Only for admins, because events and migrations quote paths, errors and the locations of backups.
    events: Option<Vec<Value>>,
    migrations: Option<Value>,
    schedule: Option<Value>,
    continuous: Option<Value>,
}

#[derive(Serialize)]
struct ShownProblem<'a> {
    #[serde(flatten)]
    problem: &'a Problem,
    advisory: bool,
}

#[derive(Serialize)]
struct Shard<'a> {
    #[serde(flatten)]
    health: &'a ShardHealth,
    ops_per_second: f64,
}

pub async fn serve(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(caller): Extension<Caller>,
    Extension(quota): Extension<ClientQuota>,
) -> Result<Response, ApiError> {
    let collection = dashboard.collector.recent().await.ok_or_else(Error::shutting_down)?;
    let _permit = quota.permit(Work::Report).await;
    Ok(render(&dashboard, &caller, &collection))
}

fn render(dashboard: &Dashboard, caller: &Caller, collection: &Collection) -> Response {
    let admin = caller.is_admin();
    let redacted = (!admin).then(|| {
        let mut view = collection.view.clone();
        dashboard.host.redact(&mut view);
        view.keyspaces = view.keyspaces.filter(|_| caller.may_monitor());
        view
    });
    let view = redacted.as_ref().unwrap_or(&collection.view);
    let health = assess(view);
    let shards = health.shards.iter().map(|health| Shard {
        health,
        ops_per_second: collection.shard_rates.get(&health.shard).copied().map_or(0.0, rounded),
    });
    let events = collection.events.iter().map(|(node, it)| {
        json!({ "at_ms": it.at_ms, "node": node, "level": it.level, "event": it.event, "message": it.message })
    });
    let problems =
        health.problems.iter().map(|problem| ShownProblem { problem, advisory: problem.kind.is_advisory() });
    let overview = Overview {
        now_ms: view.now_ms,
        node: dashboard.node,
        cluster: &view.cluster,
        user: Some(caller.name()).filter(|name| !name.is_empty()),
        admin,
        readable: (!admin).then(|| readable_prefixes(caller)),
        problems: problems.collect(),
        config: view.config.as_ref().map(|config| config.num),
        nodes: view.nodes.iter().map(|probed| node(view, probed, collection)).collect(),
        groups: &health.groups,
        shards: shards.collect(),
        moves: &health.moves,
        hot_shards: &health.hot_shards,
        scheduler: scheduler(view),
        traffic: &collection.traffic,
        keyspaces: view.keyspaces.as_ref().map(|report| report.summary(KEYSPACES_MAX)),
        events: admin.then(|| events.collect()),
        migrations: admin.then(|| dashboard.host.migrations()),
        schedule: view.backups.as_ref().filter(|_| admin).and_then(schedule),
        continuous: view.backups.as_ref().filter(|_| admin).map(continuous),
    };
    Json(overview).into_response()
}

/// Describes what the scheduler moves or is about to move, and why.
fn scheduler(view: &ClusterView) -> Value {
    let changes = view.registry.groups.iter().filter_map(|group| {
        let change = group.change.as_ref()?;
        Some(json!({
            "gid": group.gid,
            "cause": format::change_cause(change.cause()),
            "adding": (change.adding_node != 0).then_some(change.adding_node),
            "removing": change.removing.iter().map(|replica| replica.node).collect::<Vec<_>>(),
        }))
    });
    let status = view.scheduler.as_ref();
    json!({
        "replica_changes": changes.collect::<Vec<_>>(),
        "balancing": status.map(|it| &it.balancing),
        "shard_balancing": status.map(|it| &it.shard_balancing),
        "shard_balancing_is_manual": status.map(|it| it.shard_balancing_is_manual),
    })
}

/// Describes the backup schedule, if there is one.
fn schedule(response: &GetBackupsResponse) -> Option<Value> {
    let backups = response.backups.as_ref()?;
    let schedule = backups.schedule.as_ref()?;
    let failure = backups.last_failure.as_ref().filter(|_| backups.failures > 0);
    Some(json!({
        "url": schedule.url(),
        "interval_ms": schedule.interval_ms,
        "keep": schedule.keep,
        "kept": backups.kept.len(),
        "last_at": backups.kept.last().map(|record| record.taken_ms),
        "next_at": (backups.running == 0).then(|| backups.next_attempt_ms()),
        "error": failure.map(|failure| &failure.message),
    }))
}

/// Describes the continuous backup that the cluster writes or follows, and its cutover.
fn continuous(response: &GetBackupsResponse) -> Value {
    let now_ms = response.now_ms;
    let backups = response.backups.as_ref();
    let chain =
        backups.and_then(|it| it.chain.as_ref().zip(it.schedule.as_ref())).map(|(chain, schedule)| {
            json!({
                "url": schedule.url(),
                "point": chain.number,
                "age_ms": (chain.restorable_ms != 0).then(|| chain.age_ms(now_ms)),
                "error": (!chain.error.is_empty()).then_some(&chain.error),
            })
        });
    let standby = response.restore.as_ref().and_then(|restore| {
        let standby = restore.open_standby().filter(|standby| standby.follows)?;
        Some(json!({
            "url": restore.url,
            "point": standby.point,
            "lag_ms": standby.lag_ms(now_ms),
            "base_bytes": standby.base_bytes,
            "base_bytes_total": standby.base.bytes,
            "error": standby.failure.as_ref().map(|failure| &failure.message),
        }))
    });
    let cutover = backups.and_then(|it| it.cutover.as_ref());
    let cutover = cutover.filter(|it| it.state() != CutoverState::Cancelled).map(|cutover| {
        json!({
            "state": cutover.state().name(),
            "standby": cutover.standby,
            "fenced_at": cutover.fenced_ms,
            "unavailable_ms": cutover.unavailable_ms(),
        })
    });
    json!({ "chain": chain, "standby": standby, "cutover": cutover })
}

/// Describes a node. The figures of an unreachable one are null.
fn node(view: &ClusterView, probed: &ProbedNode, collection: &Collection) -> Value {
    let record = view.registry.node(probed.node);
    let status = probed.status.as_ref().ok();
    let disk = status.and_then(|status| status.disk_status.as_ref());
    json!({
        "node": probed.node,
        "address": probed.address,
        "zone": record.map_or("", |record| &record.zone),
        "draining": record.is_some_and(|record| record.drained),
        "reachable": status.is_some(),
        "error": probed.status.as_ref().err().map(|failure| &failure.message),
        "version": status.map(|status| &status.version),
        "uptime_ms": status.map(|status| status.uptime_ms),
        "cpu_percent": status.and_then(|status| status.cpu_percent),
        "requests_per_second": status.and(collection.node_rates.get(&probed.node)),
        "memory_bytes": status.map(|status| status.memory_bytes),
        "storage_bytes": status.map(|status| status.storage_bytes),
        "disk_free_bytes": disk.map(|disk| disk.free_bytes),
        "disk_total_bytes": disk.map(|disk| disk.total_bytes),
        "disk_state": disk.map(|disk| &disk.state),
        "replicas": status.map(|status| status.replicas.len()),
        "leaders": status.map(|status| status.replicas.iter().filter(|it| it.role == "leader").count()),
    })
}
