//! Fuzz targets for this crate's private decoders. Each accepts arbitrary bytes and must not panic.
//! `tests/fuzz` runs them, and the tests below replay the corpus.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use prost::Message;

use crate::convert;
use crate::disk::{Disk, RocksDisk, RocksOptions};
use crate::files::OsFileSystem;
use crate::log::keys::LogKey;
use crate::log::record::{
    AppliedState, BatchSequence, FormatVersion, ReplicaLogRecord, decode_record, encode_record,
};
use crate::log::sync_marker::SyncMarker;
use crate::log::wal_corruption;
use crate::state::dir::DirGuard;
use crate::store::Store;
use crate::transport::snapshot::recv::SnapshotReceiver;

/// Fuzzes Raft messages. Any message that decodes must survive a round trip unchanged.
pub fn raft(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 4 {
        0 => append(body),
        1 => append_reply(body),
        2 => snapshot_meta(body),
        _ => drop(pb::VoteRequest::decode(body).map(|vote| vote.route.map(convert::Route::from))),
    }
}

fn append(body: &[u8]) {
    let Ok(request) = pb::AppendRequest::decode(body) else { return };
    let route = request.route.map(convert::Route::from);
    let Ok(request) = convert::append_request_from_pb(request) else { return };
    let encoded = convert::append_request_to_pb(&request, route);
    let decoded = convert::append_request_from_pb(encoded.clone()).expect("a re-encoded request decodes");
    assert_eq!(convert::append_request_to_pb(&decoded, route), encoded);
}

fn append_reply(body: &[u8]) {
    let Ok(reply) = pb::AppendReply::decode(body) else { return };
    let Ok(result) = convert::append_reply_from_pb(reply) else { return };
    let encoded = convert::append_reply_to_pb(&result, 0);
    assert_eq!(convert::append_reply_from_pb(encoded).ok(), Some(result));
}

fn snapshot_meta(body: &[u8]) {
    let Ok(meta) = pb::SnapshotMeta::decode(body) else { return };
    let Ok(meta) = convert::snapshot_meta_from_pb(meta) else { return };
    let decoded = convert::snapshot_meta_from_pb(convert::snapshot_meta_to_pb(&meta));
    assert_eq!(decoded.ok(), Some(meta));
}

/// Fuzzes the decoding of corrupt on-disk data: log keys and records, the WAL, the sync marker and the
/// identity file. Most cases get a valid checksum, so that the fuzzer reaches the code behind the check.
pub fn log(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 9 {
        0 => drop(LogKey::decode(body).map(|key| assert_eq!(key.encode(), body))),
        1 => drop(decode_record::<ReplicaLogRecord>(b"key", &Bytes::copy_from_slice(body))),
        2 => record_round_trip::<FormatVersion>(body),
        3 => record_round_trip::<BatchSequence>(body),
        4 => record_round_trip::<ReplicaLogRecord>(body),
        5 => applied_state(body),
        6 => sync_marker(body),
        7 => identity(body),
        _ => wal(body),
    }
}

/// Checks that a WAL detected as corrupt is still detected after more data is appended.
fn wal(body: &[u8]) {
    // A bad record counts as corruption only if a later block has valid records, so use at least two blocks.
    let mut file = body[body.len() / 2..].to_vec();
    file.resize(wal_corruption::BLOCK_BYTES, 0);
    file.extend(body);
    let was_corrupt = wal_corruption::is_corrupt(8, &file);
    file.extend(body);
    assert!(wal_corruption::is_corrupt(8, &file) || !was_corrupt);
}

/// Prefixes `body` with the checksum that `encode_record` would compute for `key`.
fn with_checksum(key: &[u8], body: &[u8]) -> Bytes {
    let crc = crc32c::crc32c_append(crc32c::crc32c(key), body);
    Bytes::from([&crc.to_le_bytes()[..], body].concat())
}

fn record_round_trip<T: Message + Default + PartialEq + std::fmt::Debug>(body: &[u8]) {
    let Ok(value) = decode_record::<T>(b"key", &with_checksum(b"key", body)) else { return };
    assert_eq!(decode_record::<T>(b"key", &encode_record(b"key", &value)).ok(), Some(value));
}

