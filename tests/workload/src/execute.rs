//! Executes single-key operations and converts the client's results into history operations.

use std::time::Duration;

use flotilla_checker::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation};
use flotilla_client::{
    CasResult, Client, ClientError, Expected as ClientExpected, IncrementResult, ReadResult, VersionedValue,
    WriteResult,
};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Append, Op};

use crate::stopwatch::Stopwatch;

/// Executes `action` on `key` and returns it as a history operation.
pub async fn execute(
    client: &Client,
    stopwatch: &Stopwatch,
    client_id: u64,
    key: &str,
    action: Action,
) -> Operation {
    let called_ns = stopwatch.now_ns();
    let result = call_client(client, key, &action).await;
    let timestamps = (called_ns, stopwatch.now_ns());
    history_operation(
        client_id,
        key,
        action,
        timestamps,
        result.map_or_else(|error| error_outcome(&error), OpOutcome::Ok),
    )
}

/// Builds a history operation. The timestamps must be taken immediately before and after the call. An
/// operation with an unknown outcome has no return time, because it may still take effect later.
pub(crate) fn history_operation(
    client_id: u64,
    key: &str,
    action: Action,
    (called_ns, returned_ns): (u64, u64),
    outcome: OpOutcome,
) -> Operation {
    let returned_ns = (!matches!(outcome, OpOutcome::Unknown { .. })).then_some(returned_ns);
    Operation { client: client_id, key: key.to_owned().into(), action, called_ns, returned_ns, outcome }
}

/// Classifies a client error as an unknown outcome or a definite failure.
pub(crate) fn error_outcome(error: &ClientError) -> OpOutcome {
    let reason = error.to_string();
    if error.is_indeterminate() { OpOutcome::Unknown { reason } } else { OpOutcome::Fail { reason } }
}

async fn call_client(client: &Client, key: &str, action: &Action) -> Result<OpReply, ClientError> {
    let key = key.to_owned();
    Ok(match action {
        Action::Get => {
            let found = client.read(key).await?;
            let expires_at_ms = found.value.as_ref().map(|_| found.expires_at_ms.unwrap_or(0));
            OpReply { expires_at_ms, ..read(found) }
        }
        Action::Put { value } => written(client.put(key, value.0.clone()).await?),
        Action::Append { value } => {
            let append = Kind::Append(Append { key: key.into(), suffix: value.0.clone() });
            let reply = client.execute(Op { kind: Some(append) }).await?;
            OpReply { length: Some(reply.length), ..written(WriteResult::from(&reply)) }
        }
        Action::Delete => client.delete(key).await?.map(written).unwrap_or_default(),
        Action::Increment { delta } => incremented(client.increment(key, *delta).await?),
        Action::Expire { ttl_ms: 0 } => client.persist(key).await?.map(written).unwrap_or_default(),
        Action::Expire { ttl_ms } => {
            client.expire(key, Duration::from_millis(*ttl_ms)).await?.map(written).unwrap_or_default()
        }
        Action::Swap { expected, new } => {
            let new = new.as_ref().map(|new| new.0.clone());
            match client.compare_and_set(key, to_client_expected(expected), new).await? {
                CasResult::Done(write) => written(write),
                CasResult::Failed { version } => OpReply { version: Some(version), ..OpReply::default() },
            }
        }
    })
}

pub(crate) fn to_client_expected(expected: &Expected) -> ClientExpected {
    match expected {
        Expected::Absent => ClientExpected::Absent,
        Expected::Value(value) => ClientExpected::Value(value.0.clone()),
        Expected::Version(version) => ClientExpected::Version(*version),
    }
}

/// Converts a row returned by a transaction or a scan into the reply of a read.
pub(crate) fn from_versioned(row: VersionedValue) -> OpReply {
    let VersionedValue { value, version, config, gid, .. } = row;
    read(ReadResult { value: Some(value), version, ttl: None, expires_at_ms: None, config, gid })
}

fn read(read: ReadResult) -> OpReply {
    let ReadResult { value, version, config, gid, .. } = read;
    OpReply {
        value: value.map(ByteString),
        done: true,
        version: Some(version),
        config: Some(config),
        gid: Some(gid),
        ..OpReply::default()
    }
}

pub(crate) fn incremented(result: IncrementResult) -> OpReply {
    OpReply { value: Some(result.value.to_string().into_bytes().into()), ..written(result.written) }
}

pub(crate) fn written(written: WriteResult) -> OpReply {
    let WriteResult { version, config, gid } = written;
    OpReply { done: true, version: Some(version), config: Some(config), gid: Some(gid), ..OpReply::default() }
}
