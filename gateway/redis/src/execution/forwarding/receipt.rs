//! [`Receipt`]: the sender's side of the row that makes a forwarded window take effect at most once.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Op, Reply};
use flotilla_gateway::{Call, Error, Gateway, Memory, Reason};
use flotilla_proto::kv_v1::op::{Get, KeepAlive, Kind, Put};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Txn};
use flotilla_proto::redis_v1::{ReceiptRow, ReceiptValue};
use flotilla_server::quota::ClientQuota;
use flotilla_types::keys::receipt_key;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::slot::Slot;
use flotilla_types::{ShardId, Wire};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::wire;
use crate::execution::batch::BatchOutcome;
use crate::execution::peers::RETRY_INTERVAL;
use crate::overlay::txn;

/// The TTL that every write gives a receipt.
pub(super) const TTL_MS: u64 = 10 * 60 * 1000;
/// The age at which an idle receipt is dropped, and that of a blocked command is kept alive.
const AGE_MAX: Duration = Duration::from_millis(TTL_MS / 2);
/// How long a window waits for a new receipt before its own node executes it.
const CREATE_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long a node tries to abort a window while the receipt's group is unavailable.
pub(super) const ABORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The version of a receipt that is stored only once it is filled, or its window is aborted.
const ABSENT: u64 = 0;
/// The idle receipts that a node keeps.
const IDLE_RECEIPTS_MAX: usize = 16 * 1024;

/// The idle receipts of a node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Pool {
    gateway: Gateway,
    idle: Arc<Mutex<Idle>>,
}

#[derive(Default)]
struct Idle {
    /// A stack for each shard, so that the receipts that are not needed expire.
    by_shard: BTreeMap<ShardId, Vec<Row>>,
    count: usize,
}

/// What the sender knows of a stored receipt.
#[derive(Clone)]
struct Row {
    shard: ShardId,
    key: Bytes,
    version: u64,
    /// Its TTL began no earlier than this.
    written_at: Instant,
}

/// A receipt that belongs to one window. Dropping it aborts the window.
pub(super) struct Receipt {
    pool: Pool,
    call: Call,
    row: Row,
    taken_at: Instant,
    /// Whether the home may still commit the window.
    is_open: bool,
}

impl Pool {
    pub fn new(gateway: Gateway) -> Self {
        Self { gateway, idle: Arc::default() }
    }

    /// Returns an idle receipt in the shard of `slot`, or a new one, or `None` if none can be stored.
    pub async fn take(&self, call: &Call, slot: Slot) -> Option<Receipt> {
        let shard = slot.shard(self.gateway.topology().registry.shards.max(1));
        let idle = self.idle.lock().pop(shard);
        let row = match idle {
            Some(row) => row,
            None => Box::pin(self.create(call, shard, slot)).await.ok()?,
        };
        Some(Receipt { pool: self.clone(), call: call.clone(), row, taken_at: Instant::now(), is_open: true })
    }

    async fn create(&self, call: &Call, shard: ShardId, slot: Slot) -> Result<Row, Error> {
        let random = &self.gateway.env().random;
        let key = receipt_key(slot, u128::from(random.next_u64()) << 64 | u128::from(random.next_u64()));
        let written_at = Instant::now();
        let call = Call { deadline: Some(written_at + CREATE_TIMEOUT), ..call.clone() };
        // A cluster that has been written to refuses a restore, which workers that only wait must not cause.
        let write_counter =
            self.gateway.load_key(&call, Get { key: key.clone(), any_type: false }).await?.version;
        let version = match write_counter {
            0 => ABSENT,
            _ => {
                self.execute(&call, Kind::Put(Put { key: key.clone(), ttl_ms: TTL_MS, ..Put::default() }))
                    .await?
                    .version
            }
        };
        Ok(Row { shard, key, version, written_at })
    }

    async fn execute(&self, call: &Call, op: Kind) -> Result<Reply, Error> {
        Box::pin(self.gateway.execute(call, Op { kind: Some(op) }, Memory::Preferred)).await
    }

