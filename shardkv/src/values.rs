//! The encodings of the most frequently written rows: fixed big-endian layouts that start with a format byte.
//! Metadata rows use protobuf instead (see [`crate::state`]).

use bytes::Bytes;
use flotilla_types::keys::{generation_of, is_hidden};
use flotilla_types::limits::TXN_OPS_MAX;
use flotilla_types::shares::{Account, UNMETERED};
use flotilla_types::{EngineError, Wire};

use crate::api::{Code, Reply, RowKind, ValueType};
use crate::rows::Decoder;

/// The format byte. A value that starts with another byte is rejected.
const FORMAT: u8 = 1;
/// The format byte of a session row.
const FORMAT_SESSION: u8 = 2;
/// The format byte of a session row that has TTLs, or a value outside of a transaction.
const FORMAT_FULL: u8 = 3;
/// The bit of a stored code that holds [`OpResult::created`].
const CREATED_BIT: u8 = 0x80;
/// The bit of a stored code that says that the result stores [`OpResult::expires_at_ms`].
const EXPIRY_BIT: u8 = 0x40;
/// The bit of a stored code that says that the result stores [`OpResult::length`].
const LENGTH_BIT: u8 = 0x20;
/// The bits of a stored code, and of the format byte of a data row, that hold a [`ValueType`].
const TYPE_BITS: u8 = 0x1c;
/// The `value_len` that marks an absent value in a session row.
const NO_VALUE_LEN: u32 = u32::MAX;

/// The stored value of a client's key: `format(1) version(8) expires_at(8) value`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataRow {
    /// The shard's write counter at the key's last write other than a keep-alive.
    pub version: u64,
    /// The replicated time at which the key expires, or 0 if it never does.
    pub expires_at_ms: u64,
    /// The type of the value, which is stored in the format byte.
    pub value_type: ValueType,
    /// The client's value.
    pub value: Bytes,
}

impl DataRow {
    /// The size of the fields that precede the value.
    pub const HEADER_BYTES: usize = 17;

    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::HEADER_BYTES + self.value.len());
        out.push(FORMAT | type_bits(self.value_type));
        out.extend_from_slice(&self.version.to_be_bytes());
        out.extend_from_slice(&self.expires_at_ms.to_be_bytes());
        out.extend_from_slice(&self.value);
        out
    }

    /// Decodes a row without copying the value. Returns `None` if `bytes` is malformed or has an unknown
    /// format.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        Self::decode_header(bytes).map(|header| Self { value: bytes.slice(Self::HEADER_BYTES..), ..header })
    }

    /// Like [`Self::decode`], but leaves the value empty.
    pub(crate) fn decode_header(bytes: &Bytes) -> Option<Self> {
        let mut input = Decoder { bytes, offset: 0 };
        let first = input.byte().filter(|byte| byte & !TYPE_BITS == FORMAT)?;
        let value_type = type_from_bits(first)?;
        Some(Self { version: input.u64()?, expires_at_ms: input.u64()?, value_type, value: Bytes::new() })
    }

    /// Returns the generation of a collection's pages, or 0 if the row has none.
    pub fn generation(&self) -> u128 {
        self.generation_in(&self.value)
    }

    /// Like [`Self::generation`], for a header whose `value` is kept apart.
    pub(crate) fn generation_in(&self, value: &[u8]) -> u128 {
        if self.value_type.is_collection() { generation_of(value) } else { 0 }
    }

    /// Returns whether a dump at `time_ms` contains this row of `key`. It contains the expired rows that are
    /// responsible for pages, because nothing else would delete those after a restore.
    pub fn is_dumped(&self, key: &[u8], time_ms: u64) -> bool {
        !self.is_expired(time_ms) || self.generation() != 0 || is_hidden(key)
    }

    /// Converts the expiry time from a replicated time that is `offset_ms` ahead of Unix time.
    pub(crate) fn in_unix_time(mut self, offset_ms: u64) -> Self {
        if self.expires_at_ms != 0 {
            self.expires_at_ms = self.expires_at_ms.saturating_sub(offset_ms).max(1);
        }
        self
    }

    /// Returns whether the key has expired at `time_ms`.
    pub fn is_expired(&self, time_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= time_ms
    }

    /// Returns the reply to a get at `time_ms`, when the key must not have expired. `offset_ms` is by how
    /// much the shard's replicated time is ahead of Unix time.
    pub(crate) fn read_at(&self, time_ms: u64, offset_ms: u64) -> Reply {
        Reply {
            value: Some(self.value.clone()),
            value_type: self.value_type.into(),
            version: self.version,
            ttl_ms: self.expires_at_ms.saturating_sub(time_ms),
            expires_at_ms: self.expires_at_ms.saturating_sub(offset_ms),
            ..Reply::ok()
        }
    }
}

