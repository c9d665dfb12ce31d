//! The limits of a keyspace. They decide the outcome of log entries, so a change needs a new cluster version.
//!
//! Together they keep every response below 8 MiB, so that it fits into a session and into a message.

const MIB: usize = 1024 * 1024;

/// The largest transaction or put, as in etcd.
pub const REQUEST_BYTES_MAX: usize = 3 * MIB / 2;
/// The most comparisons or operations in one list of a transaction, as in etcd. A nested transaction may have
/// what its parent's longest list leaves.
pub const TXN_OPS_MAX: usize = 128;
/// The shortest TTL of a lease, as in etcd. A shorter one is raised to it.
pub const LEASE_SECONDS_MIN: i64 = 2;
/// The longest TTL of a lease, as in etcd.
pub const LEASE_SECONDS_MAX: i64 = 9_000_000_000;

/// The longest key. With the prefix of its rows, it is within the limit of a stored key.
pub const KEY_BYTES_MAX: usize = 4000;
/// The most levels of transactions. Protobuf decoders refuse a response that is nested much deeper.
pub const TXN_DEPTH_MAX: usize = 32;
/// The most comparisons and operations of a transaction, including all nested ones.
pub const TXN_TOTAL_OPS_MAX: usize = 16 * 1024;
/// The most rows that one transaction reads.
pub const TXN_READ_ROWS_MAX: usize = 250_000;
/// The most ranges of keys that one transaction reads, compares or deletes. Single keys do not count, and a
/// large range counts once for each page.
pub const TXN_SCANS_MAX: usize = 1024;
/// The most bytes that one transaction reads.
pub const TXN_READ_BYTES_MAX: usize = 32 * MIB;
/// The most bytes of keys and values in the response to a transaction, which cannot be sent in pages.
pub const TXN_RESPONSE_BYTES_MAX: usize = 7 * MIB;
/// The most keys that one request deletes, and therefore the most keys of one lease.
pub const DELETED_KEYS_MAX: u64 = 100_000;
/// The most bytes of those keys, without their values.
pub const DELETED_KEY_BYTES_MAX: u64 = 7 * MIB as u64;
/// The largest request of an import.
pub const IMPORT_BYTES_MAX: usize = 4 * MIB;
/// The largest value that an import accepts. An event with two of them still fits into a response.
pub const IMPORT_VALUE_BYTES_MAX: usize = 5 * MIB / 2;
/// The most keys, events and leases in one request of an import.
pub const IMPORT_ITEMS_MAX: usize = 100_000;

/// The size at which a page of keys or events ends at the latest.
pub(crate) const PAGE_BYTES_MAX: usize = 2 * MIB;
/// The number of rows read at which a page ends.
pub(crate) const PAGE_READ_ROWS_MAX: usize = 16 * 1024;
/// The number of bytes read at which a page ends.
pub(crate) const PAGE_READ_BYTES_MAX: usize = 8 * MIB;
/// The most leases that one request lists or starts.
pub(crate) const PAGE_LEASES_MAX: usize = 2048;
/// The highest revision or version that a keyspace accepts from outside. It keeps them far from overflow.
pub(crate) const REVISION_MAX: i64 = 1 << 62;