    /// Empties `row` unless the home has filled it, so that the home cannot commit its window any more.
    /// Returns the outcomes of what it has committed, or `None` if that cannot be found out.
    async fn abort(self, call: Call, row: Row) -> Option<Vec<BatchOutcome>> {
        let started = Instant::now();
        // If this put expired, an absent receipt would be valid again. It ends the shard's supply of those.
        let ttl_ms = if row.version == ABSENT { 0 } else { TTL_MS };
        let empty = Put { key: row.key.clone(), ttl_ms, frees_space: true, ..Put::default() };
        let unchanged = Compare { key: row.key.clone(), condition: Some(Condition::Version(row.version)) };
        let get = Op { kind: Some(Kind::Get(Get { key: row.key.clone(), any_type: false })) };
        let txn = Txn { else_ops: vec![get], ..txn(vec![unchanged], vec![Kind::Put(empty)]) };
        let mut reply = loop {
            match self.execute(&call, Kind::Txn(txn.clone())).await {
                Ok(reply) => break reply,
                Err(error) if matches!(error.reason, Reason::ShuttingDown | Reason::Fenced) => return None,
                Err(_) if started.elapsed() >= ABORT_TIMEOUT => return None,
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        };
        let result = reply.results.pop()?;
        if reply.code() == Code::Ok {
            if row.version != ABSENT {
                self.idle.lock().push(Row { version: result.version, written_at: started, ..row });
            }
            return Some(Vec::new());
        }
        // The home has filled it, or an earlier attempt has emptied it. If it has expired, it tells nothing.
        let value = ReceiptValue::decode_from(result.value?).ok()?;
        value.outcomes.into_iter().map(wire::decode_outcome).collect()
    }
}

impl Idle {
    fn pop(&mut self, shard: ShardId) -> Option<Row> {
        let rows = self.by_shard.get_mut(&shard)?;
        while let Some(row) = rows.pop() {
            self.count -= 1;
            if row.written_at.elapsed() < AGE_MAX {
                return Some(row);
            }
        }
        None
    }

    fn push(&mut self, row: Row) {
        if self.count == IDLE_RECEIPTS_MAX {
            // The shards that still need receipts soon have new ones.
            *self = Self::default();
        }
        self.count += 1;
        self.by_shard.entry(row.shard).or_default().push(row);
    }
}

impl Receipt {
    /// Returns what the home's commit must compare.
    pub fn row(&self) -> ReceiptRow {
        ReceiptRow { key: self.row.key.clone(), version: self.row.version }
    }

    /// Keeps the receipt from expiring, for as long as a command is blocked.
    pub async fn keep_alive<T>(&mut self) -> T {
        while self.row.version != ABSENT {
            sleep_until(self.row.written_at + AGE_MAX).await;
            let started = Instant::now();
            let op =
                KeepAlive { key: self.row.key.clone(), ttl_ms: TTL_MS, expected_version: self.row.version };
            match self.pool.execute(&self.call, Kind::KeepAlive(op)).await {
                Ok(_) => self.row.written_at = started,
                Err(_) => sleep(CREATE_TIMEOUT).await,
            }
        }
        pending().await
    }

    /// Returns the receipt to the pool, because the home has finished with its window. `new_version` is that
    /// of the home's response.
    pub fn release(mut self, new_version: Option<u64>) {
        self.is_open = false;
        let row = match new_version {
            None if self.row.version != ABSENT => self.row.clone(),
            None | Some(0) => return,
            Some(version) => {
                Row { version, written_at: self.row.written_at.max(self.taken_at), ..self.row.clone() }
            }
        };
        self.pool.idle.lock().push(row);
    }

    /// Starts to abort the window, in a task of its own. The result has the outcomes of the batches that
    /// the home has committed. It will commit no others. The result is an error if that is not known.
    pub fn abort(&mut self) -> oneshot::Receiver<Vec<BatchOutcome>> {
        self.is_open = false;
        let (sender, receiver) = oneshot::channel();
        if mutants::is_injected(Mutant::ForwardWithoutId) {
            return receiver;
        }
        // The connection may have been closed for lack of memory.
        let call = Call { quota: ClientQuota::standalone(), deadline: None, ..self.call.clone() };
        let outcomes = self.pool.clone().abort(call, self.row.clone());
        self.pool.gateway.env().spawner.spawn(Box::pin(async move {
            if let Some(outcomes) = outcomes.await {
                // The client may have disconnected.
                let _ = sender.send(outcomes);
            }
        }));
        receiver
    }
}

impl Drop for Receipt {
    /// A client that has left may send its command again, which a late commit could then undo.
    fn drop(&mut self) {
        if self.is_open {
            drop(self.abort());
        }
    }
}
