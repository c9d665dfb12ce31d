//! Tests of the file format: rows round-trip, and corruption is detected and located.

use std::collections::BTreeMap;
use std::io::{self, Read};

use proptest::prelude::*;

use super::*;

type Rows = BTreeMap<(RowKind, Vec<u8>), (u64, u64, Vec<u8>)>;

fn header(codec: Codec, block_bytes: u32) -> FileHeader {
    FileHeader {
        format: FORMAT,
        cluster: "c1".to_owned(),
        migration: 7,
        gid: 3,
        shard: 17,
        shards: 64,
        config: 12,
        start: Position::START,
        end: None,
        codec,
        block_bytes,
        facts: ShardMetadata { counter: 99, time_ms: 1_000, floor_ms: 10, ..ShardMetadata::default() },
    }
}

fn write(header: FileHeader, rows: &Rows) -> (Vec<u8>, FileSummary) {
    let mut writer = DumpWriter::new(Vec::new(), "f.kvd", header).unwrap();
    for ((kind, key), (version, expires_at_ms, value)) in rows {
        let version = *version;
        let expires_at_ms = *expires_at_ms;
        writer
            .push(RowRef { kind: *kind, key, version, expires_at_ms, value_type: ValueType::String, value })
            .unwrap();
    }
    writer.finish().unwrap()
}

fn read(bytes: impl Read) -> Result<(Rows, FileSummary), DumpError> {
    let mut reader = DumpReader::new(bytes, "f.kvd")?;
    let mut rows = Rows::new();
    while let Some(block) = reader.next_block()? {
        for row in block.rows {
            rows.insert((row.kind, row.key.to_vec()), (row.version, row.expires_at_ms, row.value.to_vec()));
        }
    }
    Ok((rows, reader.summary().unwrap().clone()))
}

fn sample_rows(count: u32) -> Rows {
    let data = (0..count).map(|n| {
        let value = format!("value {n} ").repeat(1 + n as usize % 7).into_bytes();
        (
            (RowKind::Data, format!("key {n:06}").into_bytes()),
            (u64::from(n) + 1, u64::from(n % 3) * 5_000, value),
        )
    });
    let sessions = (0..count / 10)
        .map(|n| ((RowKind::Session, [&n.to_be_bytes()[..], &[0; 8]].concat()), (0, 0, vec![1, 2, 3])));
    data.chain(sessions).collect()
}

fn any_rows() -> impl Strategy<Value = Rows> {
    let bytes = |len_max| prop::collection::vec(any::<u8>(), 0..len_max);
    let kind = prop_oneof![Just(RowKind::Data), Just(RowKind::Session)];
    prop::collection::btree_map((kind, bytes(20)), (any::<u64>(), any::<u64>(), bytes(200)), 0..60)
}

/// Returns one byte per read, as a slow connection may.
struct OneByteReader<'a>(&'a [u8]);

impl Read for OneByteReader<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min(1);
        self.0.read(&mut out[..len])
    }
}

proptest! {
    #[test]
    fn rows_round_trip(rows in any_rows(), zstd: bool, block_bytes in 1_u32..2_000) {
        let codec = if zstd { Codec::Zstd } else { Codec::None };
        let (bytes, written) = write(header(codec, block_bytes), &rows);
        let (decoded, read) = read(OneByteReader(&bytes)).unwrap();
        prop_assert_eq!(&decoded, &rows);
        prop_assert_eq!(&read, &written);
        prop_assert_eq!(read.length, bytes.len() as u64);
        prop_assert_eq!(read.blake3, Digest::of(&bytes));
        prop_assert_eq!(read.sums.rows(), rows.len() as u64);
        prop_assert_eq!(Sums::from_bytes(&read.sums.to_bytes()), Some(read.sums));
    }

    // The total sums do not depend on where the rows are split, and writing a file twice gives the same
    // bytes.
    #[test]
    fn sums_do_not_depend_on_file_boundaries(
        rows in any_rows(),
        cut in prop::collection::vec(any::<u8>(), 0..3),
    ) {
        let (whole, all) = write(header(Codec::Zstd, 500), &rows);
        prop_assert_eq!(&write(header(Codec::Zstd, 500), &rows).0, &whole);
        let at = Position(cut);
        let (before, after): (Rows, Rows) =
            rows.into_iter().partition(|((kind, key), _)| at.is_after(*kind, key));
        let (_, mut sums) = write(FileHeader { end: Some(at.clone()), ..header(Codec::None, 9) }, &before);
        sums.sums.add(&write(FileHeader { start: at, ..header(Codec::Zstd, 700) }, &after).1.sums);
        prop_assert_eq!(sums.sums, all.sums);
    }

    #[test]
    fn arbitrary_bytes_are_rejected_without_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300),
        after_magic: bool
    ) {
        let (file, _) = write(header(Codec::Zstd, 500), &sample_rows(3));
        let bytes = if after_magic { [&file[..file.len() / 2], &bytes].concat() } else { bytes };
        prop_assert!(read(&bytes[..]).is_err());
    }
}

