//! The read path: point reads and scans, linearizable unless the client asks for a stale read.

use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{
    Code, Consistency, Contender, Holder, Reply, ReserveRequest, ScanOutput, ScanPage, ScanValidation,
};
use flotilla_raft_store::Group;
use flotilla_server::auth::Permission;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::txn::LockConflict;
use flotilla_shardkv::api::{LockMode, Query, QueryResult, ScanQuery};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::is_reserved;
use flotilla_types::shares::Account;
use flotilla_types::slot::key_in_shard;
use flotilla_types::{GroupId, shard_of_key};
use tokio::time::{Instant, sleep_until};

use super::command_handler::{CommandHandler, RoutedCommand, WAIT_TENTHS, timeout};
use super::expiry::DueKeys;
use super::lock_queue::hide_key_locked;
use super::reply::{denied, read_refusal};
use crate::code_probe;
use crate::load::counters::Access;

/// The longest time for which one scan makes writes wait.
const HOLD_MS_MAX: u32 = 1000;
/// The most shards of a scan that all count it in their load. Among more, the empty ones do not.
const RECORDED_SHARDS_MAX: usize = 256;
/// The longest wait for a slow clock. If a clock is further off, no wait would help.
const SKEW_MS_MAX: u64 = 10_000;

/// Returns whether `op` is served as a get, which a read of an etcd keyspace is too.
pub(super) fn is_get(op: &OpKind) -> bool {
    matches!(op, OpKind::Get(_) | OpKind::Keyspace(_)) && op.is_read_only()
}

/// Returns the query of a command that [is a get](is_get).
pub(super) fn get_query(routed: &RoutedCommand, now_ms: u64, locks: LockMode) -> Query {
    let shard = routed.shard;
    let key = routed.op.key().cloned().unwrap_or_default();
    match &routed.op.kind {
        Some(OpKind::Keyspace(op)) => Query::Keyspace { shard, key, request: op.request.clone(), now_ms },
        _ => Query::Get { shard, key, now_ms, locks },
    }
}

impl CommandHandler {
    pub(super) async fn get(&self, routed: &RoutedCommand) -> Reply {
        let query = |now_ms, locks| get_query(routed, now_ms, locks);
        let wait_deadline = || routed.wait_deadline();
        let result = self
            .read_unlocked(&routed.group, routed.contender(), query, routed.consistency, wait_deadline)
            .await;
        self.reply_to_get(routed, result)
    }

    /// Counts a get in the load of its shard, and returns the reply for its `result`.
    pub(super) fn reply_to_get(&self, routed: &RoutedCommand, result: Result<QueryResult, Reply>) -> Reply {
        if let Ok(QueryResult::Reply(reply)) = &result
            && reply.is_outcome()
            && let Some(key) = routed.op.key()
        {
            let bytes = reply.value.as_ref().map_or(0, Bytes::len);
            self.context.loads.counters.record_op(routed.shard, key, Access::Read, bytes);
        }
        let needs_string = matches!(&routed.op.kind, Some(OpKind::Get(get)) if !get.any_type);
        match result {
            Ok(QueryResult::Reply(reply)) if needs_string && reply.value_type().is_collection() => {
                Reply { gid: reply.gid, ..reply.value_type().refuse_unless_string().unwrap_or_default() }
            }
            Ok(QueryResult::Reply(Reply { value: Some(value), gid, .. }))
                if value.len() > self.value_bytes_max =>
            {
                let bytes = value.len();
                let bytes_max = self.value_bytes_max;
                let message =
                    format!("the value of {bytes} bytes exceeds the requested limit of {bytes_max}");
                Reply { gid, ..Reply::refused(Code::TooLarge, message) }
            }
            Ok(QueryResult::Reply(reply)) | Err(reply) => reply,
            Ok(_) => Reply::refused(Code::NotReady, "the read result is not ready: retry"),
        }
    }

    pub(super) async fn scan(
        &self,
        gid: GroupId,
        mut scan: ScanQuery,
        consistency: Consistency,
        timeout_ms: u32,
    ) -> Result<ScanPage, Reply> {
        let validation = scan.validation.unwrap_or_default();
        // Only the caller that began a hold knows its holder.
        if let Some(holder) = validation.end_hold {
            self.end_hold(holder).await;
            return Ok(ScanPage::default());
        }
        // `scan` is the range after the cursor has been applied, so a forged cursor cannot widen it.
        let checked = self.caller.check_range(Permission::Read, &scan.start, &scan.end);
        checked.map_err(|status| denied(gid, &status))?;
        if !scan.key_set_prefixes.is_empty() {
            // A key set tells of all databases, and the range belongs to one.
            self.caller.check_admin().map_err(|status| denied(gid, &status))?;
        }
        if !self.caller.is_node() && is_reserved(&scan.start) {
            scan.end = scan.start.clone();
        }
        let group = self.group(gid)?;
        let wait_deadline = Instant::now() + timeout(timeout_ms) * WAIT_TENTHS / 10;
        let contender = Contender { holder: None, account: self.caller.account(), age_ms: 0, timeout_ms };
        let read =
            PageRead { handler: self, group: &group, scan: &scan, contender, consistency, wait_deadline };
        match tokio::time::timeout(timeout(timeout_ms), Box::pin(read.run())).await {
            Ok(Ok(page)) => {
                self.record_scan(&scan, &page);
                Ok(page)
            }
            Ok(Err(reply)) => Err(reply),
            Err(_) => {
                let message = format!("the scan of group {gid} timed out");
                Err(Reply { gid: gid.get(), ..Reply::refused(Code::Timeout, message) })
            }
        }
    }

