//! `MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`.
//!
//! `WATCH` reads the versions of its keys, and `EXEC` compares them in its commit. Nothing is kept in the
//! store meanwhile. `EXEC` executes the queued commands on keys, and the scripts, as one [`AtomicBatch`].
//! Commands on the connection or the server, such as `CLIENT SETNAME`, run after that has been committed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::{Call, Error, Gateway, Reason};
use flotilla_proto::kv_v1::Compare;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_server::auth::Permission;
use flotilla_server::quota::{ClientQuota, MemoryPermit};
use flotilla_types::keys::database_key;
use futures::StreamExt;

use super::connection_state::ConnectionState;
use super::dispatch::{self, ReplyForm, Step};
use crate::commands::table::{Access, Command, Flags, Handler, Keys, Request};
use crate::execution::batch::{Action, AtomicBatch, BatchOutcome};
use crate::execution::executor::Executor;
use crate::overlay::limits::request_bytes_max;
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::parser::request_bytes;
use crate::resp::value::Value;

const CONTROL: Flags = Flags::NOSCRIPT.union(Flags::FAST);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("multi", 1, Handler::Stateful(multi)).flags(CONTROL.union(Flags::NO_MULTI)),
    Command::new("exec", 1, Handler::Async(|state, _| Box::pin(exec(state))))
        .flags(Flags::NOSCRIPT.union(Flags::IMMEDIATE)),
    Command::new("discard", 1, Handler::Stateful(discard)).flags(CONTROL.union(Flags::IMMEDIATE)),
    Command::new("watch", -2, Handler::Async(|state, args| Box::pin(watch(state, args))))
        .flags(CONTROL.union(Flags::NO_MULTI))
        .keys(Keys::all(Access::Read)),
    Command::new("unwatch", 1, Handler::Stateful(unwatch)).flags(CONTROL),
];

/// A connection's watched keys and queued commands.
#[derive(Default)]
pub(crate) struct Transaction {
    /// `None` before `MULTI`.
    queue: Option<Vec<Request>>,
    queued_bytes: usize,
    selected_database: Option<u8>,
    /// Whether a command was rejected after `MULTI`.
    is_aborted: bool,
    watches: BTreeMap<Bytes, Condition>,
    /// Whether a `WATCH` could not read its keys. A client that pipelines has sent `EXEC` already, which must
    /// not run without that protection.
    has_failed_watch: bool,
    memory: Vec<MemoryPermit>,
    uncounted_bytes: usize,
}

impl Transaction {
    /// Returns the number of queued commands, or `None` before `MULTI`.
    pub fn queued(&self) -> Option<usize> {
        self.queue.as_ref().map(Vec::len)
    }

    /// Returns the size of the queued commands.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }

    /// Returns the database of the last valid `SELECT` in the queue.
    pub fn selected_database(&self) -> Option<u8> {
        self.selected_database
    }

    /// Returns the number of watched keys.
    pub fn watched(&self) -> usize {
        self.watches.len()
    }

    /// Returns whether `EXEC` may share a commit with the commands around it. It is a barrier if it runs
    /// commands on the connection or the server, or if it has watches, which only the store evaluates.
    pub fn can_join_window(&self) -> bool {
        self.watches.is_empty()
            && self.selected_database.is_none()
            && self.queue.iter().flatten().all(is_action)
    }

    /// Queues `request` and returns the reply.
    ///
    /// # Errors
    /// Returns the error reply if the queue is full.
    pub fn push(&mut self, request: Request, gateway: &Gateway, call: &Call) -> Result<Value, Value> {
        if !self.is_aborted {
            let bytes = request_bytes(&request.args);
            let (commands_max, bytes_max) = (gateway.txn_limits().ops(), request_bytes_max(gateway));
            if self.queued() >= Some(commands_max) || self.queued_bytes + bytes > bytes_max {
                let error = format!(
                    "a transaction may queue {commands_max} commands and {bytes_max} bytes: split it"
                );
                call.quota.report_oversized(&call.caller, "exec", &error);
                return Err(Value::error(format!("ERR {error}")));
            }
            self.selected_database = request.selected_database().or(self.selected_database);
            self.queued_bytes += bytes;
            self.count_memory(bytes, &call.quota);
            self.queue.get_or_insert_default().push(request);
        }
        Ok(Value::simple("QUEUED"))
    }

