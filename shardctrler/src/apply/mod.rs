//! Commands, one file for each family. A handler judges first and writes after: what it refuses changed nothing.

mod bootstrap;
mod groups;
mod locks;
mod migrations;
mod moves;
mod nodes;
mod replicas;
mod reports;
mod settings;

use flotilla_types::{EngineError, Txn};

use crate::api::command::{Command, Kind};
use crate::api::{Code, Response};
use crate::refusal::{CommandResult, Refusal, response};
use crate::rows::{CachedResponse, RowKey};
use crate::state_machine::{ShardCtrler, read};
use crate::txn::CtrlerTxn;

/// Applies one command, unless its request was answered before.
pub(crate) fn apply(
    state: &mut ShardCtrler,
    rows: &mut Txn<'_>,
    command: &Command,
) -> Result<Response, EngineError> {
    if let Some(reply) = cached_response(state, rows, command.request_id)? {
        return Ok(reply);
    }
    let mut txn = CtrlerTxn::new(state, rows);
    let result = dispatch(&mut txn, command)?;
    txn.bump_registry_revision();
    let reply = response(result, txn.counters.config, txn.counters.revision);
    // Before its birth a cluster stores nothing.
    if command.request_id != 0 && txn.is_bootstrapped() && !is_transient_refusal(command, reply.code()) {
        txn.cache_response(command.request_id, &reply)?;
    }
    txn.finish();
    Ok(reply)
}

/// Whether a refusal only means "not yet": the same request is to succeed later, so it is not remembered. Who waits for a lock asks
/// many times a second, each time under a new id: remembered, that would soon push out the requests of everybody else. The few that
/// were sent twice are remembered: the first copy may come late, when the lock is free, and would take it for nobody.
fn is_transient_refusal(command: &Command, code: Code) -> bool {
    let is_first_lock_attempt = matches!(&command.kind, Some(Kind::Lock(lock)) if !lock.maybe_duplicate);
    code == Code::Paused || (is_first_lock_attempt && code != Code::Ok)
}

/// The answer that a request got, if it is remembered. Refusals are: a retry must not succeed where its request did not.
fn cached_response(
    state: &ShardCtrler,
    rows: &Txn<'_>,
    request_id: u64,
) -> Result<Option<Response>, EngineError> {
    // Id 0 means "no id" and is never remembered.
    let Some(serial) = state.requests.get(&request_id) else { return Ok(None) };
    let cached: Option<CachedResponse> = read(rows, &RowKey::Request(*serial))?;
    let missing = || EngineError::corrupt(format!("the row of remembered request {serial} is missing"));
    cached.and_then(|cached| cached.response).ok_or_else(missing).map(Some)
}

fn dispatch(txn: &mut CtrlerTxn<'_, '_, '_>, command: &Command) -> Result<CommandResult, EngineError> {
    match &command.kind {
        Some(Kind::Migration(request)) if txn.is_bootstrapped() => {
            migrations::apply(txn, request, command.now_ms)
        }
        Some(Kind::CancelMove(request)) if txn.is_bootstrapped() => moves::cancel(txn, request),
        _ => Ok(dispatch_infallible(txn, command)),
    }
}

fn dispatch_infallible(txn: &mut CtrlerTxn<'_, '_, '_>, command: &Command) -> CommandResult {
    let unknown = || Refusal::invalid("kind: unknown command; upgrade the controller's nodes, then retry");
    let kind = command.kind.as_ref().ok_or_else(unknown)?;
    if !txn.is_bootstrapped() && !matches!(kind, Kind::Bootstrap(_)) {
        return Err(Refusal::refused("the cluster is not born yet: bootstrap it first, then retry"));
    }
    match kind {
        Kind::Bootstrap(bootstrap) => bootstrap::bootstrap(txn, bootstrap),
        Kind::Register(register) => nodes::register(txn, register),
        Kind::Join(join) => groups::join(txn, join),
        Kind::Leave(leave) => groups::leave(txn, leave),
        Kind::Move(request) => moves::move_shard(txn, request),
        Kind::Report(report) => reports::report(txn, report),
        Kind::Lock(lock) => locks::lock(txn, lock, command.now_ms),
        Kind::Unlock(unlock) => locks::unlock(txn, unlock, command.now_ms),
        Kind::ChangeReplicas(request) => replicas::change_replicas(txn, request),
        Kind::FinishReplicaChange(finished) => replicas::finish_replica_change(txn, finished),
        Kind::Drain(request) => replicas::drain(txn, request),
        Kind::MoveMany(request) => moves::move_many(txn, request),
        Kind::Configure(request) => settings::configure(txn, request),
        Kind::CancelMove(_) => Err(Refusal::invalid("kind: a cancellation is judged elsewhere")),
        Kind::Migration(_) => Err(Refusal::invalid("kind: a migration's commands are judged elsewhere")),
    }
}