    async fn end_hold(&self, holder: Holder) {
        let contender = Contender { holder: Some(holder), ..Contender::default() };
        let _ = Box::pin(self.reserve(ReserveRequest { contender, ..ReserveRequest::default() })).await;
    }

    fn record_scan(&self, scan: &ScanQuery, page: &ScanPage) {
        let counters = &self.context.loads.counters;
        let shards = self.context.topology.shard_count().max(1);
        if scan.shards.len() <= RECORDED_SHARDS_MAX && scan.by_shard_from.is_none() {
            let requested = scan.shards.iter().copied();
            counters.record_page(requested.filter(|shard| page.omitted_shards.binary_search(shard).is_err()));
        } else {
            let first = scan.shards.first().filter(|_| page.read_shards.is_empty());
            counters.record_page(page.read_shards.iter().chain(first).copied());
        }
        for row in &page.rows {
            counters.record_op(shard_of_key(&row.key, shards), &row.key, Access::Row, row.value.len());
        }
    }

    /// Like [`read`], but a read that meets an exclusive lock waits for that intent, unless it is stale.
    async fn read_unlocked(
        &self,
        group: &Group<ShardKv>,
        contender: Contender,
        query: impl Fn(u64, LockMode) -> Query,
        consistency: Consistency,
        wait_deadline: impl Fn() -> Instant,
    ) -> Result<QueryResult, Reply> {
        let mut locks = if consistency == Consistency::Stale { LockMode::Ignore } else { LockMode::Wait };
        loop {
            let conflict =
                match read(self, group, Some(contender), |now_ms| query(now_ms, locks), consistency).await? {
                    QueryResult::Locked(conflict) => conflict,
                    result => return Ok(result),
                };
            let waited =
                Box::pin(self.wait_for_lock(group, contender.account, conflict, wait_deadline())).await;
            waited.map_err(|refusal| Reply { gid: group.id().gid.get(), ..hide_key_locked(refusal) })?;
            locks = LockMode::WaitUpTo(conflict.intent.number);
        }
    }

    // The ticket has no keys: the read waits for one intent only, so it needs no place among the others.
    async fn wait_for_lock(
        &self,
        group: &Group<ShardKv>,
        account: Account,
        conflict: LockConflict,
        wait_deadline: Instant,
    ) -> Result<(), Reply> {
        let locks = self.context.transactions.locks();
        locks.enter(account, [], 0, wait_deadline)?.wait_for(group, conflict).await
    }
}

/// The read of one page, with the hold and the waits that its [`ScanValidation`] asks for.
struct PageRead<'a> {
    handler: &'a CommandHandler,
    group: &'a Group<ShardKv>,
    scan: &'a ScanQuery,
    contender: Contender,
    consistency: Consistency,
    wait_deadline: Instant,
}

