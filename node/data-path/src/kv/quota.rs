//! Runs reads within the [`ClientQuota`] of their connection.
//!
//! A value is read only when its reply can be held, so thousands of pending gets of a large value take no
//! memory. Small gets run at once, on the caller's thread. Scans, and the gets of a client that reads many
//! large values, wait for permits. Except for short scans, they then run off the async worker threads.

use flotilla_env::Spawner;
use flotilla_etcd_messages::keyspace;
use flotilla_proto::kv_v1::feed::Event;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Op, Reply, ScanPage};
use flotilla_raft_store::{Group, blocking};
use flotilla_server::quota::{ClientQuota, MemoryPermit, ReadPath};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::{GroupId, PerformanceHints};
use futures::future::BoxFuture;

use super::command_handler::CommandHandler;
use super::reply::{read_refusal, wrong_leader};

/// The retry delay suggested to a client whose replies do not fit into memory.
const RETRY_AFTER_MS: u64 = 100;
/// What the reply to a transaction that reads and writes counts as until its size is known.
const TXN_REPLY_BYTES: usize = 16 * 1024;

/// Runs a read against the applied state of `group`.
pub(super) async fn read_local(
    handler: &CommandHandler,
    group: &Group<ShardKv>,
    query: Query,
) -> Result<QueryResult, Reply> {
    let quota = &handler.quota;
    // A direct call shares its task with a connection, and must be able to time out if the disk hangs.
    let is_direct_get = quota.is_direct() && matches!(query, Query::Get { .. });
    let source = if is_direct_get { Source::Memory } else { inline_source(&query) };
    let reply_bytes = match attempt_inline(quota, group, &query, source)? {
        Attempt::Done(result, _) => return Ok(result),
        Attempt::MustQueue(bytes) => bytes,
    };
    // The caller is not polled while its client does not read, so it must not hold a permit itself.
    let gid = group.id().gid;
    let quota = quota.clone();
    let group = group.clone();
    let spawner = &handler.context.env.spawner;
    let task_spawner = spawner.clone();
    let task = spawner.run(async move {
        if (is_direct_get || is_keyspace_get(&query))
            && reply_bytes == 0
            && let Attempt::Done(result, permit) =
                attempt_inline(&quota, &group, &query, Source::MemoryOrDisk)?
        {
            return Ok((result, permit));
        }
        read_with_permit(&quota, &task_spawner, &group, query, reply_bytes).await
    });
    let result = task.await.unwrap_or_else(|| Err(wrong_leader(gid, None)));
    result.map(|(result, _memory_permit)| result)
}

/// Like [`read_local`], but returns `None` if the read fails or would have to queue.
pub(super) fn try_read_inline(
    quota: &ClientQuota,
    group: &Group<ShardKv>,
    query: &Query,
) -> Option<QueryResult> {
    match attempt_inline(quota, group, query, inline_source(query)) {
        Ok(Attempt::Done(result, _)) => Some(result),
        _ => None,
    }
}

/// A read of an etcd keyspace may be a long scan, which must queue. Reading only from memory finds that out.
fn inline_source(query: &Query) -> Source {
    if matches!(query, Query::Keyspace { .. }) { Source::Memory } else { Source::MemoryOrDisk }
}

/// Returns whether `query` reads one key or one lease of an etcd keyspace, or only its header.
fn is_keyspace_get(query: &Query) -> bool {
    let Query::Keyspace { request, .. } = query else { return false };
    match <keyspace::Request as prost::Message>::decode(request.clone()).ok().and_then(|request| request.kind)
    {
        Some(keyspace::request::Kind::Page(page)) => page.range_end.is_empty(),
        Some(keyspace::request::Kind::Lease(lease)) => !lease.keys,
        kind => matches!(kind, Some(keyspace::request::Kind::Describe(_))),
    }
}

fn attempt_inline(
    quota: &ClientQuota,
    group: &Group<ShardKv>,
    query: &Query,
    source: Source,
) -> Result<Attempt, Reply> {
    let needs_scan = matches!(query, Query::Changes(_)) && !group.machine().is_point_read(query);
    if reads_by_key(query)
        && !needs_scan
        && quota.has_memory(0)
        && !quota.reads_need_permit()
        && let Some(_permit) = quota.try_inline_read()
    {
        return attempt(quota, group, query.clone(), ReadPath::Inline, source);
    }
    Ok(Attempt::MustQueue(0))
}

fn reads_by_key(query: &Query) -> bool {
    matches!(
        query,
        Query::Get { .. }
            | Query::Gets { .. }
            | Query::ReadTxn { .. }
            | Query::Changes(_)
            | Query::Keyspace { .. }
    )
}

async fn read_with_permit(
    quota: &ClientQuota,
    spawner: &Spawner,
    group: &Group<ShardKv>,
    query: Query,
    mut reply_bytes: usize,
) -> Result<(QueryResult, Option<MemoryPermit>), Reply> {
    let gid = group.id().gid;
    loop {
        if !quota.wait_for_memory(reply_bytes).await {
            return Err(out_of_memory(gid));
        }
        let _permit = quota.read_permit(spawner, gid).await.ok_or_else(|| wrong_leader(gid, None))?;
        // The reads that had the earlier permits may have taken the memory.
        if quota.has_memory(reply_bytes) {
            let read = || attempt(quota, group, query.clone(), ReadPath::Queued, Source::MemoryOrDisk);
            // The group moves a short scan off this thread if it turns out to be slow.
            let attempted = if ShardKv::is_short_scan(&query) { read() } else { blocking(read) };
            match attempted? {
                Attempt::Done(result, memory_permit) => return Ok((result, memory_permit)),
                Attempt::MustQueue(bytes) => reply_bytes = bytes,
            }
        }
    }
}