fn applied_state(body: &[u8]) {
    record_round_trip::<AppliedState>(body);
    let Ok(state) = decode_record::<AppliedState>(b"key", &with_checksum(b"key", body)) else { return };
    let Ok(members) = convert::stored_membership_from_pb(state.membership.unwrap_or_default()) else {
        return;
    };
    assert_eq!(
        convert::stored_membership_from_pb(convert::stored_membership_to_pb(&members)).ok(),
        Some(members)
    );
}

fn sync_marker(body: &[u8]) {
    let dir = TempDir::new();
    let path = dir.0.join("mark");
    fs::write(&path, body).expect("write the temporary file");
    if let Ok((marker, sequence)) = SyncMarker::open(&OsFileSystem, &path) {
        marker.write(sequence.wrapping_add(1)).expect("the marker is writable");
        drop(SyncMarker::open(&OsFileSystem, &path).expect("the other slot was written"));
    }
}

fn identity(body: &[u8]) {
    let dir = TempDir::new();
    fs::write(dir.0.join("identity"), with_checksum(b"identity", body)).expect("write the temporary file");
    drop(Store::peek_identity(&dir.0));
}

/// Fuzzes the snapshot receiver with length-prefixed frames, the first of which is the begin frame.
///
/// Only announced files may be created, and they must be removed unless all are complete. A chunk whose
/// checksum is even gets the correct checksum, so that the fuzzer can pass that check.
pub fn snapshot(data: &[u8]) {
    let mut frames = split_frames(data);
    let Some(Ok(begin)) = frames.next().map(pb::SnapshotBegin::decode) else { return };
    let dir = TempDir::new();
    let path = dir.0.join("tmp-1");
    let guard = DirGuard::new(path.clone(), disk());
    let Ok(mut files) = SnapshotReceiver::create(guard, &begin) else { return assert!(!path.exists()) };
    for frame_bytes in frames {
        match pb::SnapshotFrame::decode(frame_bytes).ok().and_then(|frame| frame.frame) {
            Some(Frame::Chunk(mut chunk)) => {
                if chunk.checksum % 2 == 0 {
                    chunk.checksum = crc32c::crc32c(&chunk.data);
                }
                if files.write(&chunk).is_err() {
                    break;
                }
            }
            Some(Frame::End(end)) => {
                let Ok(snapshot) = files.finish(&end) else { return assert!(!path.exists()) };
                let found: u64 =
                    snapshot.files().expect("list the snapshot's files").iter().map(|(_, bytes)| bytes).sum();
                return assert_eq!(found, end.bytes, "only the announced files exist, all complete");
            }
            _ => break,
        }
    }
}

// Only the disk's file system is used. No database is opened.
fn disk() -> Arc<dyn Disk> {
    static DISK: OnceLock<Arc<RocksDisk>> = OnceLock::new();
    DISK.get_or_init(|| Arc::new(RocksDisk::new(&RocksOptions::default()))).clone()
}

fn split_frames(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk::<2>()?;
        let (frame_bytes, after) = after.split_at(usize::from(u16::from_le_bytes(*length)).min(after.len()));
        rest = after;
        Some(frame_bytes)
    })
}

/// A temporary directory that is removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let name = format!("flotilla-fuzz-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let path = std::env::temp_dir().join(name);
        fs::create_dir(&path).expect("create a temporary directory");
        Self(path)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Runs `target` on every corpus file and names the file on a panic.
    fn replay(name: &str, target: fn(&[u8])) {
        let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus").join(name);
        let entries = fs::read_dir(&dir).expect("the corpus is part of the repository");
        let paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
        assert!(!paths.is_empty(), "{} is empty", dir.display());
        for path in paths {
            let input = fs::read(&path).expect("a file of the corpus");
            if std::panic::catch_unwind(|| target(&input)).is_err() {
                panic!("{name} fails on {}", path.display());
            }
        }
    }

    #[test]
    fn raft_message_corpus_passes() {
        replay("raft", raft);
    }

    #[test]
    fn log_corpus_passes() {
        replay("log", log);
    }

    #[test]
    fn snapshot_corpus_passes() {
        replay("snapshot", snapshot);
    }
}
