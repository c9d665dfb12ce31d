//! Fuzzes the decoders for dump files, manifests and plans. Any input that decodes must survive a round trip.

use flotilla_dump::{DumpPlan, DumpReader, DumpWriter, FORMAT, FileHeader, FileSummary, Manifest, Row};

/// Runs one input: a byte that selects the format, followed by the bytes to decode.
pub fn run(data: &[u8]) {
    let Some((kind, rest)) = data.split_first() else { return };
    match kind % 3 {
        0 => check_file(rest),
        1 => check_manifest(rest),
        _ => check_plan(rest),
    }
}

fn check_file(bytes: &[u8]) {
    let Some((header, rows, summary)) = read_file(bytes) else { return };
    let header = FileHeader { format: FORMAT, ..header };
    let written = write_file(&header, &rows);
    let (reread_header, reread_rows, reread_summary) =
        read_file(&written).expect("a freshly written file is valid");
    assert_eq!((reread_header, reread_rows), (header, rows), "the file changed in a round trip");
    assert_eq!(reread_summary.sums, summary.sums, "the row sums changed in a round trip");
}

/// Reads a whole dump file. Returns `None` if it is truncated or invalid.
fn read_file(bytes: &[u8]) -> Option<(FileHeader, Vec<Row>, FileSummary)> {
    let mut reader = DumpReader::new(bytes, "fuzzed").ok()?;
    let mut rows = Vec::new();
    while let Some(block) = reader.next_block().ok()? {
        rows.extend(block.rows);
    }
    let summary = reader.summary().expect("the reader reached the end of the file").clone();
    assert_eq!(summary.length, bytes.len() as u64, "the summary has the wrong file length");
    Some((reader.header().clone(), rows, summary))
}

/// Encodes a dump file with these rows, which must be sorted.
fn write_file(header: &FileHeader, rows: &[Row]) -> Vec<u8> {
    let mut writer = DumpWriter::new(Vec::new(), "fuzzed", header.clone()).expect("write the header");
    for row in rows {
        writer.push(row.as_ref()).expect("the rows are sorted");
    }
    writer.finish().expect("write the footer").0
}

fn check_manifest(bytes: &[u8]) {
    let Ok(manifest) = Manifest::from_json(bytes) else { return };
    let reparsed = Manifest::from_json(&manifest.to_json());
    assert_eq!(reparsed.as_ref(), Ok(&manifest), "the manifest changed in a round trip");
}

fn check_plan(bytes: &[u8]) {
    let Ok(plan) = serde_json::from_slice::<DumpPlan>(bytes) else { return };
    let reparsed = serde_json::from_slice::<DumpPlan>(&plan.to_json());
    assert!(reparsed.is_ok_and(|reparsed| reparsed == plan), "the plan changed in a round trip");
}
