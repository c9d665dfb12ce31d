//! Random requests over a few keys and leases, so that they often meet. Some are malformed.

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_etcd_messages::rpc::compare::TargetUnion;
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// etcd's sort keeps the order of equal keys only up to 12 of them.
const KEYS: [&[u8]; 10] = [b"\0", b"a", b"a\0", b"a/1", b"a/2", b"a0", b"b", b"c", b"\xff", &[0xff; 12]];

pub(super) struct Generator {
    random: StdRng,
    /// The latest revision in a reply.
    pub(super) revision: i64,
    /// Whether the current transaction may delete. Its puts then keep no value and no lease, because etcd
    /// crashes if the same transaction has deleted their key.
    may_delete: bool,
    /// The revisions that may change a key twice. etcd loses one of those changes if it compacts there.
    fragile: BTreeSet<i64>,
}

impl Generator {
    pub(super) fn new(seed: u64) -> Self {
        Self { random: StdRng::seed_from_u64(seed), revision: 1, may_delete: false, fragile: BTreeSet::new() }
    }

    pub(super) fn below(&mut self, end: i32) -> i32 {
        self.random.random_range(0..end)
    }

    pub(super) fn one_in(&mut self, count: i32) -> bool {
        self.below(count) == 0
    }

    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.random_range(0..choices.len())]
    }

    fn key(&mut self) -> Bytes {
        if self.one_in(150) { Bytes::new() } else { self.pick(&KEYS).into() }
    }

    fn range_end(&mut self) -> Bytes {
        match self.below(4) {
            0 => Bytes::from_static(b"\0"),
            1 => self.key(),
            _ => Bytes::new(),
        }
    }

    fn value(&mut self) -> Bytes {
        self.pick(&["", "x", "xx", "y", "z"]).into()
    }

    pub(super) fn lease(&mut self) -> i64 {
        self.pick(&[1, 2, i64::MAX, -1])
    }

    /// Returns a revision, which is usually a recent one.
    fn any_revision(&mut self) -> i64 {
        match self.below(20) {
            0 => self.pick(&[i64::MIN, -2, -1, 0, 1, i64::MAX]),
            1..5 => self.revision - i64::from(self.below(60)),
            _ => self.revision + 1 - i64::from(self.below(10)),
        }
    }

    fn rarely_revision(&mut self, one_in: i32) -> i64 {
        if self.one_in(one_in) { self.any_revision() } else { 0 }
    }

    pub(super) fn compaction(&mut self) -> i64 {
        loop {
            let revision = self.any_revision();
            if !self.fragile.contains(&revision) {
                return revision;
            }
        }
    }

    pub(super) fn range(&mut self) -> RangeRequest {
        let is_whole = self.one_in(3);
        RangeRequest {
            key: if is_whole { KEYS[0].into() } else { self.key() },
            range_end: if is_whole { KEYS[0].into() } else { self.range_end() },
            limit: self.pick(&[0, 0, 0, 1, 2, 3, -1, i64::MAX]),
            revision: self.rarely_revision(3),
            sort_order: self.below(3),
            sort_target: self.below(5),
            // A stale read may differ.
            serializable: false,
            keys_only: self.one_in(5),
            count_only: self.one_in(10),
            min_mod_revision: self.rarely_revision(12),
            max_mod_revision: self.rarely_revision(12),
            min_create_revision: self.rarely_revision(12),
            max_create_revision: self.rarely_revision(12),
        }
    }

    pub(super) fn put(&mut self) -> PutRequest {
        let ignore_value = !self.may_delete && self.one_in(6);
        let ignore_lease = !self.may_delete && self.one_in(6);
        PutRequest {
            key: self.key(),
            value: if ignore_value && !self.one_in(8) { Bytes::new() } else { self.value() },
            lease: if self.one_in(if ignore_lease { 8 } else { 4 }) { self.lease() } else { 0 },
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease,
        }
    }

    pub(super) fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest { key: self.key(), range_end: self.range_end(), prev_kv: self.one_in(2) }
    }

    fn compare(&mut self) -> Compare {
        // The last operator and the last target are unknown ones.
        let result = if self.one_in(50) { 4 } else { self.below(4) };
        let target = if self.one_in(50) { 5 } else { self.below(5) };
        let target_union = match if self.one_in(10) { self.below(6) } else { target } {
            0 => Some(TargetUnion::Version(self.below(4).into())),
            1 => Some(TargetUnion::CreateRevision(self.rarely_revision(2))),
            2 => Some(TargetUnion::ModRevision(self.any_revision())),
            3 => Some(TargetUnion::Value(self.value())),
            4 => Some(TargetUnion::Lease(if self.one_in(2) { self.lease() } else { 0 })),
            _ => None,
        };
        Compare { result, target, key: self.key(), range_end: self.range_end(), target_union }
    }

    pub(super) fn txn(&mut self) -> TxnRequest {
        self.may_delete = self.one_in(2);
        if self.may_delete {
            self.fragile.insert(self.revision + 1);
        }
        let txn = self.nested_txn(2);
        self.may_delete = false;
        txn
    }

    fn nested_txn(&mut self, levels: u32) -> TxnRequest {
        let compares = if self.one_in(60) { 122 + self.below(10) } else { self.below(3) };
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: self.ops(levels),
            failure: self.ops(levels),
        }
    }

    fn ops(&mut self, levels: u32) -> Vec<RequestOp> {
        (0..self.below(4)).map(|_| RequestOp { request: self.op(levels) }).collect()
    }

    fn op(&mut self, levels: u32) -> Option<Request> {
        match self.below(200) {
            0 => None,
            1..40 if levels > 0 => Some(Request::RequestTxn(self.nested_txn(levels - 1))),
            40..80 if self.may_delete => Some(Request::RequestDeleteRange(self.delete())),
            80..150 => Some(Request::RequestPut(self.put())),
            _ => Some(Request::RequestRange(self.range())),
        }
    }

    /// Returns a watcher that starts at an existing revision, or at an invalid one.
    pub(super) fn watcher(&mut self) -> WatchCreateRequest {
        WatchCreateRequest {
            key: self.key(),
            range_end: self.range_end(),
            start_revision: self.any_revision().min(self.revision),
            filters: (0..2).filter(|_| self.one_in(6)).collect(),
            prev_kv: !self.one_in(4),
            watch_id: self.pick(&[0, 7]),
            ..WatchCreateRequest::default()
        }
    }
}