impl PageRead<'_> {
    async fn run(&self) -> Result<ScanPage, Reply> {
        let validation = self.scan.validation.unwrap_or_default();
        if validation.hold_ms == 0 {
            return self.read_as_of(validation.as_of_ms).await;
        }
        let hold_ms = validation.hold_ms.min(HOLD_MS_MAX);
        let ends_at = Instant::now() + Duration::from_millis(hold_ms.into());
        let hold = Box::pin(self.hold(ScanValidation { hold_ms, ..validation })).await;
        let Some(holder) = hold else { return Box::pin(self.read_as_of(validation.as_of_ms)).await };
        Box::pin(self.wait_for_transactions(ends_at)).await;
        let mut result = Box::pin(self.read_as_of(validation.as_of_ms)).await;
        match result.as_mut().ok().and_then(|page| page.summary.as_mut()) {
            Some(summary) => summary.hold = hold,
            None => self.handler.end_hold(holder).await,
        }
        result
    }

    /// Waits until no key of a held range is locked. Each read waits for one transaction.
    async fn wait_for_transactions(&self, until: Instant) {
        let validation = Some(ScanValidation { output: ScanOutput::Versions.into(), ..Default::default() });
        let scan = ScanQuery { validation, rows_max: 1, ..self.scan.clone() };
        let versions = PageRead { scan: &scan, ..*self };
        let is_locked = |page: ScanPage| page.summary.is_some_and(|summary| summary.is_locked);
        while Instant::now() < until && versions.read().await.is_ok_and(is_locked) {}
    }

    /// Reserves the range for a new holder, so that no client can renew a hold or choose its age. It counts
    /// as one on keys that the user may not write: scans share it, and it delays other users within a quota.
    async fn hold(&self, validation: ScanValidation) -> Option<Holder> {
        let CommandHandler { context, caller, .. } = self.handler;
        let prefix = &self.scan.covering_prefix;
        caller.check_range(Permission::Read, prefix, &prefix_end(prefix)).ok()?;
        let shard_count = context.topology.shard_count();
        if self.scan.shards.iter().any(|shard| shard.get() >= shard_count) || self.scan.shards.is_empty() {
            return None;
        }
        let holder = Holder { time_ms: context.env.clock.now_ms(), nonce: context.env.random.next_u64() };
        let account = caller.account_for(validation.account);
        let request = ReserveRequest {
            gid: self.group.id().gid.get(),
            contender: Contender { holder: Some(holder), account, age_ms: 0, timeout_ms: validation.hold_ms },
            keys: self.scan.shards.iter().map(|shard| key_in_shard(*shard, shard_count)).collect(),
            prefixes: vec![prefix.clone()],
            lease_ms: validation.hold_ms,
            ..ReserveRequest::default()
        };
        if self.handler.reserve(request).await.is_ok() {
            return Some(holder);
        }
        self.handler.end_hold(holder).await;
        None
    }

    /// Reads the page. If it has a key that another group's clock has expired, it waits for its own clock and
    /// reads again, so that keys with one deadline vanish together.
    async fn read_as_of(&self, as_of_ms: u64) -> Result<ScanPage, Reply> {
        let now_ms = if as_of_ms == 0 { 0 } else { self.group.command_timestamp().await };
        let page = self.read().await?;
        let lag_ms = as_of_ms.saturating_sub(now_ms);
        let is_due = page.summary.as_ref().is_some_and(|it| (1..=as_of_ms).contains(&it.next_deadline_ms));
        if !is_due || now_ms == 0 || !(1..=SKEW_MS_MAX).contains(&lag_ms) {
            return Ok(page);
        }
        let caught_up_at = Instant::now() + Duration::from_millis(lag_ms);
        sleep_until(caught_up_at.min(self.wait_deadline)).await;
        if caught_up_at > self.wait_deadline {
            let message = format!(
                "the leader's clock is {lag_ms} ms behind another's, and keys of the scan expire meanwhile: \
                 retry, and check NTP on the nodes"
            );
            return Err(Reply { gid: self.group.id().gid.get(), ..Reply::refused(Code::NotReady, message) });
        }
        Box::pin(self.read()).await
    }

    async fn read(&self) -> Result<ScanPage, Reply> {
        let Self { handler, group, scan, contender, consistency, wait_deadline } = *self;
        let query = |now_ms, locks| Query::Scan { scan: ScanQuery { locks, ..scan.clone() }, now_ms };
        match handler.read_unlocked(group, contender, query, consistency, || wait_deadline).await? {
            QueryResult::Page(page) => Ok(page),
            QueryResult::Reply(reply) => Err(reply),
            _ => Err(Reply::refused(Code::NotReady, "the scan page is not ready: retry")),
        }
    }
}

/// Returns the size of the largest value that the sender of `request` wants from a get or a scan.
pub(super) fn value_bytes_max<T>(request: &tonic::Request<T>) -> usize {
    let requested = request.metadata().get(flotilla_proto::identity::VALUE_BYTES_MAX_METADATA);
    requested.and_then(|bytes| bytes.to_str().ok()?.parse().ok()).unwrap_or(usize::MAX)
}

/// Runs a query on the local replica, after a ReadIndex round unless the read is stale.
/// If it finds a key due, it commits the key's expiry and runs again.
pub(super) async fn read(
    handler: &CommandHandler,
    group: &Group<ShardKv>,
    contender: Option<Contender>,
    query: impl Fn(u64) -> Query,
    consistency: Consistency,
) -> Result<QueryResult, Reply> {
    let gid = group.id().gid;
    let stale = consistency == Consistency::Stale;
    let now_ms = if stale { 0 } else { group.command_timestamp().await };
    let reservations = handler.context.transactions.reservations();
    let now_ms = reservations.timestamp(gid, contender.and_then(|contender| contender.holder), now_ms);
    let mut due = DueKeys::default();
    loop {
        if !stale {
            handler.hooks.faults.hit(code_probe::READ_INDEX_REQUESTED);
            group.read_barrier().await.map_err(|error| read_refusal(gid, error))?;
        }
        let result = super::quota::read_local(handler, group, query(now_ms)).await?;
        match result {
            QueryResult::NeedsTick(shards) => due.tick(group, shards, now_ms).await?,
            QueryResult::Held { key, holder } => {
                Box::pin(due.end_hold(reservations, group, contender, &key, holder)).await?;
            }
            result => return Ok(result),
        }
    }
}