/// A session: the last write of one lane and its reply. The layout is:
///
/// ```text
/// format(1) fingerprint(4) seq(8) issued_at(8) code(1) version(8) results_len(2)
///     { code(1) version(8) value_len(4) value }* [account(8)]
/// ```
///
/// Format 3 is used only if the reply does not fit that layout. It adds `value_len(4) value` after the first
/// version, and `ttl(8)` after every value.
///
/// In every format, a result ends with `expires_at(8)` and `length(8)` if they are not 0. A bit of its code
/// marks each of them.
///
/// More than 32,768 results are *packed*: the row has a single one with the code `CompareFailed`, which no
/// operation of a transaction has, and whose value is the encoded reply. Dumps thus keep their format.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SessionRow {
    /// The sequence number of the lane's last write to this shard.
    pub seq: u64,
    /// The highest `issued_at_ms` of the lane's writes. The row is live while this is above the session
    /// floor.
    pub issued_at_ms: u64,
    /// The fingerprint of the last write's operation.
    pub fingerprint: u32,
    /// The result of the last write.
    pub result: OpResult,
    /// The result of each operation, if the last write was a transaction.
    pub results: Vec<OpResult>,
    /// The account whose share the row takes. It is not stored if it is [`UNMETERED`].
    pub account: Account,
}

/// The stored result of one operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpResult {
    /// `Ok`, `NoKey` or `CompareFailed`.
    pub code: Code,
    /// The version in the reply.
    pub version: u64,
    /// The value that an increment, or a get inside a transaction, returned, or a keyspace's response.
    pub value: Option<Bytes>,
    /// The type of that value.
    pub value_type: ValueType,
    /// The remaining TTL in the reply.
    pub ttl_ms: u64,
    /// Whether the operation created its key.
    pub created: bool,
    /// The key's expiry time in the reply, as Unix milliseconds.
    pub expires_at_ms: u64,
    /// The value's length in the reply to an append.
    pub length: u64,
}

/// Which of its value and its TTL an encoded [`OpResult`] includes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ResultFields {
    /// The write's own result, unless the row has the full format.
    Neither,
    /// The result of a transaction's operation, unless the row has the full format.
    Value,
    /// Every result of a row in the full format.
    ValueAndTtl,
}

impl OpResult {
    fn from_reply(reply: &Reply) -> Self {
        let Reply { version, ttl_ms, created, expires_at_ms, length, .. } = *reply;
        let code = reply.code();
        let value = reply.value.clone();
        Self { code, version, value, value_type: reply.value_type(), ttl_ms, created, expires_at_ms, length }
    }

    fn into_reply(self) -> Reply {
        let Self { code, version, value, value_type, ttl_ms, created, expires_at_ms, length } = self;
        let code = code.into();
        let value_type = value_type.into();
        Reply { code, version, value, value_type, ttl_ms, created, expires_at_ms, length, ..Reply::default() }
    }

    fn encode(&self, out: &mut Vec<u8>, fields: ResultFields) {
        let bit = |bit: u8, is_set: bool| if is_set { bit } else { 0 };
        let optional = bit(EXPIRY_BIT, self.expires_at_ms != 0) | bit(LENGTH_BIT, self.length != 0);
        out.push(
            code_byte(self.code) | type_bits(self.value_type) | bit(CREATED_BIT, self.created) | optional,
        );
        out.extend_from_slice(&self.version.to_be_bytes());
        if fields != ResultFields::Neither {
            let value = self.value.as_deref();
            let len =
                value.map_or(NO_VALUE_LEN, |v| u32::try_from(v.len()).expect("a value has at most 9 MiB"));
            out.extend_from_slice(&len.to_be_bytes());
            out.extend_from_slice(value.unwrap_or_default());
        }
        if fields == ResultFields::ValueAndTtl {
            out.extend_from_slice(&self.ttl_ms.to_be_bytes());
        }
        for number in [self.expires_at_ms, self.length].into_iter().filter(|number| *number != 0) {
            out.extend_from_slice(&number.to_be_bytes());
        }
    }