#[test]
fn every_flipped_byte_is_detected_and_located() {
    let (bytes, summary) = write(header(Codec::Zstd, 2_000), &sample_rows(100));
    assert!(summary.blocks >= 3, "{summary:?}");
    let mut blocks = std::collections::BTreeSet::new();
    for at in 0..bytes.len() {
        let mut corrupted = bytes.clone();
        corrupted[at] ^= 0x10;
        let error = read(&corrupted[..]).expect_err(&format!("flipping byte {at} was not detected"));
        assert!(error.to_string().contains("f.kvd"), "{error}");
        if let DumpError::Corrupt { section: FileSection::Block(number), offset, .. } = error {
            assert!(offset <= at as u64, "block {number} at {offset} begins after byte {at}");
            blocks.insert(number);
        }
    }
    assert!((0..summary.blocks).all(|block| blocks.contains(&block)), "errors named only blocks {blocks:?}");
}

#[test]
fn every_truncation_is_detected() {
    let (bytes, _) = write(header(Codec::Zstd, 2_000), &sample_rows(100));
    for length in 0..bytes.len() {
        let error = read(&bytes[..length]).expect_err(&format!("truncation at {length} was not detected"));
        assert!(
            matches!(error, DumpError::Truncated { .. }) && error.is_corruption(),
            "at {length}: {error}"
        );
    }
    let longer = [&bytes[..], b"x"].concat();
    assert!(matches!(read(&longer[..]), Err(DumpError::Corrupt { section: FileSection::Footer, .. })));
}

#[test]
fn swapped_or_missing_blocks_are_detected() {
    let (bytes, summary) = write(header(Codec::None, 100), &sample_rows(20));
    let starts: Vec<usize> = block_starts(&bytes, summary.blocks as usize);
    let swapped = [
        &bytes[..starts[0]],
        &bytes[starts[1]..starts[2]],
        &bytes[starts[0]..starts[1]],
        &bytes[starts[2]..],
    ]
    .concat();
    let error = read(&swapped[..]).unwrap_err();
    assert!(matches!(error, DumpError::Corrupt { section: FileSection::Block(1), .. }), "{error}");
    let dropped = [&bytes[..starts[1]], &bytes[starts[2]..]].concat();
    let error = read(&dropped[..]).unwrap_err();
    assert!(matches!(error, DumpError::Corrupt { section: FileSection::Index, .. }), "{error}");
}

/// Returns the offset of each block, followed by the offset of the index.
fn block_starts(bytes: &[u8], blocks: usize) -> Vec<usize> {
    let header_bytes = u32::from_le_bytes(bytes[9..13].try_into().unwrap()) as usize;
    let mut starts = vec![8 + section::FRAME_BYTES + header_bytes];
    for block in 0..blocks {
        let at = starts[block];
        let stored = u32::from_le_bytes(bytes[at + 6..at + 10].try_into().unwrap()) as usize;
        starts.push(at + block::BLOCK_HEADER_BYTES + stored);
    }
    starts
}

