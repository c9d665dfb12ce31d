//! Decides what becomes of each request of a connection, and runs those that need its [`ConnectionState`].

use bytes::Bytes;

use super::batch::Action;
use super::command::{Command, Flags, Handler, Keys, Request};
use super::connection_state::ConnectionState;
use super::error::{self, OutcomeUnknown};
use super::overlay::{Overlay, Stop};
use super::value::Value;

/// What the connection must do with a request.
pub(super) enum Step {
    /// Send this reply after those of the earlier requests.
    Reply(Value),
    /// Pass it to the executor, after the earlier requests on the same keys.
    Keyed(Request),
    /// Pass it to [`run`] once all earlier requests have finished, and admit no other meanwhile.
    Barrier(Request),
}

/// Checks a request, and queues it if a transaction is open. It must be called in the order of the requests.
/// Also returns the command, unless it is unknown or has the wrong number of arguments.
pub(super) fn admit(state: &mut ConnectionState, args: Vec<Bytes>) -> (Option<&'static Command>, Step) {
    let is_exec = args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"exec"));
    let request = Request::resolve(args);
    let command = request.as_ref().ok().map(|request| request.command);
    let step = request.and_then(|request| admit_request(state, request));
    (command, step.unwrap_or_else(|reply| Step::Reply(state.transaction.reject(reply, is_exec))))
}

fn admit_request(state: &mut ConnectionState, request: Request) -> Result<Step, Value> {
    let Command { flags, handler, keys, .. } = *request.command;
    if !flags.contains(Flags::NO_AUTH) && !state.is_authenticated() {
        return Err(Value::error("NOAUTH Authentication required."));
    }
    let is_in_transaction = state.transaction.queued().is_some();
    if is_in_transaction && flags.contains(Flags::NO_MULTI) {
        return Err(Value::error("ERR Command not allowed inside a transaction"));
    }
    request.check(state.caller())?;
    if is_in_transaction && !flags.contains(Flags::IMMEDIATE) {
        let quota = state.call().quota;
        return state.transaction.push(request, &quota).map(Step::Reply);
    }
    Ok(match (handler, keys) {
        (Handler::Data(handler), Keys::None) => {
            Step::Reply(match handler(&mut Overlay::new(state.executor().now_ms()), &request.args) {
                Ok(reply) | Err(Stop::Reply(reply) | Stop::Abort(reply)) => reply,
                Err(Stop::Missing) => Value::error("ERR the command needs a key that it does not declare"),
            })
        }
        (Handler::Data(_), _) => Step::Keyed(request),
        _ => Step::Barrier(request),
    })
}

/// Runs the request of a [`Step::Barrier`].
///
/// # Errors
/// Fails if the command may have taken effect, but its reply is not known.
pub(super) async fn run(state: &mut ConnectionState, request: Request) -> Result<Value, OutcomeUnknown> {
    let script = match request.command.handler {
        Handler::Stateful(handler) => return Ok(handler(state, &request.args)),
        Handler::Async(handler) => return handler(state, &request.args).await,
        Handler::Subcommands(_) => return Ok(error::arity(request.command.name)),
        Handler::Data(_) => None,
        Handler::Script(prepare) => match prepare(state, &request.args) {
            Ok(script) => Some(script),
            Err(reply) => return Ok(reply),
        },
    };
    let executor = state.executor().clone();
    let call = state.call();
    Box::pin(executor.run_action(&call, Action { request, script })).await
}