    /// Records that a request was rejected with the error `reply` before it ran, and returns the reply to
    /// send.
    pub fn reject(&mut self, reply: Value, is_exec: bool) -> Value {
        if is_exec {
            *self = Self::default();
            return discarded(reply);
        }
        self.is_aborted = self.queue.is_some();
        reply
    }

    fn count_memory(&mut self, bytes: usize, quota: &ClientQuota) {
        self.uncounted_bytes += bytes;
        if let Some(permit) = quota.acquire_memory(self.uncounted_bytes) {
            self.memory.push(permit);
            self.uncounted_bytes = 0;
        }
    }

    /// Adds `keys` to the watched keys. One that is watched already keeps its version.
    async fn watch(&mut self, executor: &Executor, call: &Call, keys: &[Bytes]) -> Result<(), Error> {
        let new: BTreeSet<&Bytes> = keys.iter().filter(|key| !self.watches.contains_key(*key)).collect();
        let keys_max = executor.gateway().txn_limits().keys;
        if self.watches.len() + new.len() > keys_max {
            let message = format!("a connection may watch {keys_max} keys: watch fewer");
            call.quota.report_oversized(&call.caller, "watch", &message);
            return Err(Error::new(Reason::TooLarge, message));
        }
        let new: Vec<_> = new.into_iter().map(|key| (key.clone(), ())).collect();
        let mut reads = executor.gateway().load(call, new);
        while let Some(gets) = reads.next().await {
            for ((key, ()), reply) in gets? {
                let condition = match reply.value {
                    Some(_) => Condition::unchanged(reply.version, reply.expires_at_ms),
                    None => Condition::AbsentSince(reply.version),
                };
                self.count_memory(request_bytes(std::slice::from_ref(&key)), &call.quota);
                self.watches.insert(key, condition);
            }
        }
        Ok(())
    }
}

fn multi(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    state.transaction.queue = Some(Vec::new());
    Value::OK
}

fn discard(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    match state.transaction.queue {
        Some(_) => unwatch(state, args),
        None => Value::error("ERR DISCARD without MULTI"),
    }
}

fn unwatch(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    state.transaction = Transaction::default();
    Value::OK
}

async fn watch(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let executor = state.executor().clone();
    let call = state.call();
    let call = Call { deadline: Some(call.deadline()), ..call };
    let keys: Vec<_> = args[1..].iter().map(|name| database_key(state.database(), name)).collect();
    let result = state.transaction.watch(&executor, &call, &keys).await;
    state.transaction.has_failed_watch |= result.is_err();
    Ok(result.map_or_else(error::reply, |()| Value::OK))
}

/// What an `EXEC` keeps while its batch runs.
pub(crate) struct Exec {
    /// For each queued command, its reply if that is known. The batch provides the others.
    replies: Vec<Option<Value>>,
    /// The commands on the connection or the server, each with its index in `replies` and its database.
    deferred: Vec<(usize, u8, Request)>,
    /// The database that is selected after the last command.
    database: u8,
    _memory: Vec<MemoryPermit>,
}

