//! The clients that write to a keyspace, hold leases and take its lock.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::etcd::{Call, LOCK_PREFIX, Lease, Outcome, revision_of};
use flotilla_env::Rng;
use flotilla_etcd_messages::lock::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::{
    CompactionRequest, CompactionResponse, LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest,
    LeaseKeepAliveResponse, LeaseRevokeRequest, LeaseRevokeResponse, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::Keyspace;
use super::connection::{CALL_TIMEOUT, EtcdConnection};
use super::requests::{ALL_KEYS, Generator, delete, put, single};
use crate::gateway::is_not_applied;

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
/// By how much the clients slow down once their busy time is over.
const SLOWDOWN: u32 = 10;

/// One client, which records its calls in its keyspace's history.
pub(super) struct Client {
    pub keyspace: Arc<Keyspace>,
    pub connection: EtcdConnection,
    pub rng: Rng,
    pub busy_until: Instant,
    pub stop: CancellationToken,
}

impl Client {
    pub fn now_ns(&self) -> u64 {
        self.keyspace.stopwatch.now_ns()
    }

    /// Waits for up to `ms_max`, and sometimes changes to another node. Returns whether to go on.
    pub async fn think(&mut self, ms_max: u64) -> bool {
        if self.rng.permille(100) {
            self.connection.change_node(self.rng.index(8));
        }
        let is_fast = Instant::now() < self.busy_until || self.keyspace.state.lock().is_quiet;
        let factor = if is_fast { 1 } else { SLOWDOWN };
        self.stop.run_until_cancelled(sleep(self.rng.millis(1, ms_max) * factor)).await.is_some()
    }

    /// Sends random requests, and now and then compacts what the reference watcher has seen.
    pub async fn write(mut self) {
        while self.think(200).await {
            let (revision, lease, recorded) = {
                let state = self.keyspace.state.lock();
                (state.revision, state.lease, state.cursors[0] - 1)
            };
            if self.rng.permille(30) {
                self.compact((recorded - self.rng.below(10) as i64).max(1), false).await;
            } else {
                self.txn(Generator::new(&self.rng, revision, lease).request()).await;
            }
        }
    }

    /// Holds one lease after another, each with two keys of its own and those that the writers attach.
    pub async fn hold_leases(mut self) {
        while self.think(500).await {
            let Some(lease) = self.grant().await else { continue };
            self.keyspace.state.lock().lease = lease;
            for key in 0..2 {
                self.txn(single(put(format!("leased/{lease:x}/{key}"), "", lease))).await;
            }
            let until = Instant::now() + self.rng.millis(0, self.rng.one_of(&[1_000, 8_000]));
            while Instant::now() < until && !self.stop.is_cancelled() {
                sleep(self.rng.millis(200, 900)).await;
                self.renew(lease).await;
            }
            if self.rng.permille(400) {
                self.revoke(lease).await;
            }
        }
    }

    /// Takes the lock with a new lease each time. It then unlocks, revokes the lease or abandons it.
    pub async fn take_locks(mut self) {
        while self.think(1_000).await {
            let Some(lease) = self.grant().await else { continue };
            let key = Bytes::from(format!("{LOCK_PREFIX}{lease:x}"));
            let called_ns = self.now_ns();
            self.record_unknown(called_ns, put(key.clone(), "", lease));
            let request = LockRequest { name: LOCK_PREFIX.trim_end_matches('/').into(), lease };
            match self.connection.call("/v3lockpb.Lock/Lock", request).await {
                Ok(LockResponse { header, key }) => {
                    let mut state = self.keyspace.state.lock();
                    state.history.locks.push((key, revision_of(&header)));
                }
                Err(_) => {
                    // The node removes the key of a call that fails.
                    self.record_unknown(called_ns, delete(key));
                    continue;
                }
            }
            sleep(self.rng.millis(0, 800)).await;
            match self.rng.below(8) {
                0 => {}
                1 => self.revoke(lease).await,
                _ => {
                    self.record_unknown(self.now_ns(), delete(key.clone()));
                    let unlock = self.connection.call("/v3lockpb.Lock/Unlock", UnlockRequest { key });
                    let _: Result<UnlockResponse, _> = unlock.await;
                }
            }
        }
    }

    fn record_unknown(&self, called_ns: u64, write: Request) {
        let call =
            Call { called_ns, returned_ns: u64::MAX, request: single(write), outcome: Outcome::Unknown };
        self.keyspace.state.lock().history.txns.push(call);
    }

    /// Runs `request`, and returns whether it has succeeded.
    pub async fn txn(&mut self, request: TxnRequest) -> bool {
        let called_ns = self.now_ns();
        let result: Result<TxnResponse, _> = self.connection.txn(request.clone()).await;
        let revision = result.as_ref().map(|reply| revision_of(&reply.header)).ok();
        let call = Call { called_ns, returned_ns: self.now_ns(), request, outcome: self.outcome(result) };
        let mut state = self.keyspace.state.lock();
        state.revision = state.revision.max(revision.unwrap_or(0));
        state.history.txns.push(call);
        revision.is_some()
    }

    /// Reads all keys, without recording that.
    pub async fn list(&mut self) -> Result<RangeResponse, Status> {
        let request = RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, ..RangeRequest::default() };
        self.connection.call("/etcdserverpb.KV/Range", request).await
    }

    /// Returns whether the keyspace is now compacted at least to `revision`.
    pub async fn compact(&mut self, revision: i64, physical: bool) -> bool {
        let called_ns = self.now_ns();
        let request = CompactionRequest { revision, physical };
        let result = self.connection.call("/etcdserverpb.KV/Compact", request).await;
        let outcome = self.outcome(result.map(|_: CompactionResponse| ()));
        let is_compacted = matches!(outcome, Outcome::Ok(()) | Outcome::Compacted);
        let call = Call { called_ns, returned_ns: self.now_ns(), request: revision, outcome };
        self.keyspace.state.lock().history.compactions.push(call);
        is_compacted
    }

    fn outcome<R>(&self, result: Result<R, Status>) -> Outcome<R> {
        let status = match result {
            Ok(reply) => return Outcome::Ok(reply),
            Err(status) => status,
        };
        // etcd's clients tell these errors apart by their texts.
        match (status.code(), status.message()) {
            (Code::OutOfRange, COMPACTED) => Outcome::Compacted,
            (Code::NotFound, LEASE_NOT_FOUND) => Outcome::Refused,
            (Code::OutOfRange | Code::InvalidArgument | Code::Unimplemented | Code::DataLoss, _) => {
                self.keyspace.state.lock().wrong_error.get_or_insert(status);
                Outcome::Refused
            }
            _ if is_not_applied(&status) => Outcome::Refused,
            _ => Outcome::Unknown,
        }
    }

    async fn grant(&mut self) -> Option<i64> {
        let called_ns = self.now_ns();
        let request = LeaseGrantRequest { ttl: self.rng.range(2, 4) as i64, id: 0 };
        let granted: LeaseGrantResponse =
            self.connection.call("/etcdserverpb.Lease/LeaseGrant", request).await.ok()?;
        let lease = Lease { deadline_ns: called_ns + seconds_ns(request.ttl), ..Lease::default() };
        self.keyspace.state.lock().history.leases.insert(granted.id, lease);
        Some(granted.id)
    }

    async fn renew(&mut self, id: i64) {
        let called_ns = self.now_ns();
        let Some(ttl) = self.connection.keep_alive(id).await else { return };
        let now_ns = self.now_ns();
        self.update_lease(id, |lease| match ttl {
            1.. => lease.deadline_ns = called_ns + seconds_ns(ttl),
            _ => lease.missed_ns = lease.missed_ns.or(Some(now_ns)),
        });
    }

    async fn revoke(&mut self, id: i64) {
        let now_ns = self.now_ns();
        self.update_lease(id, |lease| lease.revoked_ns = Some(now_ns));
        let revoke = self.connection.call("/etcdserverpb.Lease/LeaseRevoke", LeaseRevokeRequest { id });
        let _: Result<LeaseRevokeResponse, _> = revoke.await;
    }

    fn update_lease(&self, id: i64, update: impl FnOnce(&mut Lease)) {
        self.keyspace.state.lock().history.leases.entry(id).and_modify(update);
    }
}

impl EtcdConnection {
    /// Renews a lease. Returns its TTL in seconds, which is 0 if it has ended, or `None` after an error.
    pub async fn keep_alive(&mut self, id: i64) -> Option<i64> {
        let first = vec![LeaseKeepAliveRequest { id }];
        let (_sender, mut replies) = self.open("/etcdserverpb.Lease/LeaseKeepAlive", first).await.ok()?;
        match timeout(CALL_TIMEOUT, replies.message()).await {
            Ok(Ok(Some(LeaseKeepAliveResponse { ttl, .. }))) => Some(ttl),
            _ => {
                self.change_node(1);
                None
            }
        }
    }
}

fn seconds_ns(seconds: i64) -> u64 {
    Duration::from_secs(seconds.unsigned_abs()).as_nanos() as u64
}
