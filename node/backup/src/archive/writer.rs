//! Serves `WriteIncrement`: packs changed rows from this node's replicas into one object, and uploads it.
//!
//! A call does a bounded amount of work and says how far it got, so memory use does not depend on the
//! backlog. It needs no leadership, because committed changes are the same on every replica.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_cloud_migration::{CounterRange, JobTarget, WriteIncrementRequest, WriteIncrementResponse};
use flotilla_dump::{IncrementObject, ShardRows};
use flotilla_env::Environment;
use flotilla_node_data::replica::{HostedReplica, Replicas};
use flotilla_objstore::{ObjstoreError, Target, WriteMode};
use flotilla_proto::kv_v1::{Code, Reply, Row};
use flotilla_resources::memory::Share;
use flotilla_resources::resource::{Permit, Resource};
use flotilla_shardkv::ChangedRows;
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::shares::UNMETERED;
use flotilla_types::{EngineError, ShardId};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::dumper::run_blocking;
use crate::target;

/// The size of the events that are read at once. Within them, only the last value of a row is kept.
const PAGE_BYTES: usize = 2 << 20;
/// The memory of the rows at which an object is closed, if the memory budget allows it.
const OBJECT_BYTES_MAX: usize = 8 << 20;
/// The copies of an object that can exist at a time: its rows, and its bytes before and after compression.
const OBJECT_COPIES: usize = 3;
/// The number of full pages at which an object is closed, however few rows they leave.
const FULL_PAGES_MAX: usize = 16;
/// The number of concurrent calls: one of the controller's leader, and one that has timed out.
const CALLS_MAX: usize = 2;

/// The server side of `WriteIncrement`.
pub struct IncrementWriter {
    calls: Arc<Semaphore>,
    /// The target of the last upload if it succeeded, which is kept for its connections.
    target: Mutex<Option<(JobTarget, Target)>>,
}

/// The resources of one call.
struct CallPermit {
    /// The memory of the rows at which its object is closed.
    object_bytes: usize,
    _memory: Permit,
    _call: OwnedSemaphorePermit,
}

impl Default for IncrementWriter {
    fn default() -> Self {
        Self { calls: Arc::new(Semaphore::new(CALLS_MAX)), target: Mutex::default() }
    }
}

impl IncrementWriter {
    /// Uploads the first part of the requested changes that this node has.
    ///
    /// # Errors
    /// Fails if the request is invalid, the node is busy, or the read or the upload fails.
    pub async fn write(
        &self,
        env: &Environment,
        replicas: &Replicas,
        request: WriteIncrementRequest,
    ) -> Result<WriteIncrementResponse, Status> {
        let WriteIncrementRequest { target: location, chain, point, ranges } = request;
        let location = location.unwrap_or_default();
        location.validate().map_err(|refusal| Status::invalid_argument(refusal.message))?;
        if !ranges.is_sorted_by(|a, b| a.shard < b.shard) || ranges.iter().any(|it| it.shard >= SHARDS_MAX) {
            let message = format!("ranges: name shards below {SHARDS_MAX}, once each and in ascending order");
            return Err(Status::invalid_argument(message));
        }
        let permit = self.admit(env.memory.pool(Share::Backups)).ok_or_else(|| {
            Status::resource_exhausted(
                "this node already writes as many increments as its memory allows; retry",
            )
        })?;
        let replicas = replicas.clone();
        // The permit goes along, because the work continues if the call is cancelled.
        let work = move || (pack(&replicas, ranges, permit.object_bytes), permit);
        let (packed, _permit) = run_blocking(work).await;
        let (response, object) = packed.map_err(Status::unavailable)?;
        if let Some((object, bytes)) = object {
            let uploaded = self.upload(env, location, &object.key(chain, point), bytes.into()).await;
            uploaded.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(response)
    }

    /// Charges a call to `pool`. A single call is always admitted, because a cutover may be waiting for it.
    fn admit(&self, pool: &Resource) -> Option<CallPermit> {
        let call = self.calls.clone().try_acquire_owned().ok()?;
        // The last page can exceed the size of the object.
        let copy_bytes = (pool.usable() / OBJECT_COPIES).clamp(2 * PAGE_BYTES, OBJECT_BYTES_MAX + PAGE_BYTES);
        let bytes = OBJECT_COPIES * copy_bytes;
        let is_single = self.calls.available_permits() == CALLS_MAX - 1;
        let memory = if is_single {
            pool.force_acquire(UNMETERED, bytes)
        } else {
            pool.try_acquire(UNMETERED, bytes).ok()?
        };
        Some(CallPermit { object_bytes: copy_bytes - PAGE_BYTES, _memory: memory, _call: call })
    }

    async fn upload(
        &self,
        env: &Environment,
        location: JobTarget,
        key: &str,
        bytes: Bytes,
    ) -> Result<(), ObjstoreError> {
        let cached = self.target.lock().take();
        let target = match cached {
            Some((cached, target)) if cached == location => target,
            _ => target::open(env, location.clone())?,
        };
        target.put(key, bytes, WriteMode::Overwrite).await?;
        *self.target.lock() = Some((location, target));
        Ok(())
    }
}

/// A response, and the object that must be uploaded before it is sent.
type Packed = (WriteIncrementResponse, Option<(IncrementObject, Vec<u8>)>);

fn pack(replicas: &Replicas, mut ranges: Vec<CounterRange>, bytes_max: usize) -> Result<Packed, String> {
    let mut packer = Packer { bytes_max, ..Packer::default() };
    for (_, hosted) in replicas.all() {
        let HostedReplica::Shards(group) = hosted else { continue };
        let machine = group.machine();
        let is_served = |range: &CounterRange| machine.refuse_unless_serving(ShardId(range.shard)).is_none();
        if packer.is_full() || !ranges.iter().any(is_served) {
            continue;
        }
        // Opening a view delays the group's writes, so all its shards share one.
        let added = group.with_scan_view(|kv, rows| {
            packer
                .add(&ranges, |it| kv.changed_rows(rows, ShardId(it.shard), it.after, it.through, PAGE_BYTES))
        });
        added.map_err(|error| error.to_string())?;
        // After a move, a lagging replica of the source and one of the target both serve the shard.
        ranges.retain(|range| !packer.written.contains_key(&range.shard));
    }
    packer.finish().map_err(|error| error.to_string())
}

/// Collects the rows of one object.
#[derive(Default)]
struct Packer {
    pages: Vec<ShardRows>,
    /// By shard, the changes that `pages` cover.
    written: BTreeMap<u32, CounterRange>,
    bytes: usize,
    bytes_max: usize,
    full_pages: usize,
    is_compacted: bool,
}

impl Packer {
    fn is_full(&self) -> bool {
        self.bytes >= self.bytes_max || self.full_pages >= FULL_PAGES_MAX
    }

