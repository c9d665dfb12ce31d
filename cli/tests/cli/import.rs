//! How `flotilla import` reads exports and the files of other tools.

use std::io::Cursor;

use flotilla_cli::lines::{Format, HEADER, LineError, LineReader, RedisCommand, TRAILER, format_line};

use crate::{CLOSED_ENDPOINT, EXIT_UNREACHABLE, EXIT_USAGE, assert_fails};

type Row = (Vec<u8>, Vec<u8>, Option<u64>);

/// Returns all rows, or the number of the first refused line and the reason.
async fn read(file: &[u8], format: Format) -> Result<Vec<Row>, (u64, LineError)> {
    let mut lines = LineReader::new(Cursor::new(file.to_vec()), "test", format);
    let mut rows = Vec::new();
    while let Some(line) = lines.next().await.expect("memory can be read") {
        let line = line.map_err(|error| (lines.number(), error))?;
        rows.push((line.key.to_vec(), line.value.to_vec(), line.expires_at_ms));
    }
    Ok(rows)
}

fn row(key: &str, value: &str) -> Row {
    (key.into(), value.into(), None)
}

#[tokio::test]
async fn files_of_other_tools_are_read_as_their_authors_meant() {
    let files: [&[u8]; 4] = [
        b"\xef\xbb\xbfalice\t1\r\nbob\t\r\n",
        b"alice\t1\nbob\t",
        b"\nalice\t1\r\n\r\nbob\t\n\n",
        b"\xef\xbb\xbfalice\t1\n\xef\xbb\xbfbob\t\n",
    ];
    for file in files {
        let expected = vec![row("alice", "1"), row("bob", "")];
        assert_eq!(read(file, Format::Auto).await, Ok(expected), "{}", file.escape_ascii());
    }
    let json = r#"{"a": "b"}"#;
    assert_eq!(read(format!("k\t{json}").as_bytes(), Format::Auto).await, Ok(vec![row("k", json)]));
    assert_eq!(read(b"\"k\"\tC:\\new", Format::Literal).await, Ok(vec![row("\"k\"", "C:\\new")]));
    assert_eq!(read(b"key\tC:\\new", Format::Escaped).await, Ok(vec![row("key", "C:\new")]));
}

#[tokio::test]
async fn ambiguous_and_malformed_lines_are_refused_with_their_number() {
    let long_key = [&[b'k'; 4097][..], b"\tv"].concat();
    let cases: [(&[u8], u64, LineError); 14] = [
        (b"\xff\xfea\0\t\0b\0\n\0", 1, LineError::Utf16),
        (b"a\0\t\0b\0\n\0", 1, LineError::NotText),
        (b"\x1f\x8b\x08\0", 1, LineError::NotText),
        (b"a\t1\ncaf\xe9\t2\n", 2, LineError::NotText),
        (b"a,1\n", 1, LineError::Csv),
        (b"{\"rows\":[{\"key\":\"a\",\"value\":\"1\"}]}\n", 1, LineError::Json),
        (b"a\t1\n\nb\t2\t1798606942000\n", 3, LineError::ExtraColumn),
        (b"a\t1\rb\t2\r", 1, LineError::CarriageReturn),
        (b"a\t1\nb\tC:\\new\\table\n", 2, LineError::Backslash),
        (b"a\t\"say \"\"hi\"\"\"\n", 1, LineError::Quoted),
        (b"Key\tValue\na\t1\n", 1, LineError::HeaderRow),
        (b"a\t1\nb\n", 2, LineError::NoTab),
        (b"\t1\n", 1, LineError::EmptyKey),
        (&long_key, 1, LineError::TooLong("key", 4097, 4096)),
    ];
    for (file, number, error) in cases {
        assert_eq!(read(file, Format::Auto).await, Err((number, error)), "{}", file.escape_ascii());
    }
}