impl Exec {
    /// Ends the connection's transaction, and returns its batch. It checks the permissions again, which may
    /// have changed.
    ///
    /// # Errors
    /// Returns the reply to `EXEC` if nothing is to run.
    fn begin(state: &mut ConnectionState) -> Result<(Arc<AtomicBatch>, Self), Value> {
        let queue = state.transaction.queue.take().ok_or_else(|| Value::error("ERR EXEC without MULTI"))?;
        let Transaction { is_aborted, has_failed_watch, watches, memory, .. } =
            std::mem::take(&mut state.transaction);
        if is_aborted {
            return Err(Value::error("EXECABORT Transaction discarded because of previous errors."));
        }
        if has_failed_watch {
            return Err(Value::NullArray);
        }
        let call = state.call();
        if let Err(status) = watches.keys().try_for_each(|key| call.caller.check_key(Permission::Read, key)) {
            return Err(discarded(error::reply(status)));
        }
        let mut exec =
            Self { replies: Vec::new(), deferred: Vec::new(), database: state.database(), _memory: memory };
        let mut actions = Vec::new();
        for (index, request) in queue.into_iter().enumerate() {
            exec.database = request.selected_database().unwrap_or(exec.database);
            let script =
                request.check(&call.caller, exec.database).and_then(|()| match request.command.handler {
                    Handler::Script(prepare) => {
                        prepare(state.scripts(), &call.caller, &request.args).map(Some)
                    }
                    _ => Ok(None),
                });
            let reply = match script {
                Err(reply) => Some(reply),
                Ok(script) if is_action(&request) => {
                    actions.push(Action { request, script });
                    None
                }
                Ok(_) => {
                    exec.deferred.push((index, exec.database, request));
                    None
                }
            };
            exec.replies.push(reply);
        }
        let watches = watches.into_iter().map(|(key, condition)| Compare { key, condition: Some(condition) });
        let batch = AtomicBatch::new(call, state.database(), actions);
        Ok((Arc::new(AtomicBatch { watches: watches.collect(), ..batch }), exec))
    }

    /// Returns the reply to `EXEC`. If the batch has taken effect, the deferred commands must have run.
    ///
    /// # Errors
    /// Fails if the batch may have taken effect, but its replies are not known.
    pub fn reply(self, outcome: BatchOutcome) -> Result<Value, OutcomeUnknown> {
        let mut results = match outcome {
            BatchOutcome::Done(results) => results.into_iter(),
            BatchOutcome::WatchFailed => return Ok(Value::NullArray),
            BatchOutcome::Aborted(reply) => return Ok(discarded(reply)),
            BatchOutcome::Failed(error) => return error::outcome(error).map(discarded),
        };
        let replies = self.replies.into_iter().map(|reply| reply.or_else(|| results.next()));
        replies.collect::<Option<Vec<_>>>().map(Value::Array).ok_or(OutcomeUnknown)
    }
}

/// Returns whether `request` can be part of an [`AtomicBatch`].
fn is_action(request: &Request) -> bool {
    request.command.is_data() || matches!(request.command.handler, Handler::Script(_))
}

/// Returns the step of an `EXEC` for which [`Transaction::can_join_window`] holds.
pub(crate) fn admit_exec(state: &mut ConnectionState) -> Step {
    Exec::begin(state).map_or_else(Step::Reply, |(batch, exec)| Step::Batch(batch, ReplyForm::Exec(exec)))
}

/// Runs any other `EXEC`.
async fn exec(state: &mut ConnectionState) -> Result<Value, OutcomeUnknown> {
    let (batch, mut exec) = match Exec::begin(state) {
        Ok(begun) => begun,
        Err(reply) => return Ok(reply),
    };
    let executor = state.executor().clone();
    let outcome = Box::pin(executor.execute(&[batch])).await.pop().ok_or(OutcomeUnknown)?;
    if matches!(outcome, BatchOutcome::Done(_)) {
        for (index, database, request) in std::mem::take(&mut exec.deferred) {
            state.select(database);
            let reply = dispatch::run(state, request).await?;
            exec.replies[index] = Some(reply);
        }
        state.select(exec.database);
    }
    exec.reply(outcome)
}

/// Returns the reply to an `EXEC` that had no effect because of the error `reply`.
fn discarded(reply: Value) -> Value {
    let Value::Error(error) = &reply else { return reply };
    let cause = String::from_utf8_lossy(error.strip_prefix(b"ERR ").unwrap_or(error));
    Value::error(format!("{}{cause}", error::DISCARDED))
}
