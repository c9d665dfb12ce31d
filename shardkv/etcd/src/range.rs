//! Ranges: a shard reads pages in key order, and a [`RangeReader`] filters, sorts and limits them.

use std::cmp::Ordering;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{Failure, Page, PageRequest};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::range_request::{SortOrder, SortTarget};
use flotilla_etcd_messages::rpc::{RangeRequest, RangeResponse, ResponseHeader};
use flotilla_types::mutants::{self, Mutant};

use crate::failure::Stop;
use crate::limits::{PAGE_BYTES_MAX, PAGE_READ_BYTES_MAX, PAGE_READ_ROWS_MAX};
use crate::store::{Store, Work};
use crate::validate::check_range;

/// The `range_end` of a range without an end.
pub(crate) const UNBOUNDED: &[u8] = b"\0";
/// The size of a `KeyValue` in memory, besides its key and its value. It is smaller when encoded.
const KV_OVERHEAD_BYTES: usize = 128;

/// Returns whether `candidate` is in etcd's range `key`, `range_end`. An empty end means `key` alone, and
/// one zero byte means all keys from `key` on.
pub fn contains(key: &[u8], range_end: &[u8], candidate: &[u8]) -> bool {
    match range_end {
        [] => candidate == key,
        UNBOUNDED => candidate >= key,
        _ => key <= candidate && candidate < range_end,
    }
}

pub(crate) fn kv_bytes(kv: &KeyValue) -> usize {
    KV_OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}

pub(crate) fn header_at(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader { revision, ..ResponseHeader::default() })
}

/// What a page of keys or events may still read and return.
pub(crate) struct PageBudget {
    start: Work,
    bytes: usize,
}

impl PageBudget {
    /// A `bytes_max` of 0 means as much as a page may have.
    pub(crate) fn new(store: &Store<'_>, bytes_max: u32) -> Self {
        let bytes = if bytes_max == 0 { PAGE_BYTES_MAX } else { PAGE_BYTES_MAX.min(bytes_max as usize) };
        Self { start: store.work(), bytes }
    }

    pub(crate) fn spend(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    pub(crate) fn is_spent(&self, store: &Store<'_>) -> bool {
        let work = store.work();
        self.bytes == 0
            || work.rows - self.start.rows >= PAGE_READ_ROWS_MAX
            || work.bytes - self.start.bytes >= PAGE_READ_BYTES_MAX
    }
}

impl Store<'_> {
    pub(crate) fn check_readable(&self, revision: i64) -> Result<(), Stop> {
        if revision > self.header.revision {
            return Err(Reason::FutureRevision.into());
        }
        if revision < self.header.compacted { Err(Reason::Compacted.into()) } else { Ok(()) }
    }

    pub(crate) fn page(&self, request: &PageRequest) -> Result<Page, Stop> {
        let revision = if request.revision > 0 { request.revision } else { self.header.revision };
        self.check_readable(revision)?;
        let mut budget = PageBudget::new(self, request.bytes_max);
        let mut page = Page::default();
        for entry in self.index(&request.key, &request.range_end) {
            let (key, newest) = entry?;
            if budget.is_spent(self) {
                page.next = key;
                break;
            }
            if !newest.is_live() && mutants::is_injected(Mutant::OldRangeMissesDeleted) {
                continue;
            }
            let Some(version) = self.version_at(newest, revision)? else { continue };
            page.count += 1;
            if (page.kvs.len() as u64) < request.keys_max {
                let value = if request.keys_only { Bytes::new() } else { self.value(&version)? };
                let kv = version.to_kv(key, value);
                budget.spend(kv_bytes(&kv));
                page.kvs.push(kv);
            }
        }
        Ok(page)
    }
}

/// Reads a range of any size as pages at one revision, and joins them. It does no I/O.
///
/// With a limit, it holds at most one page and twice that limit, in whatever order the range is sorted. Keys
/// that the order does not tell apart stay in ascending order.
#[derive(Debug)]
pub struct RangeReader {
    request: RangeRequest,
    /// The first key of the next page, or `None` after the last page.
    next: Option<Bytes>,
    /// The keyspace's revision at the first page, or 0 before it.
    revision: i64,
    kvs: Vec<KeyValue>,
    bytes: usize,
    count: i64,
}

