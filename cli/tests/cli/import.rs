//! How `flotilla import` reads exports and the files of other tools.

use std::io::{Cursor, Read};

use flotilla_cli::lines::{
    Format, HEADER, LineError, LineReader, RedisCommand, Refusal, TRAILER, format_command, format_line,
};

use crate::{CLOSED_ENDPOINT, EXIT_FAILURE, EXIT_UNREACHABLE, EXIT_USAGE, assert_fails};

type Row = (Vec<u8>, Vec<u8>, Option<u64>);

/// Returns all rows, or the number of the first refused line and the reason.
fn read(file: &[u8], format: Format) -> Result<Vec<Row>, (u64, LineError)> {
    let split = |Refusal { number, error }| (number, error);
    let mut lines = LineReader::open(Cursor::new(file.to_vec()), format).map_err(split)?;
    let mut rows = Vec::new();
    while let Some(line) = lines.next_line().map_err(split)? {
        rows.push((line.key.to_vec(), line.value.to_vec(), line.expires_at_ms));
    }
    Ok(rows)
}

fn row(key: &str, value: &str) -> Row {
    (key.into(), value.into(), None)
}

#[test]
fn tables_give_the_same_rows_however_they_were_saved() {
    let expected = Ok(vec![row("alice", "Zoë"), row("bob", "")]);
    for file in [
        "alice\tZoë\nbob\t",
        "\u{feff}alice\tZoë\r\nbob\t\r\n",
        "alice\tZoë\rbob\t\r",
        "\nalice\tZoë\r\n\r\n  \nbob\t\n\t\n\n",
        "\u{feff}alice\tZoë\n\u{feff}bob\t\n",
        "alice\tZoë\t\nbob\t\t\n",
        "\"alice\"\t\"Zoë\"\r\n\"bob\"\t\"\"\r\n",
        "Key \tVALUE\nalice\tZoë\nkey\tvalue\nbob\t\n",
        "value,key\nZoë,alice\n,bob\n",
        "alice,Zoë\nbob,\n,\n",
        "alice;Zoë\nbob;\n",
        "# flotilla export, format 1\t\nalice\tZoë\nbob\t\n# end of flotilla export\t\n",
        "\"# flotilla export, format 1\",\nalice,Zoë\nbob,\n# end of flotilla export,\n",
        "# flotilla export, format 1\r\nalice\tZoë\t\r\n \r\nbob\t\r\n# end of flotilla export\r\n",
    ] {
        assert_eq!(read(file.as_bytes(), Format::Auto), expected, "{file:?}");
        let marked = format!("\u{feff}{}", file.trim_start_matches('\u{feff}'));
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(read(&utf16, Format::Auto), expected, "{file:?} in UTF-16");
    }
}

