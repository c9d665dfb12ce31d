//! A data directory that was secured is not served open by accident.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use super::cert::Certs;
use super::{EXIT_USAGE, assert_fails, flotilla};

fn node<'a>(dir: &'a Path, flags: &[&'a str]) -> Vec<&'a str> {
    let fixed = "node --node 1 --cluster 00000000000000000000000000000001 --listen 127.0.0.1:0 \
                 --peer-listen 127.0.0.1:0 --controllers 9=127.0.0.1:1 --dir";
    fixed.split(' ').chain(dir.to_str()).chain(flags.iter().copied()).collect()
}

/// Starts a node, and kills it once it has announced its addresses.
#[track_caller]
fn assert_starts(dir: &Path, flags: &[&str]) {
    let mut child =
        flotilla().args(node(dir, flags)).stdout(Stdio::piped()).spawn().expect("the binary runs");
    let line = BufReader::new(child.stdout.take().expect("a pipe")).lines().next();
    child.kill().expect("the node can be killed");
    child.wait().expect("the node exits");
    assert!(line.is_some_and(|line| line.is_ok_and(|line| line.contains("address"))), "{flags:?}");
}

#[test]
fn directory_that_was_served_with_tls_needs_insecure_ever_after() {
    let certs = Certs::new();
    let dir = certs.file("data");
    assert_starts(&dir, &[]);
    assert_starts(&dir, &["--certs-dir", certs.dir()]);
    let refusal = ["belongs to a secure node", "--certs-dir", "--insecure"];
    assert_fails(&node(&dir, &[]), EXIT_USAGE, &refusal);
    assert_starts(&dir, &["--insecure"]);
    assert_fails(&node(&dir, &["--insecure=false"]), EXIT_USAGE, &refusal);
}

#[test]
fn directory_of_an_earlier_release_is_judged_by_the_certificate_beside_it() {
    let parent = tempfile::tempdir().expect("a temporary directory");
    let dir = parent.path().join("data");
    std::fs::create_dir(parent.path().join("certs")).unwrap();
    std::fs::write(parent.path().join("certs/node-1.crt"), "").unwrap();
    (0..2).for_each(|_| assert_starts(&dir, &[]));
    std::fs::remove_file(dir.join("unsecured")).unwrap();
    assert_starts(&dir, &["--insecure"]);
    assert_fails(&node(&dir, &[]), EXIT_USAGE, &["earlier release", "certs/node-1.crt", "--insecure"]);
}
