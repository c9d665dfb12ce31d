//! Transactions. As in etcd, all comparisons see the state before the transaction, including nested ones.
//! Then the chosen puts are checked, then the chosen ranges, and then the operations run in order.

use std::cmp::Ordering;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::compare::{CompareResult, CompareTarget, TargetUnion};
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::response_op::Response;
use flotilla_etcd_messages::rpc::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseOp, TxnRequest, TxnResponse,
};

use crate::failure::{Stop, limit};
use crate::layout::Version;
use crate::limits::{
    DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX, TXN_READ_BYTES_MAX, TXN_READ_ROWS_MAX, TXN_RESPONSE_BYTES_MAX,
    TXN_SCANS_MAX,
};
use crate::range::{RangeReader, header_at, kv_bytes};
use crate::store::Store;

/// The operations that the comparisons of a transaction have chosen.
struct Branch<'r> {
    succeeded: bool,
    ops: &'r [RequestOp],
    /// The branches of the transactions among `ops`.
    nested: Vec<Branch<'r>>,
}

impl Branch<'_> {
    /// Calls `visit` with the operations in the order in which they run.
    fn visit(&self, visit: &mut impl FnMut(&Request) -> Result<(), Stop>) -> Result<(), Stop> {
        let mut nested = self.nested.iter();
        requests(self.ops).try_for_each(|request| match request {
            Request::RequestTxn(_) => nested.next().map_or(Ok(()), |branch| branch.visit(visit)),
            _ => visit(request),
        })
    }
}

pub(crate) fn requests(ops: &[RequestOp]) -> impl Iterator<Item = &Request> {
    ops.iter().filter_map(|op| op.request.as_ref())
}

/// What a transaction has used of its limits, besides its reads.
#[derive(Default)]
struct Usage {
    response_bytes: usize,
    deleted_keys: u64,
    deleted_key_bytes: u64,
}

impl Usage {
    fn add_response(&mut self, kv: &KeyValue) -> Result<(), Stop> {
        self.response_bytes += kv_bytes(kv);
        if self.response_bytes > TXN_RESPONSE_BYTES_MAX {
            return Err(limit(format!(
                "the response would exceed {TXN_RESPONSE_BYTES_MAX} bytes, the limit for a transaction or a \
                 deletion: read large ranges outside of transactions, and delete them without prev_kv"
            )));
        }
        Ok(())
    }

    fn add_deletion(&mut self, key: &[u8]) -> Result<(), Stop> {
        self.deleted_keys += 1;
        self.deleted_key_bytes += key.len() as u64;
        if self.deleted_keys > DELETED_KEYS_MAX || self.deleted_key_bytes > DELETED_KEY_BYTES_MAX {
            return Err(limit(format!(
                "one request may delete at most {DELETED_KEYS_MAX} keys, whose names have at most \
                 {DELETED_KEY_BYTES_MAX} bytes in all: delete the range in parts"
            )));
        }
        Ok(())
    }
}