impl RangeReader {
    /// Starts to read `request`.
    ///
    /// # Errors
    /// Returns the failure of a malformed request.
    pub fn new(request: RangeRequest) -> Result<Self, Failure> {
        check_range(&request)?;
        Ok(Self {
            next: Some(request.key.clone()),
            request,
            revision: 0,
            kvs: Vec::new(),
            bytes: 0,
            count: 0,
        })
    }

    /// Returns the request for the next page, or `None` if the range is complete.
    pub fn next_page(&self) -> Option<PageRequest> {
        let request = &self.request;
        let keys_max = match self.kept_max() {
            _ if request.count_only => 0,
            Some(max) if self.takes_first_keys() && (self.kvs.len() >= max || !self.has_filter()) => {
                max.saturating_sub(self.kvs.len()) as u64
            }
            _ => u64::MAX,
        };
        Some(PageRequest {
            key: self.next.clone()?,
            range_end: request.range_end.clone(),
            revision: if request.revision > 0 { request.revision } else { self.revision },
            keys_max,
            bytes_max: PAGE_BYTES_MAX as u32,
            keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        })
    }

    /// Adds the result of [`Self::next_page`]. `revision` is that of the keyspace in the same response.
    pub fn add(&mut self, page: Page, revision: i64) {
        if self.revision == 0 {
            self.revision = revision;
        }
        self.count += page.count;
        self.next = Some(page.next).filter(|next| !next.is_empty());
        // A key that outlives the others of its page must not keep the page's buffer alive.
        let is_selective = self.has_filter() || (self.kept_max().is_some() && !self.takes_first_keys());
        for mut kv in page.kvs {
            if self.passes_filters(&kv) {
                if is_selective {
                    kv.key = Bytes::copy_from_slice(&kv.key);
                    kv.value = Bytes::copy_from_slice(&kv.value);
                }
                self.bytes += kv_bytes(&kv);
                self.kvs.push(kv);
            }
        }
        if let Some(max) = self.kept_max().filter(|max| self.kvs.len() / 2 >= *max) {
            self.sort();
            self.kvs.truncate(max);
            self.bytes = self.kvs.iter().map(kv_bytes).sum();
        }
    }

    /// Returns the memory in bytes of the keys and values that the reader holds.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the response. Its header has only the revision, which is that of the first page.
    pub fn finish(mut self) -> RangeResponse {
        self.sort();
        let more = self.kept_max().is_some_and(|max| self.kvs.len() >= max);
        if more {
            self.kvs.truncate(self.request.limit as usize);
        }
        if self.request.keys_only {
            self.kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
        }
        RangeResponse { header: header_at(self.revision), kvs: self.kvs, more, count: self.count }
    }

    /// Returns one more than the limit, if there is one. That key shows that there are more.
    fn kept_max(&self) -> Option<usize> {
        usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0)?.checked_add(1)
    }

    /// Returns whether the result is among the first keys that pass the filters.
    fn takes_first_keys(&self) -> bool {
        match (self.request.sort_target(), self.request.sort_order()) {
            (SortTarget::Key, order) => order != SortOrder::Descend,
            // With a target but neither an order nor a filter, etcd applies the limit before it sorts.
            (_, order) => order == SortOrder::None && !self.has_filter(),
        }
    }

    fn has_filter(&self) -> bool {
        let request = &self.request;
        [request.min_mod_revision, request.max_mod_revision] != [0; 2]
            || [request.min_create_revision, request.max_create_revision] != [0; 2]
    }

    fn passes_filters(&self, kv: &KeyValue) -> bool {
        let request = &self.request;
        let is_within = |revision: i64, min: i64, max: i64| revision >= min && (max == 0 || revision <= max);
        is_within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
            && is_within(kv.create_revision, request.min_create_revision, request.max_create_revision)
    }

    fn sort(&mut self) {
        let is_descending = self.request.sort_order() == SortOrder::Descend;
        let compare: fn(&KeyValue, &KeyValue) -> Ordering = match self.request.sort_target() {
            SortTarget::Key if !is_descending => return,
            SortTarget::Key => |left, right| left.key.cmp(&right.key),
            SortTarget::Version => |left, right| left.version.cmp(&right.version),
            SortTarget::Create => |left, right| left.create_revision.cmp(&right.create_revision),
            SortTarget::Mod => |left, right| left.mod_revision.cmp(&right.mod_revision),
            SortTarget::Value => |left, right| left.value.cmp(&right.value),
        };
        self.kvs
            .sort_by(|left, right| if is_descending { compare(right, left) } else { compare(left, right) });
    }
}