    fn decode(input: &mut Decoder<'_>, fields: ResultFields) -> Option<Self> {
        let byte = input.byte()?;
        let version = input.u64()?;
        let code = code_from_byte(byte & !(CREATED_BIT | EXPIRY_BIT | LENGTH_BIT | TYPE_BITS))?;
        let value_type = type_from_bits(byte)?;
        let len = if fields == ResultFields::Neither { NO_VALUE_LEN } else { input.u32()? };
        let value = if len == NO_VALUE_LEN { None } else { Some(input.slice(len as usize)?) };
        let ttl_ms = if fields == ResultFields::ValueAndTtl { input.u64()? } else { 0 };
        let mut optional =
            |bit: u8| if byte & bit == 0 { Some(0) } else { input.u64().filter(|number| *number != 0) };
        let expires_at_ms = optional(EXPIRY_BIT)?;
        let length = optional(LENGTH_BIT)?;
        let created = byte & CREATED_BIT != 0;
        Some(Self { code, version, value, value_type, ttl_ms, created, expires_at_ms, length })
    }
}

impl SessionRow {
    /// The size of the key (client and lane) plus the value of a session without a transaction's results.
    pub const TYPICAL_BYTES: usize = 12 + 32;

    /// The size of a transaction's results, or of a keyspace's response, that counts as one more session.
    pub const WEIGHT_BYTES: usize = 16 * 1024;

    /// Returns for how many further sessions the row counts because of its size. It is 0 for most rows.
    pub fn extra_weight(&self) -> u64 {
        extra_weight(self.result.value.as_ref(), self.results.iter().map(|result| &result.value))
    }

    /// Returns the size that [`Self::extra_weight`] stands for.
    pub(crate) fn extra_bytes(&self) -> usize {
        self.extra_weight() as usize * Self::WEIGHT_BYTES
    }

    /// Returns the session row that records `reply` for write `seq`.
    pub fn from_reply(seq: u64, issued_at_ms: u64, fingerprint: u32, reply: &Reply) -> Self {
        let results = if reply.results.len() > TXN_OPS_MAX {
            let value = Some(reply.to_bytes());
            vec![OpResult { code: Code::CompareFailed, value, ..OpResult::from_reply(&Reply::ok()) }]
        } else {
            reply.results.iter().map(OpResult::from_reply).collect()
        };
        Self {
            seq,
            issued_at_ms,
            fingerprint,
            result: OpResult::from_reply(reply),
            results,
            account: UNMETERED,
        }
    }

    /// Rebuilds the recorded reply, to answer a retry.
    pub fn into_reply(self) -> Reply {
        if let [OpResult { code: Code::CompareFailed, value: Some(packed), .. }] = &self.results[..]
            && let Ok(Reply { results, .. }) = Reply::decode_from(packed.clone())
        {
            return Reply { results, ..self.result.into_reply() };
        }
        let results = self.results.into_iter().map(OpResult::into_reply).collect();
        Reply { results, ..self.result.into_reply() }
    }

