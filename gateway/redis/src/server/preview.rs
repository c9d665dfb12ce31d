//! [`Preview`]: the start of a collection, for the dashboard. It is read with ordinary commands.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::{Call, Error, Reason};
use flotilla_server::auth::Permission;
use flotilla_types::keys::database_key;

use crate::commands::table::Request;
use crate::execution::batch::{AtomicBatch, BatchOutcome};
use crate::execution::executor::Executor;
use crate::resp::value::Value;

/// For each type: the command for its length, that for its first elements, and the replies for each element.
const TYPES: [(&str, &str, &str, usize); 5] = [
    ("hash", "hlen", "hscan 0 count 100", 2),
    ("list", "llen", "lrange 0 99", 1),
    ("set", "scard", "sscan 0 count 100", 1),
    ("zset", "zcard", "zrange 0 99 withscores", 1),
    ("stream", "xlen", "xrange - + count 100", 1),
];

/// The type, the length and the start of a key's value.
#[derive(PartialEq, Eq, Debug)]
pub struct Preview {
    /// The name of the type, as in the reply to `TYPE`.
    pub type_name: &'static str,
    /// The number of elements.
    pub length: i64,
    /// The parts of about 100 elements, such as a member and its score. Empty if they are too large.
    pub elements: Vec<Vec<Bytes>>,
}

pub(super) async fn read(
    executor: &Executor,
    call: &Call,
    database: u8,
    key: &Bytes,
) -> Result<Option<Preview>, Error> {
    call.caller.check_key(Permission::Read, &database_key(database, key))?;
    let run = |command| Box::pin(run(executor, call, database, key, command));
    let found = run("type").await?;
    let known = TYPES.into_iter().find(|(name, ..)| found == Value::simple(name));
    let Some((type_name, length, start, width)) = known else { return Ok(None) };
    // The key may be replaced or deleted between the commands.
    let Value::Integer(length) = run(length).await? else { return Ok(None) };
    let items = match run(start).await? {
        Value::Array(mut reply) if start.contains("scan") => reply.pop().map_or_else(Vec::new, items),
        reply => items(reply),
    };
    let elements = items.chunks(width).map(|element| element.iter().flat_map(parts).collect()).collect();
    Ok(Some(Preview { type_name, length, elements }))
}

/// Runs `command` with `key` as its first argument.
async fn run(
    executor: &Executor,
    call: &Call,
    database: u8,
    key: &Bytes,
    command: &'static str,
) -> Result<Value, Error> {
    let mut args: Vec<Bytes> = command.split(' ').map(Bytes::from).collect();
    args.insert(1, key.clone());
    let request = Request::resolve(args).expect("the commands of a preview are valid");
    if let Err(Value::Error(text)) = request.check(&call.caller, database) {
        return Err(Error::new(Reason::InvalidArgument, String::from_utf8_lossy(&text)));
    }
    let batch = Arc::new(AtomicBatch::new(call.clone(), database, vec![request.into()]));
    match Box::pin(executor.execute(&[batch])).await.pop() {
        Some(BatchOutcome::Done(mut replies)) => Ok(replies.pop().unwrap_or(Value::Null)),
        Some(BatchOutcome::Failed(error)) if error.reason != Reason::TooLarge => Err(error),
        _ => Ok(Value::Null),
    }
}

fn items(reply: Value) -> Vec<Value> {
    match reply {
        Value::Array(items) => items,
        Value::Pairs(pairs) => {
            pairs.into_iter().map(|(member, score)| Value::Array(vec![member, score])).collect()
        }
        _ => Vec::new(),
    }
}

fn parts(item: &Value) -> Vec<Bytes> {
    match item {
        Value::Array(items) => items.iter().flat_map(parts).collect(),
        Value::Bulk(bytes) => vec![bytes.clone()],
        Value::Double(score) => vec![score.to_string().into()],
        _ => Vec::new(),
    }
}