impl Store<'_> {
    pub(crate) fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse, Stop> {
        let branch = self.choose(request)?;
        branch.visit(&mut |request| {
            let Request::RequestPut(put) = request else { return Ok(()) };
            self.check_space()?;
            if (put.ignore_value || put.ignore_lease) && !self.newest(&put.key)?.is_some_and(|v| v.is_live())
            {
                return Err(Reason::KeyNotFound.into());
            }
            self.check_lease(put.lease)
        })?;
        branch.visit(&mut |request| match request {
            // Unlike a range by itself, this compares a negative revision with the compacted one.
            Request::RequestRange(range) if range.revision != 0 => self.check_readable(range.revision),
            _ => Ok(()),
        })?;
        let response = self.run_branch(&branch, &mut Usage::default())?;
        Ok(TxnResponse { header: header_at(self.header.revision), ..response })
    }

    pub(crate) fn plain_put(&mut self, request: &PutRequest) -> Result<TxnResponse, Stop> {
        self.check_space()?;
        self.check_lease(request.lease)?;
        let response = Some(Response::ResponsePut(self.put_key(request, &mut Usage::default())?));
        let header = header_at(self.header.revision);
        Ok(TxnResponse { header, succeeded: true, responses: vec![ResponseOp { response }] })
    }

    fn check_work(&self) -> Result<(), Stop> {
        let work = self.work();
        if work.scans > TXN_SCANS_MAX {
            return Err(limit(format!(
                "a transaction may read, compare or delete at most {TXN_SCANS_MAX} ranges of keys, including \
                 those of nested transactions: split it, or name single keys"
            )));
        }
        if work.rows > TXN_READ_ROWS_MAX || work.bytes > TXN_READ_BYTES_MAX {
            return Err(limit(format!(
                "a transaction or a deletion may read at most {TXN_READ_ROWS_MAX} rows and \
                 {TXN_READ_BYTES_MAX} bytes, including deleted keys that are not compacted yet: use smaller \
                 ranges, or read them outside of the transaction"
            )));
        }
        Ok(())
    }

    fn choose<'r>(&self, request: &'r TxnRequest) -> Result<Branch<'r>, Stop> {
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded = succeeded && self.holds(compare)?;
            self.check_work()?;
        }
        let ops = if succeeded { &request.success } else { &request.failure };
        let mut nested = Vec::new();
        for request in requests(ops) {
            if let Request::RequestTxn(txn) = request {
                nested.push(self.choose(txn)?);
            }
        }
        Ok(Branch { succeeded, ops, nested })
    }

    /// Returns whether `compare` holds for every key of its range. An empty range counts as one key whose
    /// numbers are all 0, and for which no comparison of the value holds.
    fn holds(&self, compare: &Compare) -> Result<bool, Stop> {
        let is_by_value = compare.target == i32::from(CompareTarget::Value);
        let mut is_empty = true;
        for entry in self.index(&compare.key, &compare.range_end) {
            let (_, version) = entry?;
            self.check_work()?;
            if version.is_live() {
                is_empty = false;
                let value = if is_by_value { self.value(&version)? } else { Bytes::new() };
                if !holds_for(compare, &version, &value) {
                    return Ok(false);
                }
            }
        }
        Ok(!is_empty || (!is_by_value && holds_for(compare, &Version::default(), &[])))
    }

    fn run_branch(&mut self, branch: &Branch<'_>, usage: &mut Usage) -> Result<TxnResponse, Stop> {
        let mut nested = branch.nested.iter();
        let mut responses = Vec::with_capacity(branch.ops.len());
        for request in requests(branch.ops) {
            let response = match request {
                Request::RequestRange(range) => Some(Response::ResponseRange(self.range(range, usage)?)),
                Request::RequestPut(put) => Some(Response::ResponsePut(self.put_key(put, usage)?)),
                Request::RequestDeleteRange(delete) => {
                    Some(Response::ResponseDeleteRange(self.delete_range(delete, usage)?))
                }
                Request::RequestTxn(_) => {
                    let response = nested.next().map(|branch| self.run_branch(branch, usage));
                    response.transpose()?.map(Response::ResponseTxn)
                }
            };
            self.check_work()?;
            responses.push(ResponseOp { response });
        }
        // etcd leaves the header of a nested transaction empty.
        Ok(TxnResponse { header: header_at(0), succeeded: branch.succeeded, responses })
    }

    fn range(&self, request: &RangeRequest, usage: &mut Usage) -> Result<RangeResponse, Stop> {
        let mut reader = RangeReader::new(request.clone())?;
        while let Some(page) = reader.next_page() {
            reader.add(self.page(&page)?, self.header.revision);
            self.check_work()?;
        }
        let response = reader.finish();
        response.kvs.iter().try_for_each(|kv| usage.add_response(kv))?;
        Ok(response)
    }

    fn put_key(&mut self, request: &PutRequest, usage: &mut Usage) -> Result<PutResponse, Stop> {
        let key = &request.key;
        let newest = self.newest(key)?;
        let current = newest.as_ref().filter(|version| version.is_live());
        if current.is_none() && (request.ignore_value || request.ignore_lease) {
            return Err(Reason::KeyNotFound.into());
        }
        let needed = current.filter(|_| request.prev_kv || request.ignore_value);
        let previous = needed.map(|version| self.kv(key, version)).transpose()?;
        let value = match &previous {
            Some(previous) if request.ignore_value => previous.value.clone(),
            _ => request.value.clone(),
        };
        let prev_kv = previous.filter(|_| request.prev_kv);
        prev_kv.iter().try_for_each(|kv| usage.add_response(kv))?;

        let old_lease = current.map_or(0, |current| current.lease);
        let position = self.next_position();
        let version = Version {
            position,
            create_revision: current.map_or(position.revision, |current| current.create_revision),
            version: current.map_or(0, |current| current.version) + 1,
            lease: if request.ignore_lease { old_lease } else { request.lease },
            ..Version::default()
        };
        self.change_lease(key, old_lease, version.lease)?;
        self.append(key, value, version, newest)?;
        Ok(PutResponse { header: header_at(position.revision), prev_kv })
    }

    fn delete_range(
        &mut self,
        request: &DeleteRangeRequest,
        usage: &mut Usage,
    ) -> Result<DeleteRangeResponse, Stop> {
        let mut found = Vec::new();
        let mut prev_kvs = Vec::new();
        for entry in self.index(&request.key, &request.range_end) {
            let (key, version) = entry?;
            self.check_work()?;
            if version.is_live() {
                usage.add_deletion(&key)?;
                if request.prev_kv {
                    let kv = self.kv(&key, &version)?;
                    usage.add_response(&kv)?;
                    prev_kvs.push(kv);
                }
                found.push((key, version));
            }
        }
        let deleted = found.len() as i64;
        found.into_iter().try_for_each(|(key, version)| self.delete_key(&key, version))?;
        Ok(DeleteRangeResponse { header: header_at(self.header.revision), deleted, prev_kvs })
    }
}

