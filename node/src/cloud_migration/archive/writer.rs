//! Serves `WriteIncrement`: packs changed rows from this node's replicas into one object, and uploads it.
//!
//! A call does a bounded amount of work and says how far it got, so memory use does not depend on the
//! backlog. It needs no leadership, because committed changes are the same on every replica.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_cloud_migration::{CounterRange, Job, JobTarget, WriteIncrementRequest, WriteIncrementResponse};
use flotilla_dump::{IncrementObject, ShardRows};
use flotilla_env::Environment;
use flotilla_objstore::{ObjstoreError, Target, WriteMode};
use flotilla_proto::kv_v1::{Code, Row};
use flotilla_shardkv::ChangedRows;
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::{EngineError, ShardId};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::Status;

use crate::cloud_migration::dumper::run_blocking;
use crate::cloud_migration::target;
use crate::replica::{HostedReplica, Replicas};

/// The size of the events that are read at once. Within them, only the last value of a row is kept.
const PAGE_BYTES: usize = 2 << 20;
/// The memory of the rows at which an object is closed.
const OBJECT_BYTES: usize = 8 << 20;
/// The number of full pages at which an object is closed, however few rows they leave.
const FULL_PAGES_MAX: usize = 16;
/// The number of concurrent calls: one of the controller's leader, and one that has been given up.
const CALLS_MAX: usize = 2;

/// The server side of `WriteIncrement`.
pub struct IncrementWriter {
    calls: Arc<Semaphore>,
    /// The target of the last upload if it succeeded, which is kept for its connections.
    target: Mutex<Option<(JobTarget, Target)>>,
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
        let permit = self.calls.clone().try_acquire_owned().map_err(|_| {
            Status::resource_exhausted(format!("this node already writes {CALLS_MAX} increments; retry"))
        })?;
        let replicas = replicas.clone();
        // The permit goes along, because the work continues if the call is cancelled.
        let work = move || (pack(&ranges, |range| read_page(&replicas, range)), permit);
        let (packed, _permit) = run_blocking(work).await;
        let (response, object) = packed.map_err(Status::unavailable)?;
        if let Some((object, bytes)) = object {
            let uploaded = self.upload(env, location, &object.key(chain, point), bytes.into()).await;
            uploaded.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(response)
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
            _ => target::open(env, &Job { target: Some(location.clone()), ..Job::default() })?,
        };
        target.put(key, bytes, WriteMode::Overwrite).await?;
        *self.target.lock() = Some((location, target));
        Ok(())
    }
}

/// What this node has of the start of a range.
enum Page {
    Rows(ChangedRows),
    Compacted,
    /// No replica here serves the shard and has applied the whole range.
    Elsewhere,
}

fn read_page(replicas: &Replicas, range: CounterRange) -> Result<Page, EngineError> {
    let shard = ShardId(range.shard);
    for (_, hosted) in replicas.all() {
        let HostedReplica::Shards(group) = hosted else { continue };
        if group.machine().refuse_unless_serving(shard).is_some() {
            continue;
        }
        let CounterRange { after, through, .. } = range;
        match group.with_scan_view(|kv, rows| kv.changed_rows(rows, shard, after, through, PAGE_BYTES))? {
            Ok(page) => return Ok(Page::Rows(page)),
            Err(refusal) if refusal.code() == Code::Compacted => return Ok(Page::Compacted),
            Err(_) => {}
        }
    }
    Ok(Page::Elsewhere)
}

/// A response, and the object that must be uploaded before it is sent.
type Packed = (WriteIncrementResponse, Option<(IncrementObject, Vec<u8>)>);

/// Reads from the start of each range until an object is full.
fn pack(
    ranges: &[CounterRange],
    read: impl Fn(CounterRange) -> Result<Page, EngineError>,
) -> Result<Packed, String> {
    let memory = |row: &Row| size_of::<Row>() + row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
    let mut response = WriteIncrementResponse::default();
    let mut pages = Vec::new();
    let mut bytes = 0;
    let mut full_pages = 0;
    for range in ranges {
        let mut after = range.after;
        while after < range.through && bytes < OBJECT_BYTES && full_pages < FULL_PAGES_MAX {
            let page = match read(CounterRange { after, ..*range }).map_err(|error| error.to_string())? {
                Page::Rows(page) => page,
                Page::Elsewhere => break,
                Page::Compacted => {
                    return Ok((WriteIncrementResponse { compacted: true, ..Default::default() }, None));
                }
            };
            after = page.through;
            bytes += page.rows.iter().map(memory).sum::<usize>();
            full_pages += usize::from(after < range.through);
            if !page.rows.is_empty() {
                pages.push(ShardRows { shard: range.shard, rows: page.rows });
            }
        }
        if after > range.after {
            response.written.push(CounterRange { through: after, ..*range });
        }
    }
    if pages.is_empty() {
        return Ok((response, None));
    }
    let (object, bytes) = IncrementObject::encode(pages).map_err(|error| error.to_string())?;
    response.blake3 = Bytes::copy_from_slice(&object.blake3.0);
    response.length = object.length;
    response.shards.clone_from(&object.shards);
    Ok((response, Some((object, bytes))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(shard: u32, through: u64) -> CounterRange {
        CounterRange { shard, after: 0, through }
    }

    /// Packs from shards that have one row of `value_bytes` in each page and one page for each version.
    fn pack_rows(ranges: &[CounterRange], value_bytes: usize) -> Packed {
        let read = |range: CounterRange| {
            let rows = vec![Row { value: Some(vec![0; value_bytes].into()), ..Row::default() }];
            Ok(match range.shard {
                1 => Page::Elsewhere,
                9 => Page::Compacted,
                _ => Page::Rows(ChangedRows { rows, through: range.after + 1 }),
            })
        };
        pack(ranges, read).expect("the reads succeed")
    }

    #[test]
    fn one_call_does_bounded_work_on_any_backlog() {
        let ranges = [range(0, 1), range(1, 1), range(2, u64::MAX), range(3, 1)];
        assert_eq!(pack_rows(&ranges, PAGE_BYTES).0.written, [range(0, 1), range(2, 3)]);
        assert_eq!(pack_rows(&ranges, 1).0.written, [range(0, 1), range(2, FULL_PAGES_MAX as u64)]);
    }

    #[test]
    fn dropped_changes_are_reported_instead_of_an_object() {
        let (response, object) = pack_rows(&[range(0, 1), range(9, 1)], 1);
        assert!(response.compacted && response.written.is_empty() && object.is_none());
    }
}
