//! The commands with which a client opens, checks and closes a connection.

use bytes::Bytes;
use flotilla_server::auth::{Login, is_denial};

use super::client::parse_name;
use super::{DEFAULT_USER, REDIS_VERSION, answer, is, map, number, quote, role};
use crate::commands::table::{Command, Flags, Handler};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::{Protocol, Value};
use crate::server::connection_state::ConnectionState;

const BEFORE_AUTH: Flags = Flags::NO_AUTH.union(Flags::NOSCRIPT).union(Flags::FAST);

// A queued AUTH would run after the commit, so the commands behind it would not run as its user.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("auth", -2, Handler::Stateful(auth)).flags(BEFORE_AUTH.union(Flags::NO_MULTI)),
    Command::new("echo", 2, Handler::Data(echo)).flags(Flags::FAST),
    Command::new("hello", -1, Handler::Stateful(|state, args| answer(hello(state, args))))
        .flags(BEFORE_AUTH.union(Flags::NO_MULTI)),
    Command::new("ping", -1, Handler::Data(ping)).flags(Flags::FAST),
    Command::new("quit", -1, Handler::Stateful(quit)).flags(BEFORE_AUTH.union(Flags::IMMEDIATE)),
    Command::new("reset", 1, Handler::Stateful(reset)).flags(BEFORE_AUTH.union(Flags::IMMEDIATE)),
];

fn ping(_: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    match args {
        [_] => Ok(Value::simple("PONG")),
        [_, message] => Ok(Value::Bulk(message.clone())),
        _ => Err(error::arity("ping").into()),
    }
}

fn echo(_: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Bulk(args[1].clone()))
}

fn quit(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    state.close();
    Value::OK
}

fn reset(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    state.reset();
    Value::simple("RESET")
}

fn auth(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let logged_in = match args {
        [_, _] if !state.server().access.is_enforced() => Err(Value::error(
            "ERR AUTH <password> called without any password configured for the default user. Are you sure \
             your configuration is correct?",
        )),
        [_, token] => log_in(state, DEFAULT_USER.as_bytes(), token),
        [_, user, token] => log_in(state, user, token),
        _ => Err(error::syntax()),
    };
    answer(logged_in.map(|()| Value::OK))
}

/// Logs in with a token as the password. A token identifies its user, so the default user stands for any.
fn log_in(state: &mut ConnectionState, user: &[u8], token: &[u8]) -> Result<(), Value> {
    let user = Some(user).filter(|user| *user != DEFAULT_USER.as_bytes());
    state.log_in(Login::Token { user, token }).map_err(|status| {
        if is_denial(&status) {
            Value::error("WRONGPASS invalid username-password pair or user is disabled.")
        } else if status.code() == tonic::Code::ResourceExhausted {
            Value::error(status.message().to_owned())
        } else {
            error::reply(status)
        }
    })
}

fn hello(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, Value> {
    let protocol = match args.get(1).map(|version| parse_integer(version)) {
        None => state.protocol(),
        Some(Some(2)) => Protocol::Resp2,
        Some(Some(3)) => Protocol::Resp3,
        Some(Some(_)) => return Err(Value::error("NOPROTO unsupported protocol version")),
        Some(None) => return Err(Value::error("ERR Protocol version is not an integer or out of range")),
    };
    let mut credential = None;
    let mut name = None;
    let mut options = args.get(2..).unwrap_or_default();
    loop {
        match options {
            [] => break,
            [option, user, token, rest @ ..] if is(option, "auth") => {
                credential = Some((user, token));
                options = rest;
            }
            [option, value, rest @ ..] if is(option, "setname") => {
                name = Some(parse_name(value)?);
                options = rest;
            }
            [option, ..] => {
                return Err(Value::error(format!("ERR Syntax error in HELLO option '{}'", quote(option))));
            }
        }
    }
    if let Some((user, token)) = credential {
        log_in(state, user, token)?;
    }
    if !state.is_authenticated() {
        return Err(Value::error(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> \
             AUTH <user> <pass> option can be used to authenticate the client and select the RESP protocol \
             version at the same time",
        ));
    }
    if let Some(name) = name {
        state.record().details.lock().name = name;
    }
    state.set_protocol(protocol);
    Ok(map([
        ("server", Value::bulk("redis")),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", number(protocol_number(protocol))),
        ("id", number(state.record().id)),
        ("mode", Value::bulk(state.purpose.mode())),
        ("role", Value::bulk(role::hello_role(state))),
        ("modules", Value::Array(Vec::new())),
    ]))
}

/// Returns the number by which `HELLO` selects `protocol`.
pub(super) fn protocol_number(protocol: Protocol) -> u64 {
    match protocol {
        Protocol::Resp2 => 2,
        Protocol::Resp3 => 3,
    }
}
