//! Builds the requests of the etcd clients.

use bytes::Bytes;
use flotilla_env::Rng;
use flotilla_etcd_messages::rpc::compare::{CompareResult, CompareTarget, TargetUnion};
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// The keys that the writers share. All keyspaces have the same ones.
const KEYS: [&str; 8] = ["a0", "a1", "a2", "a3", "b0", "b1", "b2", "b3"];
/// The `key` and the `range_end` of all keys.
pub(super) const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
const NESTING_MAX: u32 = 2;

/// Returns a transaction of one operation.
pub(super) fn single(request: Request) -> TxnRequest {
    TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
}

pub(super) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() })
}

pub(super) fn delete(key: impl Into<Bytes>) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() })
}

/// Draws a `key` and a `range_end`: one of the writers' keys, some of them, or all keys.
pub(super) fn random_range(rng: &Rng) -> (Bytes, Bytes) {
    let key = Bytes::from(KEYS[rng.index(KEYS.len())]);
    match rng.below(4) {
        0 => (key, Bytes::new()),
        1 => (key, "c".into()),
        2 => ("a".into(), "b".into()),
        _ => (ALL_KEYS, ALL_KEYS),
    }
}

/// Draws one request. Every value is unique, and no key is written twice.
pub(super) struct Generator<'a> {
    rng: &'a Rng,
    /// A recent revision.
    revision: i64,
    /// A recent lease, which may have ended, or 0.
    lease: i64,
    unwritten: Vec<&'static str>,
}

impl<'a> Generator<'a> {
    pub fn new(rng: &'a Rng, revision: i64, lease: i64) -> Self {
        let mut unwritten = KEYS.to_vec();
        rng.shuffle(&mut unwritten);
        Self { rng, revision, lease, unwritten }
    }

    pub fn request(mut self) -> TxnRequest {
        match self.rng.below(20) {
            0 => single(Request::RequestDeleteRange(DeleteRangeRequest {
                key: KEYS[self.rng.index(KEYS.len())].into(),
                range_end: "c".into(),
                prev_kv: self.rng.permille(500),
            })),
            1..=3 => single(self.range(self.old_revision(30))),
            4..=10 => self.txn(0),
            _ => single(self.operation(NESTING_MAX)),
        }
    }

    fn old_revision(&self, age_max: u64) -> i64 {
        (self.revision - self.rng.below(age_max) as i64).max(1)
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        let compare = (0..self.rng.range(0, 2)).map(|_| self.compare()).collect();
        let mut branch = |count| -> Vec<RequestOp> {
            (0..count).map(|_| RequestOp { request: Some(self.operation(depth)) }).collect()
        };
        TxnRequest { compare, success: branch(2), failure: branch(1) }
    }

    fn compare(&self) -> Compare {
        use CompareResult::{Equal, Greater, Less, NotEqual};
        let (key, range_end) = match self.rng.permille(200) {
            true => random_range(self.rng),
            false => (KEYS[self.rng.index(KEYS.len())].into(), Bytes::new()),
        };
        let (result, target, value) = match self.rng.below(6) {
            0 => (Equal, CompareTarget::Create, TargetUnion::CreateRevision(0)),
            1 => (Greater, CompareTarget::Version, TargetUnion::Version(1)),
            2 => (Less, CompareTarget::Value, TargetUnion::Value("8".into())),
            3 => (NotEqual, CompareTarget::Lease, TargetUnion::Lease(0)),
            // A compare-and-swap: the key is unchanged since a recent revision.
            _ => (Less, CompareTarget::Mod, TargetUnion::ModRevision(self.old_revision(4) + 1)),
        };
        Compare { result: result.into(), target: target.into(), key, range_end, target_union: Some(value) }
    }

    fn operation(&mut self, depth: u32) -> Request {
        let choice = self.rng.below(10);
        if choice == 0 && depth < NESTING_MAX {
            return Request::RequestTxn(self.txn(depth + 1));
        }
        match self.unwritten.pop() {
            Some(key) if choice < 6 => Request::RequestPut(PutRequest {
                key: key.into(),
                value: format!("{:x}", self.rng.next_u64()).into(),
                lease: if self.rng.permille(250) { self.lease } else { 0 },
                prev_kv: self.rng.permille(300),
                ..PutRequest::default()
            }),
            Some(key) if choice < 8 => delete(key),
            _ => self.range(0),
        }
    }

    fn range(&self, revision: i64) -> Request {
        let (key, range_end) = random_range(self.rng);
        Request::RequestRange(RangeRequest {
            key,
            range_end,
            revision,
            limit: self.rng.one_of(&[0, 0, 2]) as i64,
            keys_only: self.rng.permille(100),
            count_only: self.rng.permille(100),
            ..RangeRequest::default()
        })
    }
}
