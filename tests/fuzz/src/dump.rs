//! What a dump is read from: its files, its manifest, its plan. What can be read can be written, and reads the same again.

use flotilla_dump::{DumpReader, DumpWriter, FileHeader, FileSummary, Manifest, Plan, Row};

/// A byte for what it is, and the bytes of that.
pub fn run(data: &[u8]) {
    let Some((kind, rest)) = data.split_first() else { return };
    match kind % 3 {
        0 => file(rest),
        1 => manifest(rest),
        _ => plan(rest),
    }
}

fn file(bytes: &[u8]) {
    let Some((header, rows, summary)) = read(bytes) else { return };
    let written = write(&header, &rows);
    let (again, same, second) = read(&written).expect("what was just written is whole");
    assert_eq!((again, same), (header, rows), "a file reads as it was written");
    assert_eq!(second.sums, summary.sums, "its sums are its rows'");
}

/// All that a whole file holds; none: it is not whole.
fn read(bytes: &[u8]) -> Option<(FileHeader, Vec<Row>, FileSummary)> {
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
pub fn write(header: &FileHeader, rows: &[Row]) -> Vec<u8> {
    let mut writer = DumpWriter::new(Vec::new(), "fuzzed", header.clone()).expect("memory takes a header");
    for row in rows {
        writer.push(row.as_ref()).expect("what was read in order is written in order");
    }
    writer.finish().expect("memory takes a footer").0
}

fn manifest(bytes: &[u8]) {
    let Ok(manifest) = Manifest::from_json(bytes) else { return };
    let again = Manifest::from_json(&manifest.to_json());
    assert_eq!(again.as_ref(), Ok(&manifest), "a manifest reads as it was written");
}

fn plan(bytes: &[u8]) {
    let Ok(plan) = serde_json::from_slice::<Plan>(bytes) else { return };
    let again = serde_json::from_slice::<Plan>(&plan.to_json());
    assert!(again.is_ok_and(|again| again == plan), "a plan reads as it was written");
}