    /// Encodes the row.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32 + self.results.len() * 13);
        let is_full = self.format() == FORMAT_FULL;
        out.push(self.format());
        out.extend_from_slice(&self.fingerprint.to_be_bytes());
        out.extend_from_slice(&self.seq.to_be_bytes());
        out.extend_from_slice(&self.issued_at_ms.to_be_bytes());
        let fields = if is_full { ResultFields::ValueAndTtl } else { ResultFields::Neither };
        self.result.encode(&mut out, fields);
        let len = u16::try_from(self.results.len()).expect("more than 32,768 results are packed");
        out.extend_from_slice(&len.to_be_bytes());
        let op_fields = if is_full { ResultFields::ValueAndTtl } else { ResultFields::Value };
        self.results.iter().for_each(|result| result.encode(&mut out, op_fields));
        if self.account != UNMETERED {
            out.extend_from_slice(&self.account.to_be_bytes());
        }
        out
    }

    /// Decodes a row. Returns `None` if `bytes` is malformed or has an unknown format.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = Decoder { bytes, offset: 0 };
        let format = input.byte()?;
        let fingerprint = input.u32()?;
        let seq = input.u64()?;
        let issued_at_ms = input.u64()?;
        let is_full = format == FORMAT_FULL;
        let fields = if is_full { ResultFields::ValueAndTtl } else { ResultFields::Neither };
        let result = OpResult::decode(&mut input, fields)?;
        let len = input.u16()?;
        let op_fields = if is_full { ResultFields::ValueAndTtl } else { ResultFields::Value };
        let results = (0..len).map(|_| OpResult::decode(&mut input, op_fields)).collect::<Option<_>>()?;
        let account =
            if input.is_exhausted() { UNMETERED } else { input.u64().filter(|it| *it != UNMETERED)? };
        let row = Self { seq, issued_at_ms, fingerprint, result, results, account };
        (input.is_exhausted() && row.format() == format).then_some(row)
    }

    fn format(&self) -> u8 {
        let has_ttl = self.result.ttl_ms != 0 || self.results.iter().any(|result| result.ttl_ms != 0);
        if has_ttl || self.result.value.is_some() { FORMAT_FULL } else { FORMAT_SESSION }
    }
}

/// Returns [`SessionRow::extra_weight`] for a reply with the value `own`, and results with these `values`.
pub(crate) fn extra_weight<'v>(own: Option<&Bytes>, values: impl Iterator<Item = &'v Option<Bytes>>) -> u64 {
    const RESULT_BYTES: usize = 13;
    let bytes: usize = values.map(|value| RESULT_BYTES + value.as_ref().map_or(0, Bytes::len)).sum();
    ((own.map_or(0, Bytes::len) + bytes) / SessionRow::WEIGHT_BYTES) as u64
}

/// A change-log entry, which names a changed row: `format(1) kind(1) bytes(4) key`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeRow {
    /// Whether a data row or a session row changed.
    pub kind: RowKind,
    /// The approximate size of the row in a chunk, used to estimate the backlog.
    pub bytes: u32,
    /// The row's key, without the shard prefix.
    pub key: Bytes,
}

impl ChangeRow {
    /// Encodes the entry.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(6 + self.key.len());
        out.extend_from_slice(&[FORMAT, self.kind as u8]);
        out.extend_from_slice(&self.bytes.to_be_bytes());
        out.extend_from_slice(&self.key);
        out
    }

    /// Decodes an entry. Returns `None` if `bytes` is malformed or has an unknown format.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        let mut input = Decoder { bytes, offset: 0 };
        if input.byte()? != FORMAT {
            return None;
        }
        let kind = RowKind::try_from(i32::from(input.byte()?)).ok()?;
        Some(Self { kind, bytes: input.u32()?, key: input.rest() })
    }
}

/// Decodes a value that is exactly one big-endian `u64`.
pub(crate) fn decode_u64(bytes: &Bytes) -> Option<u64> {
    bytes.as_ref().try_into().ok().map(u64::from_be_bytes)
}

/// Turns a failure to decode a stored row into a corruption error that names the kind of row.
pub(crate) fn or_corrupt<T>(decoded: Option<T>, row_kind: &str) -> Result<T, EngineError> {
    decoded.ok_or_else(|| EngineError::corrupt(format!("cannot decode a stored {row_kind} row")))
}

/// The codes that a session can record. A session row stores the index into this list, not the protocol's
/// number. Dumps contain session rows, so the order must never change.
const STORED_CODES: [Code; 3] = [Code::Ok, Code::NoKey, Code::CompareFailed];

fn code_byte(code: Code) -> u8 {
    let index = STORED_CODES.iter().position(|stored| *stored == code);
    index.expect("a session records outcomes, never refusals") as u8
}

fn code_from_byte(byte: u8) -> Option<Code> {
    STORED_CODES.get(usize::from(byte)).copied()
}

fn type_bits(value_type: ValueType) -> u8 {
    (value_type as u8) << TYPE_BITS.trailing_zeros()
}

fn type_from_bits(byte: u8) -> Option<ValueType> {
    ValueType::try_from(i32::from((byte & TYPE_BITS) >> TYPE_BITS.trailing_zeros())).ok()
}
