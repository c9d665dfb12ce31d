//! What a dump is read from: its files, its manifest, its plan. What can be read can be written, and reads the same again.

use flotilla_dump::{DumpPlan, DumpReader, DumpWriter, FileHeader, FileSummary, Manifest, Row};

/// A byte for what it is, and the bytes of that.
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
    let written = write_file(&header, &rows);
    let (reread_header, reread_rows, reread_summary) =
        read_file(&written).expect("what was just written is whole");
    assert_eq!((reread_header, reread_rows), (header, rows), "a file reads as it was written");
    assert_eq!(reread_summary.sums, summary.sums, "its sums are its rows'");
}

/// All that a whole file holds; none: it is not whole.
fn read_file(bytes: &[u8]) -> Option<(FileHeader, Vec<Row>, FileSummary)> {
    let mut reader = DumpReader::new(bytes, "fuzzed").ok()?;
    let mut rows = Vec::new();
    while let Some(block) = reader.next_block().ok()? {
        rows.extend(block.rows);
    }
    let summary = reader.summary().expect("the end was reached").clone();
    assert_eq!(summary.length, bytes.len() as u64, "a file ends where its bytes end");
    Some((reader.header().clone(), rows, summary))
}

/// A file with these rows.
pub fn write_file(header: &FileHeader, rows: &[Row]) -> Vec<u8> {
    let mut writer = DumpWriter::new(Vec::new(), "fuzzed", header.clone()).expect("memory takes a header");
    for row in rows {
        writer.push(row.as_ref()).expect("what was read in order is written in order");
    }
    writer.finish().expect("memory takes a footer").0
}

fn check_manifest(bytes: &[u8]) {
    let Ok(manifest) = Manifest::from_json(bytes) else { return };
    let reparsed = Manifest::from_json(&manifest.to_json());
    assert_eq!(reparsed.as_ref(), Ok(&manifest), "a manifest reads as it was written");
}

fn check_plan(bytes: &[u8]) {
    let Ok(plan) = serde_json::from_slice::<DumpPlan>(bytes) else { return };
    let reparsed = serde_json::from_slice::<DumpPlan>(&plan.to_json());
    assert!(reparsed.is_ok_and(|reparsed| reparsed == plan), "a plan reads as it was written");
}