    /// Reads from the start of each range until the object is full. Skips a range that `read` refuses.
    fn add(
        &mut self,
        ranges: &[CounterRange],
        read: impl Fn(CounterRange) -> Result<Result<ChangedRows, Reply>, EngineError>,
    ) -> Result<(), EngineError> {
        let memory = |row: &Row| size_of::<Row>() + row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
        for range in ranges {
            let mut after = range.after;
            while after < range.through && !self.is_full() {
                let page = match read(CounterRange { after, ..*range })? {
                    Ok(page) => page,
                    Err(refusal) => {
                        self.is_compacted |= refusal.code() == Code::Compacted;
                        break;
                    }
                };
                after = page.through;
                self.written.insert(range.shard, CounterRange { through: after, ..*range });
                self.bytes += page.rows.iter().map(memory).sum::<usize>();
                self.full_pages += usize::from(after < range.through);
                if !page.rows.is_empty() {
                    self.pages.push(ShardRows { shard: range.shard, rows: page.rows });
                }
            }
        }
        Ok(())
    }

    fn finish(self) -> std::io::Result<Packed> {
        let mut response = WriteIncrementResponse { compacted: self.is_compacted, ..Default::default() };
        if self.is_compacted {
            return Ok((response, None));
        }
        response.written = self.written.into_values().collect();
        if self.pages.is_empty() {
            return Ok((response, None));
        }
        let (object, bytes) = IncrementObject::encode(self.pages)?;
        response.blake3 = Bytes::copy_from_slice(&object.blake3.0);
        response.length = object.length;
        response.shards.clone_from(&object.shards);
        Ok((response, Some((object, bytes))))
    }
}

#[cfg(test)]
mod tests {
    use flotilla_resources::memory::{MemoryBudget, Pressure};

    use super::*;

    fn range(shard: u32, through: u64) -> CounterRange {
        CounterRange { shard, after: 0, through }
    }

    /// Packs from shards that have one row of `value_bytes` in each page and one page for each version.
    fn pack_rows(ranges: &[CounterRange], value_bytes: usize) -> Packed {
        let read = |range: CounterRange| {
            let rows = vec![Row { value: Some(vec![0; value_bytes].into()), ..Row::default() }];
            Ok(match range.shard {
                1 => Err(Reply::refused(Code::WrongGroup, "moved")),
                9 => Err(Reply::refused(Code::Compacted, "dropped")),
                _ => Ok(ChangedRows { rows, through: range.after + 1 }),
            })
        };
        let mut packer = Packer { bytes_max: OBJECT_BYTES_MAX, ..Packer::default() };
        packer.add(ranges, read).expect("the reads succeed");
        packer.finish().expect("the object is small")
    }

    #[test]
    fn one_call_does_bounded_work_on_any_backlog() {
        let ranges = [range(0, 1), range(1, 1), range(2, u64::MAX), range(3, 1)];
        assert_eq!(pack_rows(&ranges, PAGE_BYTES).0.written, [range(0, 1), range(2, 3)]);
        assert_eq!(pack_rows(&ranges, 1).0.written, [range(0, 1), range(2, FULL_PAGES_MAX as u64)]);
    }

    #[test]
    fn calls_stay_within_the_memory_budget_and_one_is_always_admitted() {
        for (limit_mib, pressure, calls, object_mib) in
            [(4096, Pressure::Normal, 2, 8), (256, Pressure::Normal, 1, 3), (256, Pressure::Critical, 1, 2)]
        {
            let budget = MemoryBudget::new(limit_mib << 20);
            budget.set_pressure(pressure);
            let pool = budget.pool(Share::Backups);
            let writer = IncrementWriter::default();
            let permits: Vec<_> = (0..3).filter_map(|_| writer.admit(pool)).collect();
            assert_eq!((permits.len(), permits[0].object_bytes >> 20), (calls, object_mib));
            assert!((permits[0].object_bytes..=pool.capacity()).contains(&pool.used()));
        }
    }

    #[test]
    fn dropped_changes_are_reported_instead_of_an_object() {
        let (response, object) = pack_rows(&[range(0, 1), range(9, 1)], 1);
        assert!(response.compacted && response.written.is_empty() && object.is_none());
    }
}