#[tokio::test]
async fn keys_that_the_cluster_would_refuse_are_refused_by_the_check() {
    let marker = r"\xff".repeat(8);
    let long_name = "k".repeat(4087);
    for (line, error) in [
        (format!("{marker}x\t2"), LineError::ReservedKey),
        (format!("{marker}x\tdb=0\tDEL"), LineError::ReservedKey),
        (format!("{long_name}\tdb=1\tDEL"), LineError::TooLong("key", 4087, 4086)),
    ] {
        let file = format!("{marker}\t1\n{long_name}\tdb=0\tDEL\n{line}\n");
        assert_eq!(read(file.as_bytes(), Format::Escaped).await, Err((3, error)));
    }
}

#[tokio::test]
async fn export_is_read_back_exactly_and_refused_wherever_it_is_cut() {
    let rows = vec![
        row("\u{feff}bom", "\u{feff}"),
        row("key", "value"),
        row(HEADER, ""),
        row("path", "\"C:\\new\"\r"),
        ((0..=255).collect(), b"expires_at_ms=1".to_vec(), Some(u64::MAX)),
    ];
    let mut file = format!("{HEADER}\n").into_bytes();
    rows.iter().for_each(|(key, value, expiry)| format_line(&mut file, key, value, *expiry));
    file.extend(TRAILER.bytes());
    for format in [Format::Auto, Format::Escaped, Format::Literal] {
        assert_eq!(read(&file, format).await.as_ref(), Ok(&rows));
    }
    for length in 1..file.len() {
        let cut = &file[..length];
        assert!(read(cut, Format::Auto).await.is_err(), "{}", cut.escape_ascii());
    }
    let appended = [format!("{HEADER}\na\t1\n").as_bytes(), &file].concat();
    assert_eq!(read(&appended, Format::Auto).await, Err((3, LineError::Truncated)));
}

#[tokio::test]
async fn lines_hold_only_redis_commands_that_rebuild_their_key() {
    let args = vec![(0..=255).collect::<Vec<u8>>().into(), "".into()];
    let command = RedisCommand { database: 15, name: "XGROUP CREATECONSUMER", args };
    let mut lines = LineReader::new(Cursor::new(command.line(b"a\tb")), "test", Format::Escaped);
    let line = lines.next().await.expect("memory can be read").expect("a line").expect("it is valid");
    assert_eq!((&line.key[..], line.command), (&b"a\tb"[..], Some(command)));

    for line in ["sync\tdb=0\tFLUSHALL", "k\tdb=0\tDEL\tother", "k\tdb=16\tSET\tv"] {
        assert_eq!(read(line.as_bytes(), Format::Auto).await, Err((1, LineError::ExtraColumn)), "{line}");
    }
    let string = (b"k".to_vec(), b"db=0".to_vec(), Some(7));
    assert_eq!(read(b"k\tdb=0\texpires_at_ms=7", Format::Auto).await, Ok(vec![string]));
}

#[test]
fn unusable_redis_url_is_refused() {
    assert_fails(&["import", "redis://host/first"], EXIT_USAGE, &["[/DATABASE]"]);
    let url = format!("redis://{CLOSED_ENDPOINT}");
    assert_fails(&["import", &url], EXIT_UNREACHABLE, &["cannot connect", CLOSED_ENDPOINT]);
}

#[tokio::test]
async fn endless_line_is_refused_after_a_bounded_read() {
    let mut lines = LineReader::new(tokio::io::repeat(b'x'), "test", Format::Auto);
    assert_eq!(lines.next().await.expect("memory can be read"), Some(Err(LineError::LineTooLong)));
}

#[test]
fn file_is_checked_before_the_cluster_is_contacted() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("rows.tsv").display().to_string();
    let arguments = ["import", &file, "--endpoints", CLOSED_ENDPOINT, "--timeout", "100ms"];
    std::fs::write(&file, "a\t1\nb,2\n").expect("written");
    assert_fails(&arguments, EXIT_USAGE, &["line 2", "CSV", "nothing was imported"]);
    std::fs::write(&file, "a\t1\n").expect("written");
    assert_fails(&arguments, EXIT_UNREACHABLE, &[CLOSED_ENDPOINT]);
}
