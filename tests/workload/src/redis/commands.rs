//! Converts actions into Redis commands, and their replies into those of the history. A reply of the wrong
//! type panics, which fails the run.

use flotilla_checker::history::{Action, Expected, OpReply};
use flotilla_env::Rng;
use redis::{Cmd, Value, cmd};

use crate::txn_request::{KeyAction, TxnReply, TxnRequest};

/// Executes a [`TxnRequest`]. Each step has four arguments: its role, a command, its key, and the command's
/// argument or the expected value. The empty string stands for none.
const TXN_SCRIPT: &str = "
local branch, replies = 'then', {}
for i = 1, #ARGV, 4 do
    local role, name, key, argument = unpack(ARGV, i, i + 3)
    if role == 'if' and (redis.call(name, key) or '') ~= argument then
        branch = 'else'
    elseif role == branch and argument == '' then
        table.insert(replies, redis.call(name, key))
    elseif role == branch then
        table.insert(replies, redis.call(name, key, argument))
    end
end
return {branch == 'then' and 1 or 0, replies}";

/// Returns the name of an action's command, and its argument after the key, which is empty if there is none.
fn name_and_argument(action: &Action) -> (&'static str, Vec<u8>) {
    match action {
        Action::Get => ("GET", Vec::new()),
        Action::Put { value } => ("SET", value.bytes().to_vec()),
        Action::Append { value } => ("APPEND", value.bytes().to_vec()),
        Action::Delete => ("DEL", Vec::new()),
        Action::Increment { delta } => ("INCRBY", delta.to_string().into()),
        Action::Expire { ttl_ms: ttl_ms @ 1.. } => ("PEXPIRE", ttl_ms.to_string().into()),
        Action::Swap { expected: Expected::Absent, new: Some(value) } => ("SETNX", value.bytes().to_vec()),
        other => unreachable!("no Redis command has the reply of {other:?}"),
    }
}

pub(super) fn to_command(key: &str, action: &Action) -> Cmd {
    let (name, argument) = name_and_argument(action);
    cmd(name).arg(key).arg((!argument.is_empty()).then_some(argument)).clone()
}

/// Returns `actions` between `MULTI` and `EXEC`.
pub(super) fn to_multi(actions: &[KeyAction]) -> Vec<Cmd> {
    let queued = actions.iter().map(|(key, action)| to_command(key, action));
    [vec![cmd("MULTI")], queued.collect(), vec![cmd("EXEC")]].concat()
}

/// Returns an `MGET` of the keys of `actions`.
pub(super) fn to_mget(actions: &[KeyAction]) -> Cmd {
    cmd("MGET").arg(actions.iter().map(|(key, _)| key).collect::<Vec<_>>()).clone()
}

/// Returns an `EVAL` that replies whether the comparisons held, and with the replies of the branch that ran.
/// Some scripts leave keys undeclared.
pub(super) fn to_script(request: &TxnRequest, rng: &Rng) -> Cmd {
    let mut steps = Vec::new();
    for (key, expected) in &request.compares {
        let value = match expected {
            Expected::Absent => Vec::new(),
            Expected::Value(value) => value.bytes().to_vec(),
            Expected::Version(_) => unreachable!("a Redis client knows no versions"),
        };
        steps.push((key, "if", ("GET", value)));
    }
    for (role, actions) in [("then", &request.then), ("else", &request.otherwise)] {
        steps.extend(actions.iter().map(|(key, action)| (key, role, name_and_argument(action))));
    }
    let declared_count = if rng.permille(300) { rng.index(steps.len()) } else { steps.len() };
    let declared: Vec<&String> = steps.iter().take(declared_count).map(|(key, ..)| *key).collect();
    let mut script = cmd("EVAL");
    script.arg(TXN_SCRIPT).arg(declared_count).arg(declared);
    for (key, role, (name, argument)) in steps {
        script.arg(role).arg(name).arg(key).arg(argument);
    }
    script
}

pub(super) fn to_reply(action: &Action, reply: Value) -> OpReply {
    let (done, value) = match (action, reply) {
        (Action::Get, Value::BulkString(value)) => (true, Some(value)),
        (Action::Get, Value::Nil) | (Action::Put { .. }, Value::Okay) => (true, None),
        (Action::Append { .. }, Value::Int(1..)) => (true, None),
        (Action::Increment { .. }, Value::Int(sum)) => (true, Some(sum.to_string().into_bytes())),
        (Action::Delete | Action::Expire { .. } | Action::Swap { .. }, Value::Int(count @ 0..=1)) => {
            (count == 1, None)
        }
        (_, reply) => panic!("{action:?} got the Redis reply {reply:?}"),
    };
    OpReply { value: value.map(Into::into), done, ..OpReply::default() }
}

/// Converts an array with one reply for each of `actions`.
pub(super) fn to_txn_reply(succeeded: bool, actions: &[KeyAction], replies: Value) -> TxnReply {
    match replies {
        Value::Array(replies) if replies.len() == actions.len() => {
            let replies = actions.iter().zip(replies).map(|((_, action), reply)| to_reply(action, reply));
            TxnReply { succeeded, replies: replies.collect(), counter: None }
        }
        other => panic!("{actions:?} got the Redis reply {other:?}"),
    }
}
