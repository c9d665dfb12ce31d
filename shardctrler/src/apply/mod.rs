//! Command dispatch and request deduplication, with one submodule per family of commands.
//!
//! Every handler finishes validating before its first write. There is no rollback, so this order is what
//! guarantees that a refused command changes nothing.

mod access;
mod bootstrap;
mod clock;
pub(crate) mod cluster_version;
mod groups;
mod locks;
mod migrations;
mod moves;
mod nodes;
pub(crate) mod recovery;
mod replicas;
mod reports;
mod settings;

use flotilla_types::{EngineError, IndexedWriteBatch, Wire};

use crate::api::command::{Command, Kind};
use crate::api::{Code, Response};
use crate::refusal::{CommandResult, Refusal, response};
use crate::rows::{CachedResponse, RowKey};
use crate::state_machine::{ShardCtrler, read};
use crate::write_batch::CtrlerWriteBatch;

pub(crate) use migrations::check_not_paused;

/// Applies one command, or returns the cached response if its request id was seen before.
pub(crate) fn apply(
    state: &mut ShardCtrler,
    rows: &mut IndexedWriteBatch<'_>,
    command: &Command,
) -> Result<Response, EngineError> {
    if let Some(reply) = cached_response(state, rows, command)? {
        return Ok(reply);
    }
    let mut batch = CtrlerWriteBatch::new(state, rows);
    let result = dispatch(&mut batch, command)?;
    batch.bump_registry_revision();
    let reply = response(result, batch.counters.config, batch.counters.revision);
    // Nothing is stored before bootstrap, not even a cached refusal.
    if command.request_id != 0 && batch.is_bootstrapped() && !is_transient_refusal(command, reply.code()) {
        batch.cache_response(command.request_id, fingerprint(command), &reply)?;
    }
    batch.finish();
    Ok(reply)
}

/// Returns whether a refusal is transient. It is then not cached, so the same request can succeed later.
///
/// A client that waits for a lock polls many times per second, each time with a new request id. Caching those
/// refusals would soon evict the responses of all other clients. The exception is a lock request that was
/// resent (`maybe_duplicate`): its first copy may still arrive after the lock is released, and would then
/// acquire the lock for a client that has already been refused.
fn is_transient_refusal(command: &Command, code: Code) -> bool {
    let is_first_lock_attempt = matches!(&command.kind, Some(Kind::Lock(lock)) if !lock.maybe_duplicate);
    code == Code::Paused || (is_first_lock_attempt && code != Code::Ok)
}

/// Returns a checksum of the fields that are the same in every attempt of a request.
fn fingerprint(command: &Command) -> u32 {
    let mut kind = command.kind.clone();
    if let Some(Kind::Lock(lock)) = &mut kind {
        lock.maybe_duplicate = false;
    }
    crc32c::crc32c(&Command { request_id: 0, now_ms: 0, kind }.to_bytes())
}

/// Returns the cached response for the command's request id, if any, or a refusal if that response belongs to
/// another command. Refusals are cached too, because a duplicate must not succeed after the original request
/// was refused.
fn cached_response(
    state: &ShardCtrler,
    rows: &IndexedWriteBatch<'_>,
    command: &Command,
) -> Result<Option<Response>, EngineError> {
    let request_id = command.request_id;
    // Request id 0 means "no id" and is never cached.
    let Some(serial) = state.requests.get(&request_id) else { return Ok(None) };
    let cached: Option<CachedResponse> = read(rows, &RowKey::Request(*serial))?;
    if cached.as_ref().is_some_and(|cached| cached.fingerprint != fingerprint(command)) {
        let message = format!(
            "request_id: {request_id} was already used for a different request, and nothing was changed; \
             choose a new random id for each request"
        );
        let refusal = Refusal::new(Code::RequestIdReused, message);
        return Ok(Some(response(Err(refusal), state.counters.config, state.counters.revision)));
    }
    let missing = || EngineError::corrupt(format!("the row of cached response {serial} is missing"));
    cached.and_then(|cached| cached.response).ok_or_else(missing).map(Some)
}

/// Returns the command's kind, unless the cluster accepts no command of that kind now.
fn admit<'c>(state: &ShardCtrler, command: &'c Command) -> Result<&'c Kind, Refusal> {
    let unknown = || Refusal::invalid("kind: unknown command; upgrade the controller's nodes, then retry");
    let kind = command.kind.as_ref().ok_or_else(unknown)?;
    // A recovery needs no bootstrap, because it can rebuild a controller of which no replica is left.
    if !state.is_bootstrapped() && !matches!(kind, Kind::Bootstrap(_) | Kind::Recover(_)) {
        return Err(Refusal::refused("the cluster is not bootstrapped yet: bootstrap it, then retry"));
    }
    // The standby would miss the change. After the cutover, access to the old data can be revoked again.
    if matches!(kind, Kind::Access(_)) && state.backups.cutover_state().is_active() {
        migrations::check_not_fenced(state)?;
    }
    Ok(kind)
}

fn dispatch(
    batch: &mut CtrlerWriteBatch<'_, '_, '_>,
    command: &Command,
) -> Result<CommandResult, EngineError> {
    let kind = match admit(batch, command) {
        Ok(kind) => kind,
        Err(refusal) => return Ok(Err(refusal)),
    };
    Ok(match kind {
        Kind::Bootstrap(bootstrap) => bootstrap::bootstrap(batch, bootstrap),
        Kind::Register(register) => nodes::register(batch, register),
        Kind::RemoveNode(request) => nodes::remove_node(batch, request.node),
        Kind::Join(join) => groups::join(batch, join),
        Kind::AutoJoin(request) => groups::auto_join(batch, request),
        Kind::Leave(leave) => groups::leave(batch, leave),
        Kind::Move(request) => moves::move_shard(batch, request),
        Kind::Report(report) => reports::report(batch, report),
        Kind::Lock(lock) => locks::lock(batch, lock, command.now_ms),
        Kind::Unlock(unlock) => locks::unlock(batch, unlock, command.now_ms),
        Kind::ResetClock(request) => clock::reset(batch, request, command.now_ms),
        Kind::ChangeReplicas(request) => replicas::change_replicas(batch, request),
        Kind::FinishReplicaChange(finished) => replicas::finish_replica_change(batch, finished),
        Kind::Drain(request) => replicas::drain(batch, request),
        Kind::MoveMany(request) => moves::move_many(batch, request),
        Kind::Configure(request) => settings::configure(batch, request),
        Kind::Finalize(request) => cluster_version::finalize(batch, request.cluster_version, command.now_ms),
        Kind::Access(request) => access::change(batch, request, command.now_ms),
        Kind::CancelMove(request) => moves::cancel(batch, request)?,
        Kind::Recover(request) => recovery::apply(batch, request, command.now_ms)?,
        Kind::Migration(request) => migrations::apply(batch, request, command.now_ms)?,
    })
}