/// Where an attempt may look for its rows.
#[derive(Clone, Copy)]
enum Source {
    Memory,
    MemoryOrDisk,
}

#[allow(clippy::large_enum_variant, reason = "it is returned and matched at once")]
enum Attempt {
    /// The result, and the memory for a page. A get's value carries its own.
    Done(QueryResult, Option<MemoryPermit>),
    /// The read must wait for a permit and for this much memory. Any result was dropped.
    MustQueue(usize),
}

fn attempt(
    quota: &ClientQuota,
    group: &Group<ShardKv>,
    query: Query,
    path: ReadPath,
    source: Source,
) -> Result<Attempt, Reply> {
    // A range of one keyspace must not make the gets of all others queue, which share its gateway's quota.
    let is_queued_range =
        path == ReadPath::Queued && matches!(query, Query::Keyspace { .. }) && !is_keyspace_get(&query);
    let is_get = reads_by_key(&query) && !is_queued_range;
    let read = match source {
        Source::Memory => group.read_from_memory(query),
        Source::MemoryOrDisk => {
            Some(group.read_local_metered(query).map_err(|error| read_refusal(group.id().gid, error))?)
        }
    };
    let Some((mut result, read_bytes)) = read else { return Ok(Attempt::MustQueue(0)) };
    if is_get {
        quota.record_read(read_bytes, path);
    }
    let reply_bytes = match &result {
        QueryResult::Reply(reply) => reply.value.as_ref().map_or(0, |value| value.len()),
        QueryResult::Changes(shards) => {
            shards.iter().flat_map(|changes| &changes.events).map(Event::size).sum()
        }
        QueryResult::Page(page) => page_bytes(page),
        QueryResult::Gets(Some(reply)) => prost::Message::encoded_len(reply),
        QueryResult::ReadTxn(votes) => votes.iter().map(prost::Message::encoded_len).sum(),
        _ => 0,
    };
    if !quota.has_memory(reply_bytes) {
        return Ok(Attempt::MustQueue(reply_bytes));
    }
    if let QueryResult::Reply(reply) = &mut result {
        reply.value = reply.value.take().map(|value| quota.track(value));
        return Ok(Attempt::Done(result, None));
    }
    Ok(Attempt::Done(result, quota.acquire_memory(reply_bytes)))
}

/// Returns the memory that `page` takes. For small rows, that is many times their keys and values.
fn page_bytes(page: &ScanPage) -> usize {
    let rows: usize = page.rows.iter().map(|row| size_of_val(row) + row.key.len() + row.value.len()).sum();
    rows + size_of_val(page.key_sets.as_slice())
}

/// Returns whether `op` is a transaction with gets and writes. Its reply is built by apply or read from its
/// session, neither of which can wait for memory.
pub(super) fn reads_and_writes(op: &Op) -> bool {
    let Some(Kind::Txn(txn)) = &op.kind else { return false };
    !txn.is_read_only() && txn.ops().any(|op| matches!(op.kind, Some(Kind::Get(_))))
}

/// Runs `work`, which executes `op`, and counts the values of its reply as unsent. Call it in a task of its
/// own: a stream is not polled while its client does not read, and so would count nothing.
pub(super) async fn with_counted_reply(
    quota: &ClientQuota,
    gid: GroupId,
    op: &Op,
    work: BoxFuture<'_, Reply>,
) -> Reply {
    let expected_bytes = if reads_and_writes(op) { TXN_REPLY_BYTES } else { 0 };
    if expected_bytes > 0 && !quota.wait_for_memory(expected_bytes).await {
        return out_of_memory(gid);
    }
    let _memory_permit = quota.acquire_memory(expected_bytes);
    let mut reply = work.await;
    quota.track_results(&mut reply);
    reply
}

fn out_of_memory(gid: GroupId) -> Reply {
    let message = "the node holds too many replies that their clients have not received yet: read the \
                   replies to earlier requests, then retry";
    Reply { gid: gid.get(), retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, message) }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use flotilla_proto::kv_v1::{Delete, Get, ScanRow, Txn};
    use flotilla_types::limits::VALUE_BYTES_MAX;

    use super::*;

    #[test]
    fn page_of_tiny_rows_counts_against_the_quota() {
        let rows = vec![ScanRow { key: "k".into(), ..ScanRow::default() }; 100];
        let page = ScanPage { rows, ..ScanPage::default() };
        assert!(page_bytes(&page) > 100 * size_of::<ScanRow>());
    }

    #[tokio::test(start_paused = true)]
    async fn unsent_replies_of_transactions_keep_further_ones_from_starting() {
        let quota = ClientQuota::standalone();
        let kinds =
            [Kind::Get(Get { key: "a".into(), any_type: false }), Kind::Delete(Delete { key: "b".into() })];
        let then_ops = kinds.map(|kind| Op { kind: Some(kind) }).into();
        let op = Op { kind: Some(Kind::Txn(Txn { then_ops, ..Txn::default() })) };
        let result = Reply { value: Some(Bytes::from(vec![0; VALUE_BYTES_MAX])), ..Reply::ok() };
        let stored = Reply { results: vec![result], ..Reply::ok() };
        let mut unsent = Vec::new();
        for _ in 0..5 {
            let work = Box::pin(std::future::ready(stored.clone()));
            unsent.push(with_counted_reply(&quota, GroupId(1), &op, work).await);
        }
        assert_eq!([unsent[0].code(), unsent[4].code()], [Code::Ok, Code::Overloaded]);
        unsent.clear();
        assert!(quota.has_memory(VALUE_BYTES_MAX));
    }
}
