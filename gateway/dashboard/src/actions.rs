//! The admin actions. Each takes a JSON body, and responds with `{"message": ...}` once the controller has
//! committed the change. The cluster then carries it out in the background.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::extract::{Extension, Json, State};
use flotilla_client::{Admin, AdminCode, ClientError};
use flotilla_gateway::Error;
use flotilla_gateway::http::ApiError;
use flotilla_proto::format;
use flotilla_server::auth::{Caller, audit};
use flotilla_types::{GroupId, ShardId};
use http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Dashboard;

/// How long an action waits for the controller.
const TIMEOUT: Duration = Duration::from_secs(10);

type Body<T> = Result<Json<T>, JsonRejection>;
type Outcome = Result<Json<Value>, ApiError>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Move {
    shard: u32,
    gid: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CancelMove {
    shard: u32,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TransferLeader {
    gid: u64,
    node: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Drain {
    node: u64,
    /// False allows a drained node to host replicas again.
    drain: bool,
}

pub async fn move_shard(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(caller): Extension<Caller>,
    body: Body<Move>,
) -> Outcome {
    let describe = |it: &Move| format!("move shard {} to group {}", it.shard, it.gid);
    let (admin, Move { shard, gid }) = begin(&dashboard, &caller, body, describe).await?;
    let config = Box::pin(admin.move_shard(ShardId(shard), GroupId(gid))).await.map_err(refusal)?.config;
    done(&format!(
        "Config {config} assigns shard {shard} to group {gid}. It stays until you run: flotilla ctl move \
         {shard} --release"
    ))
}

pub async fn cancel_move(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(caller): Extension<Caller>,
    body: Body<CancelMove>,
) -> Outcome {
    let describe = |it: &CancelMove| format!("cancel the move of shard {}", it.shard);
    let (admin, CancelMove { shard }) = begin(&dashboard, &caller, body, describe).await?;
    let config = Box::pin(admin.cancel_move(ShardId(shard))).await.map_err(refusal)?.config;
    done(&format!("Config {config} returns shard {shard} to its source."))
}

pub async fn transfer_leader(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(caller): Extension<Caller>,
    body: Body<TransferLeader>,
) -> Outcome {
    let describe = |it: &TransferLeader| format!("make node {} the leader of group {}", it.node, it.gid);
    let (admin, TransferLeader { gid, node }) = begin(&dashboard, &caller, body, describe).await?;
    Box::pin(admin.transfer_leader(GroupId(gid), node)).await.map_err(refusal)?;
    done(&format!("Node {node} leads {}.", format::group(gid)))
}

pub async fn drain(
    State(dashboard): State<Arc<Dashboard>>,
    Extension(caller): Extension<Caller>,
    body: Body<Drain>,
) -> Outcome {
    let describe =
        |it: &Drain| format!("{} node {}", if it.drain { "drain" } else { "cancel the drain of" }, it.node);
    let (admin, Drain { node, drain }) = begin(&dashboard, &caller, body, describe).await?;
    if drain {
        Box::pin(admin.drain(node)).await.map_err(refusal)?;
        done(&format!("Node {node} is being drained. It is safe to stop once it hosts no replicas."))
    } else {
        Box::pin(admin.undrain(node)).await.map_err(refusal)?;
        done(&format!("Node {node} may host replicas again."))
    }
}

/// Checks the body, adds it to the audit log's line, and returns it with a client for the controller.
async fn begin<T>(
    dashboard: &Dashboard,
    caller: &Caller,
    body: Body<T>,
    describe: fn(&T) -> String,
) -> Result<(Admin, T), ApiError> {
    let Json(body) =
        body.map_err(|error| ApiError::new(error.status(), "INVALID_ARGUMENT", error.body_text()))?;
    audit::detail(format_args!("{}", describe(&body)));
    Ok((dashboard.gateway.admin(caller, TIMEOUT).await?, body))
}

/// Like [`refusal`], it sets the outcome in the audit log. This node's own controller replica runs in the
/// caller's task, and would otherwise leave the outcome of an attempt that it has redirected.
fn done(message: &str) -> Outcome {
    audit::outcome(audit::OK);
    Ok(Json(json!({ "message": message })))
}

fn refusal(error: ClientError) -> ApiError {
    let ClientError::Admin { code, message } = error else {
        let error = Error::from(error);
        audit::outcome(error.reason.as_str_name());
        return error.into();
    };
    audit::outcome(code.as_str_name());
    match code {
        AdminCode::Invalid => ApiError::new(StatusCode::BAD_REQUEST, "INVALID_ARGUMENT", message),
        AdminCode::NotFound => ApiError::new(StatusCode::NOT_FOUND, "NOT_FOUND", message),
        _ => ApiError::new(StatusCode::CONFLICT, "REFUSED", message),
    }
}
