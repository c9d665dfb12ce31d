//! Whom `flotilla migration store` serves.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

use crate::{CLOSED_ENDPOINT, EXIT_USAGE, decode_output, flotilla};

/// Returns the command for a store with a token in its environment, its credentials file, both or neither.
fn store(
    environment_token: Option<&str>,
    file_token: Option<&str>,
) -> (std::process::Command, tempfile::NamedTempFile) {
    let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
    let token = file_token.map(|token| format!("FLOTILLA_STORE_TOKEN={token}")).unwrap_or_default();
    let keys = "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\nAWS_ALLOW_HTTP=true";
    writeln!(file, "{keys}\nAWS_ENDPOINT_URL=http://{CLOSED_ENDPOINT}\n{token}").expect("written");
    let mut command = flotilla();
    command
        .args(["migration", "store", "s3://bucket/prefix", "--json", "--credentials-file"])
        .arg(file.path());
    command.envs(environment_token.map(|token| ("FLOTILLA_STORE_TOKEN", token)));
    (command, file)
}

/// Returns whether the store answers a request with 401. The id is invalid, so it never contacts the bucket.
fn is_refused(address: &str, token: Option<&str>) -> std::io::Result<bool> {
    let mut stream = TcpStream::connect(address)?;
    let header = token.map(|token| format!("authorization: Bearer {token}\r\n")).unwrap_or_default();
    write!(stream, "PUT /api/v2/migration/!/uploaded HTTP/1.1\r\nhost: store\r\n{header}\r\n")?;
    let mut status = String::new();
    BufReader::new(stream).read_line(&mut status)?;
    Ok(status.starts_with("HTTP/1.1 401"))
}

#[test]
fn store_requires_the_token_of_its_file_or_else_of_its_environment() {
    for (environment_token, file_token) in
        [(Some("right"), None), (None, Some("right")), (Some("wrong"), Some("right"))]
    {
        let (mut command, _file) = store(environment_token, file_token);
        command.args(["--listen", "127.0.0.1:0"]).stdout(Stdio::piped());
        let mut child = command.spawn().expect("the binary runs");
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut line).expect("a line");
        let started: serde_json::Value = serde_json::from_str(&line).expect("JSON");
        let address = started["url"].as_str().expect("a URL").trim_start_matches("http://");
        let refusals = [None, Some("wrong"), Some("right")].map(|token| is_refused(address, token).ok());
        child.kill().expect("the store runs");
        child.wait().expect("the store exits");
        assert_eq!(refusals, [true, true, false].map(Some), "{environment_token:?}, {file_token:?}");
    }
}

#[test]
fn store_does_not_start_without_a_token_even_on_loopback() {
    // The port is taken, so a store that accepts the settings exits too.
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = taken.local_addr().expect("an address").to_string();
    let start = |environment_token, file_token| {
        let (mut command, _file) = store(environment_token, file_token);
        decode_output(command.args(["--listen", &address]).output().expect("the binary runs"))
    };
    for (refused, problem) in [
        (start(None, None), "FLOTILLA_STORE_TOKEN is not set"),
        (start(Some(""), None), "is empty"),
        (start(Some("token"), Some("")), "is empty"),
    ] {
        assert!(refused.code == EXIT_USAGE && refused.err.contains(problem), "{}", refused.err);
    }
    let allowed = start(Some("token"), None);
    assert!(allowed.err.contains("cannot listen"), "{}", allowed.err);
}

#[test]
fn command_with_a_credentials_file_presents_the_token_of_its_environment_and_needs_no_ca() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}/api/v2/migration/1", listener.local_addr().expect("an address"));
    let (sender, headers) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let _ = sender.send(lines.take_while(|line| !line.is_empty()).collect::<String>());
            let _ = stream.write_all(b"HTTP/1.1 401 No\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let mut command = flotilla();
    command.args(["backup", "verify", &url, "--credentials-file"]).arg(file.path());
    command.env("FLOTILLA_STORE_TOKEN", "right").env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
    let error = decode_output(command.output().expect("the binary runs")).err;
    assert!(headers.try_recv().expect(&error).contains("Bearer right"));
}
