//! Decides what becomes of each request of a connection, and runs those that need its [`ConnectionState`].

use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::Call;
use tokio_util::sync::CancellationToken;

use super::connection_state::ConnectionState;
use super::multi::{self, Exec};
use super::{pubsub, role};
use crate::commands::table::{Command, Flags, Handler, Keys, Request};
use crate::execution::batch::{Action, AtomicBatch, BatchOutcome};
use crate::execution::blocking;
use crate::overlay::{Overlay, Stop};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;

/// What the connection must do with a request.
pub(crate) enum Step {
    /// Send this reply after those of the earlier requests.
    Reply(Value),
    /// Pass this batch to the executor, with or after those of the earlier requests.
    Batch(Arc<AtomicBatch>, ReplyForm),
    /// Pass it to [`run`] or [`run_blocking`] once all earlier requests have finished, and admit no other
    /// meanwhile.
    Barrier(Request),
}

impl Step {
    /// Returns the step of one command on keys, or one script.
    pub fn single(call: Call, database: u8, action: Action) -> Self {
        Self::Batch(Arc::new(AtomicBatch::new(call, database, vec![action])), ReplyForm::Single)
    }
}

/// How the outcome of a batch becomes the reply to its request.
pub(crate) enum ReplyForm {
    /// The batch is one command or script.
    Single,
    /// The batch is a transaction.
    Exec(Exec),
}

impl ReplyForm {
    /// Returns the reply for `outcome`.
    ///
    /// # Errors
    /// Fails if the batch may have taken effect, but its reply is not known.
    pub fn reply(self, outcome: BatchOutcome) -> Result<Value, OutcomeUnknown> {
        match (self, outcome) {
            (Self::Exec(exec), outcome) => exec.reply(outcome),
            (Self::Single, BatchOutcome::Done(mut replies)) => replies.pop().ok_or(OutcomeUnknown),
            (Self::Single, BatchOutcome::WatchFailed) => Ok(Value::NullArray),
            (Self::Single, BatchOutcome::Aborted(reply)) => Ok(reply),
            (Self::Single, BatchOutcome::Failed(error)) => error::outcome(error),
        }
    }
}

/// Checks a request, and queues it if a transaction is open. It must be called in the order of the requests.
/// Also returns the command, unless it is unknown or has the wrong number of arguments.
pub(crate) fn admit(state: &mut ConnectionState, args: Vec<Bytes>) -> (Option<&'static Command>, Step) {
    let is_exec = args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"exec"));
    let request = Request::resolve(args);
    let command = request.as_ref().ok().map(|request| request.command);
    let step = request.and_then(|request| admit_request(state, request));
    (command, step.unwrap_or_else(|reply| Step::Reply(state.transaction.reject(reply, is_exec))))
}

fn admit_request(state: &mut ConnectionState, request: Request) -> Result<Step, Value> {
    let Command { name, flags, handler, keys, .. } = *request.command;
    if !flags.contains(Flags::NO_AUTH) && !state.is_authenticated() {
        return Err(Value::error("NOAUTH Authentication required."));
    }
    state.purpose.observe(name);
    let is_in_transaction = state.transaction.queued().is_some();
    if is_in_transaction && flags.contains(Flags::NO_MULTI) {
        return Err(Value::error("ERR Command not allowed inside a transaction"));
    }
    request.check(state.caller(), state.transaction.selected_database().unwrap_or(state.database()))?;
    if let Some(reply) = pubsub::reply_while_subscribed(state, &request) {
        return Ok(Step::Reply(reply));
    }
    if is_in_transaction && !flags.contains(Flags::IMMEDIATE) {
        let (call, executor) = (state.call(), state.executor().clone());
        return state.transaction.push(request, executor.gateway(), &call).map(Step::Reply);
    }
    Ok(match (handler, name) {
        // These use only the state of the transaction, which no request in flight needs.
        (Handler::Stateful(handler), "multi" | "discard" | "unwatch") => {
            Step::Reply(handler(state, &request.args))
        }
        (_, "exec") if state.transaction.can_join_window() => multi::admit_exec(state),
        (_, "select") => {
            state.select(error::database(&request.args[1])?);
            Step::Reply(Value::OK)
        }
        _ if blocking::may_block(&request) => Step::Barrier(request),
        // The clock must be read after the earlier commands have taken effect.
        (_, "time") => Step::Barrier(request),
        // The error of a barrier closes the connection, so that a load balancer can move the client.
        (_, "ping") if role::ping_error(state).is_some() => Step::Barrier(request),
        (Handler::Data(handler), _) if matches!(keys, Keys::None) && !flags.contains(Flags::PUBSUB) => {
            Step::Reply(run_without_keys(state, handler, &request.args))
        }
        (Handler::Data(_), _) => Step::single(state.call(), state.database(), request.into()),
        (Handler::Script(prepare), _) => {
            let script = Some(prepare(state.scripts(), state.caller(), &request.args)?);
            Step::single(state.call(), state.database(), Action { request, script })
        }
        _ => Step::Barrier(request),
    })
}

fn run_without_keys(
    state: &ConnectionState,
    handler: fn(&mut Overlay, &[Bytes]) -> Result<Value, Stop>,
    args: &[Bytes],
) -> Value {
    match handler(&mut Overlay::new(state.executor().now_ms()), args) {
        Ok(reply) | Err(Stop::Reply(reply) | Stop::Abort(reply)) => reply,
        Err(Stop::AtLimit(message)) => Value::error(format!("ERR {message}")),
        Err(_) => Value::error("ERR the command needs a key that it does not declare"),
    }
}

/// Runs the request of a [`Step::Barrier`].
///
/// # Errors
/// Fails if the command may have taken effect, but its reply is not known.
pub(crate) async fn run(state: &mut ConnectionState, request: Request) -> Result<Value, OutcomeUnknown> {
    match request.command.handler {
        Handler::Stateful(handler) => Ok(handler(state, &request.args)),
        Handler::Async(handler) => handler(state, &request.args).await,
        Handler::Data(handler) => {
            let error = (request.command.name == "ping").then(|| role::ping_error(state)).flatten();
            Ok(error.unwrap_or_else(|| run_without_keys(state, handler, &request.args)))
        }
        Handler::Script(_) | Handler::Subcommands(_) => {
            unreachable!("{} is no barrier", request.command.name)
        }
    }
}

/// Runs the request of a [`Step::Barrier`] that may block, until it has a result or times out.
///
/// # Errors
/// Fails if the connection must close without a reply: the outcome is unknown, or `closing` was cancelled
/// while the command waited.
pub(crate) async fn run_blocking(
    state: &mut ConnectionState,
    request: Request,
    closing: CancellationToken,
) -> Result<Value, OutcomeUnknown> {
    let executor = state.executor().clone();
    let batch = Arc::new(AtomicBatch::new(state.call(), state.database(), vec![request.into()]));
    let outcome = blocking::run(&executor, state.record().id, batch, closing).await;
    ReplyForm::Single.reply(outcome.ok_or(OutcomeUnknown)?)
}