/// Compares one key. As in etcd, an operand of another target counts as 0, an unknown target as equal, and
/// an unknown operator as true.
fn holds_for(compare: &Compare, version: &Version, value: &[u8]) -> bool {
    use {CompareTarget as Target, TargetUnion as Operand};

    let (stored, operand) = match (Target::try_from(compare.target), &compare.target_union) {
        (Ok(Target::Version), Some(Operand::Version(operand))) => (version.version, *operand),
        (Ok(Target::Version), _) => (version.version, 0),
        (Ok(Target::Create), Some(Operand::CreateRevision(operand))) => (version.create_revision, *operand),
        (Ok(Target::Create), _) => (version.create_revision, 0),
        (Ok(Target::Mod), Some(Operand::ModRevision(operand))) => (version.position.revision, *operand),
        (Ok(Target::Mod), _) => (version.position.revision, 0),
        (Ok(Target::Lease), Some(Operand::Lease(operand))) => (version.lease, *operand),
        (Ok(Target::Lease), _) => (version.lease, 0),
        (Ok(Target::Value), Some(Operand::Value(operand))) => (value.cmp(operand) as i64, 0),
        (Ok(Target::Value), _) => (value.len() as i64, 0),
        (Err(_), _) => (0, 0),
    };
    let ordering = stored.cmp(&operand);
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering == Ordering::Equal,
        Ok(CompareResult::NotEqual) => ordering != Ordering::Equal,
        Ok(CompareResult::Greater) => ordering == Ordering::Greater,
        Ok(CompareResult::Less) => ordering == Ordering::Less,
        Err(_) => true,
    }
}