#[test]
fn standalone_manifest_entry_is_validated() {
    let (_, summary) = write(header(Codec::Zstd, 100), &sample_rows(3));
    let file = |key: &str| ManifestFile {
        key: key.to_owned(),
        gid: 1,
        shard: 3,
        start: Position::START,
        end: None,
        length: summary.length,
        blake3: summary.blake3,
        etag: String::new(),
        raw_bytes: summary.raw_bytes,
        sums: summary.sums,
    };
    assert_eq!(ManifestFile::from_json(&file("a/b").to_json(), 4), Ok(file("a/b")));
    for (key, shards) in [("a/b", 3), ("a/b", 0), ("../b", 4)] {
        let read = ManifestFile::from_json(&file(key).to_json(), shards);
        assert!(matches!(read, Err(ManifestError::Inconsistent(_))), "{key} of {shards} shards: {read:?}");
    }
}

#[test]
fn newer_format_is_reported_as_unsupported() {
    let (bytes, _) = write(header(Codec::Zstd, 500), &sample_rows(3));
    let json = serde_json::to_vec(&FileHeader { format: FORMAT + 1, ..header(Codec::Zstd, 500) }).unwrap();
    let newer = [&bytes[..8], &section::frame(section::Tag::Header, &json)].concat();
    assert!(matches!(read(&newer[..]), Err(DumpError::UnsupportedFormat { found: 3, supported: 2, .. })));
}

#[test]
fn writer_rejects_unordered_and_out_of_range_rows() {
    let row = |key| RowRef {
        kind: RowKind::Data,
        key,
        version: 1,
        expires_at_ms: 0,
        value_type: ValueType::String,
        value: b"v",
    };
    let ranged = FileHeader {
        start: Position::of(RowKind::Data, b"b"),
        end: Some(Position::of(RowKind::Data, b"d")),
        ..header(Codec::Zstd, 500)
    };
    let mut writer = DumpWriter::new(Vec::new(), "f.kvd", ranged).unwrap();
    assert!(writer.push(row(b"a")).is_err(), "before the range");
    writer.push(row(b"b")).unwrap();
    assert!(writer.push(row(b"b")).is_err(), "duplicate key");
    writer.push(row(b"c")).unwrap();
    assert!(writer.push(row(b"bb")).is_err(), "out of order");
    assert!(writer.push(row(b"d")).is_err(), "after the range");
    let (bytes, _) = writer.finish().unwrap();
    assert_eq!(read(&bytes[..]).unwrap().0.len(), 2);
    assert!(DumpWriter::new(Vec::new(), "f.kvd", header(Codec::None, 0)).is_err(), "block size 0");
}

#[test]
fn type_of_a_value_is_stored_and_checksummed() {
    let [string, stream] = [ValueType::String, ValueType::Stream].map(|value_type| {
        let row =
            RowRef { kind: RowKind::Data, key: b"k", version: 1, expires_at_ms: 0, value_type, value: b"v" };
        let mut writer = DumpWriter::new(Vec::new(), "f.kvd", header(Codec::None, 500)).unwrap();
        writer.push(row).unwrap();
        let (bytes, summary) = writer.finish().unwrap();
        let block = DumpReader::new(&bytes[..], "f.kvd").unwrap().next_block().unwrap().unwrap();
        assert_eq!(block.rows[0].as_ref(), row);
        summary.sums
    });
    assert_ne!(string, stream);
}

#[test]
fn large_row_gets_its_own_block() {
    let value: Vec<u8> = (0..9 << 20).map(|n: u32| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    let rows = Rows::from([((RowKind::Data, b"big".to_vec()), (1, 0, value))]);
    let (bytes, summary) = write(header(Codec::Zstd, FileHeader::BLOCK_BYTES), &rows);
    assert_eq!(summary.blocks, 1);
    assert_eq!(read(&bytes[..]).unwrap().0, rows);
}

/// Pins the on-disk format. Any change to these bytes requires a new format version.
#[test]
fn format_v2_bytes_are_stable() {
    let (bytes, summary) = write(header(Codec::None, 500), &sample_rows(3));
    let text = String::from_utf8_lossy(&bytes);
    assert!(text.contains(r#"{"format":2,"cluster":"c1","migration":7,"gid":3,"shard":17,"#), "{text}");
    assert_eq!(summary.blake3.to_string(), FORMAT_V2_DIGEST, "the format changed");
}

const FORMAT_V2_DIGEST: &str = "0647b83a22b155948516cd34790a8cf0abd2e27b561e79c5ce99fb334033d513";
