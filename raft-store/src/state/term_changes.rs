//! Records in the data database where the latest terms began.
//!
//! A snapshot thereby shows which history it comes from, although the log is purged. Its recipient checks
//! that for [divergence](crate::group::divergence). The key of an entry's id is `00`, the new term modulo
//! [`SLOTS`], and `00` for the entry before the change or `01` for the one after it.

use flotilla_proto::raft_v1 as pb;
use flotilla_types::{EngineError, Reader, WriteBatch};

use super::view::STATE_MACHINE_KEYS;
use crate::convert;
use crate::log::record::{decode_record, encode_record};
use crate::raft_types::LogId;

/// The number of terms after which a record is overwritten.
const SLOTS: u64 = 256;

/// Adds the changes of term among the consecutive entries `ids` to `batch`.
pub(super) fn record(batch: &mut WriteBatch, mut ids: impl Iterator<Item = LogId>) {
    let Some(mut previous) = ids.next() else { return };
    for id in ids {
        if id.leader_id.term != previous.leader_id.term {
            let [slot, ..] = (id.leader_id.term % SLOTS).to_le_bytes();
            for (key, id) in [([0, slot, 0], previous), ([0, slot, 1], id)] {
                batch.put(key.to_vec(), encode_record(&key, &convert::log_id_to_pb(&id)));
            }
        }
        previous = id;
    }
}

/// Returns the ids of the entries before and after each recorded change of term.
pub(super) fn read(reader: &dyn Reader) -> Result<Vec<LogId>, EngineError> {
    let mut ids = Vec::new();
    for pair in reader.scan(&[0, 0], STATE_MACHINE_KEYS.start).take(2 * SLOTS as usize) {
        let (key, value) = pair?;
        let id: pb::LogId = decode_record(&key, &value)
            .map_err(|error| EngineError::new("decode a change of term", error))?;
        ids.push(convert::log_id_from_pb(&id));
    }
    Ok(ids)
}