#[test]
fn quotes_backslashes_and_spaces_mean_what_the_format_says() {
    let resaved = format!("{HEADER}\t\nk\t\"\"\"a\"\"\\n\"\n{TRAILER}\t\n");
    let original = format!("{HEADER}\nk\t\"a\"\"b\"\n{TRAILER}\n");
    let rewritten = original.replace('\n', "\r\n");
    assert_eq!(read(rewritten.as_bytes(), Format::Auto), Err((2, LineError::QuotedExport)));
    for (file, format, key, value) in [
        ("k\t{\"a\": \"b\"}", Format::Auto, "k", r#"{"a": "b"}"#),
        ("k\t\"{\"\"a\"\": \"\"\\n\"\"}\"\r\n", Format::Auto, "k", r#"{"a": "\n"}"#),
        ("k\t\"one\ntwo\tthree\"\r\n", Format::Auto, "k", "one\ntwo\tthree"),
        ("{k}:1,\"a\tb; c\"", Format::Auto, "{k}:1", "a\tb; c"),
        (" k\t a, b ", Format::Auto, " k", " a, b "),
        ("k,C:\\new", Format::Auto, "k", "C:\\new"),
        ("k\t\"Hi\" she said\n", Format::Auto, "k", "\"Hi\" she said"),
        ("name\tAda", Format::Auto, "name", "Ada"),
        (&resaved, Format::Auto, "k", "\"a\"\n"),
        (&original, Format::Auto, "k", r#""a""b""#),
        (&original, Format::Tsv, "k", r#""a""b""#),
        (&rewritten, Format::Escaped, "k", r#""a""b""#),
        (&rewritten, Format::Tsv, "k", r#"a"b"#),
        ("\"k\"\tC:\\new", Format::Tsv, "k", "C:\\new"),
        ("id, a;b", Format::Csv, "id", " a;b"),
        ("k;3,5", Format::CsvSemicolon, "k", "3,5"),
        ("\"k\"\tC:\\new", Format::Literal, "\"k\"", "C:\\new"),
        ("key\tvalue", Format::Literal, "key", "value"),
        ("key\tC:\\new", Format::Escaped, "key", "C:\new"),
    ] {
        assert_eq!(read(file.as_bytes(), format), Ok(vec![row(key, value)]), "{file:?}");
    }
    assert_eq!(read(b"", Format::Escaped), Ok(Vec::new()));
}

#[test]
fn ambiguous_and_malformed_lines_are_refused_with_their_number() {
    let long_key = [&[b'k'; 4097][..], b"\tv"].concat();
    let cases: &[(&[u8], u64, LineError)] = &[
        (b"", 1, LineError::Empty),
        (b"key,value\r\n\r\n", 1, LineError::Empty),
        (b"a\0\t\0b\0\n\0", 1, LineError::NotText),
        (b"\x1f\x8b\x08\0", 1, LineError::NotText),
        (b"\xef\xbb\xbfa\t1\ncaf\xe9\t2\n", 2, LineError::NotText),
        (b"a;3,5\n", 1, LineError::TwoSeparators),
        (b"a, 1\n", 1, LineError::SpaceAfterSeparator),
        (b"{\"key\":\"a\",\"value\":\"1\"}\n", 1, LineError::Json),
        (b"a\t1\n\nb\t2\t1798606942000\n", 3, LineError::ExtraColumn),
        (b"a\t1\nb\tC:\\new\\table\n", 2, LineError::Backslash),
        (b"a,\"hi\" she said\n", 1, LineError::Quote),
        (b"a\t1\r\nb\t\"open\r\nc\t3\r\n", 2, LineError::Quote),
        (b"id\temail\nada\tada@example.org\n", 1, LineError::HeaderRow),
        (b"user_id,Colour\n7,red\n", 1, LineError::HeaderRow),
        (b"Our users\t\na\t1\n", 1, LineError::Title),
        (b"Values\t\na\t1\n", 1, LineError::Title),
        (b"a\t1\n# flotilla export, format 1\t\n", 2, LineError::ExportInTable),
        (b"Users,\n,\na,1\n", 1, LineError::Title),
        (b"Exported,today\nkey,value\na,1\n", 1, LineError::Title),
        (b"Users\na,1\n", 1, LineError::OneColumn),
        (b"a\t\"1\r\n2\"\r\n\r\nb\r\n", 4, LineError::OneColumn),
        (b"a\t1\r\rb\r", 3, LineError::OneColumn),
        (b"\t1\n", 1, LineError::EmptyKey),
        (b"a\t1\texpires_at_ms=1798606942\n", 1, LineError::TimeUnit(1_798_606_942)),
        (b"a\t1\texpires_at_ms=1798606942000000\n", 1, LineError::TimeUnit(1_798_606_942_000_000)),
        (b"a\tdb=0\tPEXPIREAT\t60000\n", 1, LineError::TimeUnit(60_000)),
        (b"# flotilla export, format 2\n", 1, LineError::UnknownExport),
        (b"# flotilla export, format 1\ra\t1\r", 1, LineError::CarriageReturn),
        (b"# flotilla export, format 1\t\t\t\na\tdb=0\tRPUSH\t\n", 2, LineError::PaddedCommand),
        (b"# flotilla export, format 1\t\na\t1\n", 2, LineError::Truncated),
        (&long_key, 1, LineError::TooLong("key", 4097, 4096)),
    ];
    for (file, number, error) in cases {
        let refusal = read(file, Format::Auto).err();
        assert_eq!(
            refusal.as_ref().map(|it| (&it.0, &it.1)),
            Some((number, error)),
            "{}",
            file.escape_ascii()
        );
    }
}

#[test]
fn keys_that_the_cluster_would_refuse_are_refused_by_the_check() {
    let marker = r"\xff".repeat(8);
    let long_name = "k".repeat(4087);
    for (line, error) in [
        (format!("{marker}x\t2"), LineError::ReservedKey),
        (format!("{marker}x\tdb=0\tDEL"), LineError::ReservedKey),
        (format!("{long_name}\tdb=1\tDEL"), LineError::TooLong("key", 4087, 4086)),
    ] {
        let file = format!("{marker}\t1\n{long_name}\tdb=0\tDEL\n{line}\n");
        assert_eq!(read(file.as_bytes(), Format::Escaped), Err((3, error)));
    }
}

#[test]
fn export_is_read_back_exactly_and_refused_wherever_it_is_cut() {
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
        assert_eq!(read(&file, format).as_ref(), Ok(&rows));
    }
    for length in 0..file.len() {
        let cut = &file[..length];
        assert!(read(cut, Format::Auto).is_err(), "{}", cut.escape_ascii());
    }
    let appended = [format!("{HEADER}\na\t1\n").as_bytes(), &file].concat();
    assert_eq!(read(&appended, Format::Auto), Err((3, LineError::Truncated)));
}

#[test]
fn lines_hold_only_redis_commands_that_rebuild_their_key() {
    let args = vec![(0..=255).collect::<Vec<u8>>().into(), "".into()];
    let command = RedisCommand { database: 15, name: "XGROUP CREATECONSUMER", args };
    let mut text = Vec::new();
    format_command(&mut text, b"a\tb", command.database, command.name, &command.args);
    let mut lines = LineReader::open(Cursor::new(text), Format::Escaped).expect("it is valid");
    let line = lines.next_line().expect("it is valid").expect("a line");
    assert_eq!((&line.key[..], line.command), (&b"a\tb"[..], Some(command)));

    for line in ["sync\tdb=0\tFLUSHALL", "k\tdb=0\tDEL\tother", "k\tdb=16\tSET\tv"] {
        assert_eq!(read(line.as_bytes(), Format::Auto), Err((1, LineError::ExtraColumn)), "{line}");
    }
    let string = (b"k".to_vec(), b"db=0".to_vec(), Some(1_798_606_942_000));
    assert_eq!(read(b"k\tdb=0\texpires_at_ms=1798606942000", Format::Auto), Ok(vec![string]));
}

#[test]
fn unusable_redis_url_is_refused() {
    assert_fails(&["import", "redis://host/first"], EXIT_USAGE, &["[/DATABASE]"]);
    let url = format!("redis://{CLOSED_ENDPOINT}");
    assert_fails(&["import", &url], EXIT_UNREACHABLE, &["cannot connect", CLOSED_ENDPOINT]);
}

#[test]
fn port_of_another_protocol_is_reported() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read_exact(&mut [0]);
            let _ = std::io::Write::write_all(&mut stream, b"HTTP/1.1 400 Bad Request\r\n\r\n");
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    let url = format!("redis://{address}");
    assert_fails(&["import", &url], EXIT_FAILURE, &[&address, "not in the Redis protocol"]);
}

#[test]
fn endless_line_is_refused_after_a_bounded_read() {
    for (start, number) in [("", 1), ("\na\t\"\n", 2), ("# flotilla export, format 1\n", 2)] {
        let input = start.as_bytes().chain(std::io::repeat(b'x'));
        let first = LineReader::open(input, Format::Auto).and_then(|mut lines| lines.next_line());
        assert_eq!(first, Err(Refusal { number, error: LineError::LineTooLong }));
    }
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

#[test]
fn other_source_is_refused_with_the_command_that_reads_it() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let rdb = dir.path().join("dump.rdb").display().to_string();
    std::fs::write(&rdb, b"REDIS0011\xfa\0").expect("written");
    let backup = dir.path().display().to_string();
    for (source, advice) in
        [(&*backup, "`flotilla restore`"), (&*rdb, "start a Redis server"), (CLOSED_ENDPOINT, "redis://HOST")]
    {
        assert_fails(&["import", source, "--endpoints", CLOSED_ENDPOINT], EXIT_FAILURE, &[source, advice]);
    }
}

#[test]
fn export_is_not_taken_for_a_backup() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().display().to_string();
    assert_fails(&["backup", "verify", &path], EXIT_FAILURE, &[&path, "`flotilla import`"]);
}
