//! `flotilla cert`, and what `flotilla node` demands before it listens.

use std::collections::BTreeMap;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flotilla_env::tls::Tls;
use flotilla_env::{Clock, SystemClock};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tempfile::TempDir;

use super::{EXIT_FAILURE, EXIT_SUCCESS, EXIT_USAGE, assert_fails, run};

/// A temporary certificates directory.
pub struct Certs(TempDir);

impl Certs {
    /// Creates a CA and the certificates of `root` and of node 1 on 127.0.0.1.
    pub fn new() -> Self {
        let certs = Self(tempfile::tempdir().expect("a temporary directory"));
        for command in ["create-ca", "create-client root", "create-node 1 --hosts 127.0.0.1"] {
            certs.run(command);
        }
        certs
    }

    pub fn dir(&self) -> &str {
        self.0.path().to_str().expect("the path is UTF-8")
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn arguments<'a>(&'a self, command: &'a str) -> Vec<&'a str> {
        ["cert", "--certs-dir", self.dir()].into_iter().chain(command.split(' ')).collect()
    }

    /// Runs `flotilla cert`, which must succeed, and returns its output.
    pub fn run(&self, command: &str) -> String {
        let result = run(&self.arguments(command));
        assert_eq!(result.code, EXIT_SUCCESS, "{command}: {}", result.err);
        result.out
    }

    /// Loads `<stem>.crt` without the checks that a node makes on its own certificate.
    pub fn load(&self, stem: &str) -> Tls {
        let cert = self.file(&format!("{stem}.crt"));
        let key = self.file(&format!("{stem}.key"));
        Tls::client(&self.file("ca.crt"), Some((&cert, &key))).expect("the files are valid")
    }

    /// Waits until the certificate `<stem>.crt` has expired. X.509 counts whole seconds.
    pub fn wait_until_expired(&self, stem: &str) {
        let not_after_ms = self.load(stem).certificate().expect("it has one").not_after_ms;
        while SystemClock.now_ms() < not_after_ms + 1000 {
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = std::fs::read_dir(self.0.path()).expect("it exists").map(|it| it.expect("listed").path());
        paths.map(|path| (path.clone(), std::fs::read(path).unwrap_or_default())).collect()
    }
}

#[test]
fn expiry_of_the_chain_is_that_of_its_first_ca_to_expire() {
    let params = |name: &str, year| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = date_time_ymd(year, 1, 1);
        params
    };
    let key = KeyPair::generate().unwrap();
    let issue = |name: &str, year, issuer: &str| {
        params(name, year).signed_by(&key, &Issuer::new(params(issuer, year), &key)).unwrap().pem()
    };
    for (intermediate_year, root_year) in [(2100, 2200), (2200, 2100), (2000, 2200)] {
        let certs = Certs(tempfile::tempdir().unwrap());
        let bundle = [issue("root", root_year, "root"), issue("other", 2400, "other")];
        let chain = [
            issue("ada", 2300, "middle"),
            issue("middle", intermediate_year, "root"),
            issue("unused", 1990, "root"),
        ];
        std::fs::write(certs.file("ca.crt"), bundle.concat()).unwrap();
        std::fs::write(certs.file("ada.crt"), chain.concat()).unwrap();
        std::fs::write(certs.file("ada.key"), key.serialize_pem()).unwrap();
        let tls = certs.load("ada");
        let seconds = date_time_ymd(i32::min(intermediate_year, root_year), 1, 1).unix_timestamp();
        assert_eq!(tls.ca_not_after_ms(), Some(seconds.unsigned_abs() * 1000));
        assert_eq!(tls.problem().is_some(), intermediate_year == 2000);
        let listed = certs.run("list");
        assert!(listed.contains(&format!("{intermediate_year}-01-01")), "{listed}");
    }
}

#[test]
fn keys_are_private_even_with_a_permissive_umask() {
    let dir = tempfile::tempdir().unwrap();
    let script = "umask 0; for command in create-ca 'create-node 1 --hosts a' 'create-client root' rotate-ca \
                  'create-client root --overwrite'; do \"$0\" cert --certs-dir certs $command || exit; done";
    let mut shell = Command::new("sh");
    let output =
        shell.args(["-c", script, env!("CARGO_BIN_EXE_flotilla")]).current_dir(&dir).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    let certs = dir.path().join("certs");
    let files: Vec<_> = std::fs::read_dir(&certs).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert_eq!((mode(&certs), files.len()), (0o700, 7), "{files:?}");
    for file in files {
        let is_key = std::fs::read_to_string(&file).unwrap().contains("PRIVATE KEY");
        assert_eq!(is_key, file.extension().unwrap() != "crt", "{file:?}");
        assert_eq!(mode(&file), if is_key { 0o600 } else { 0o644 }, "{file:?}");
    }
}

#[test]
fn nothing_is_overwritten_unasked_and_bad_input_changes_nothing() {
    let certs = Certs::new();
    std::fs::write(certs.file("client-ada.key"), "precious").unwrap();
    symlink("/nonexistent", certs.file("node-2.key")).unwrap();
    let before = certs.contents();
    let other = Certs::new();
    let wrong_key = format!("create-client bob --ca-key {}", other.file("ca.key").display());
    for (command, code, expected) in [
        ("create-ca", EXIT_FAILURE, "rotate-ca"),
        ("create-client root", EXIT_FAILURE, "--overwrite"),
        ("create-client ada", EXIT_FAILURE, "client-ada.key already exists"),
        ("create-node 1 --hosts a", EXIT_FAILURE, "node-1.crt already exists"),
        ("create-node 2 --hosts a", EXIT_FAILURE, "node-2.key already exists"),
        (&wrong_key, EXIT_FAILURE, "is not the key of any CA"),
        ("create-client node:1", EXIT_USAGE, "name is not valid"),
        ("create-client ../ada", EXIT_USAGE, "name is not valid"),
        ("create-node 3 --hosts db3:7101", EXIT_USAGE, "without a port"),
    ] {
        assert_fails(&certs.arguments(command), code, &[expected]);
        assert!(certs.contents() == before, "{command} changed a file");
    }
    let serial = || certs.load("client-root").certificate().unwrap().serial;
    let first = serial();
    let replaced = run(&certs.arguments("create-client root --overwrite"));
    assert!(replaced.err.contains(&format!("user revoke-cert {first}`")), "{}", replaced.err);
    assert_ne!(serial(), first);
    let listed = certs.run("list");
    assert!(
        [&serial(), "user \"root\"", "node 1", "127.0.0.1"].iter().all(|it| listed.contains(it)),
        "{listed}"
    );
}

#[test]
fn old_ca_is_not_retired_while_a_certificate_depends_on_it() {
    let certs = Certs::new();
    let cas = || std::fs::read_to_string(certs.file("ca.crt")).unwrap().matches("BEGIN CERTIFICATE").count();
    certs.run("rotate-ca");
    certs.run("create-client root --overwrite");
    assert_fails(&certs.arguments("retire-ca"), EXIT_FAILURE, &["an earlier CA signed node-1.crt;"]);
    assert_eq!(cas(), 2);
    certs.run("create-node 1 --hosts 127.0.0.1 --overwrite");
    certs.run("retire-ca");
    assert_eq!(cas(), 1);
    Tls::node(Path::new(certs.dir()), 1, &["127.0.0.1:1".to_owned()]).expect("the new CA signed it");
}

/// Runs a node that fails at its data directory, which it opens only after it has accepted its options.
fn assert_node_fails(flags: &str, code: i32, expected: &[&str]) {
    let cluster = "0".repeat(31) + "1";
    let command = format!("node --cluster {cluster} --dir /dev/null/data --controllers 9=a:1 {flags}");
    assert_fails(&command.split(' ').collect::<Vec<_>>(), code, expected);
}

#[test]
fn node_without_tls_listens_beyond_loopback_only_with_insecure() {
    for (flags, named) in [
        ("--listen 0.0.0.0:0 --advertise a:2", "--listen 0.0.0.0:0"),
        ("--listen 127.0.0.1:0 --peer-listen 0.0.0.0:0", "--peer-listen 0.0.0.0:0"),
        ("--listen 127.0.0.1:0 --http 0.0.0.0:0", "--http 0.0.0.0:0"),
        ("--listen 127.0.0.1:0 --redis 0.0.0.0:0", "--redis 0.0.0.0:0"),
    ] {
        assert_node_fails(&format!("--node 1 {flags}"), EXIT_USAGE, &[named, "--certs-dir", "--insecure"]);
        assert_node_fails(&format!("--node 1 {flags} --insecure"), EXIT_FAILURE, &["/dev/null"]);
    }
    assert_node_fails("--node 1 --listen 127.0.0.1:0 --insecure --certs-dir c", EXIT_USAGE, &["contradict"]);
}

#[test]
fn node_refuses_to_start_with_a_certificate_that_others_would_reject() {
    let certs = Certs::new();
    let other = Certs::new();
    certs.run("create-node 2 --hosts 127.0.0.1 --lifetime 1ms");
    certs.run("create-node 3 --hosts 127.0.0.1");
    other.run("create-node 4 --hosts 127.0.0.1");
    std::fs::copy(certs.file("node-1.key"), certs.file("node-3.key")).unwrap();
    for extension in ["crt", "key"] {
        let copy = |from: &Certs, source: &str, target: &str| {
            let file = |certs: &Certs, stem: &str| certs.file(&format!("{stem}.{extension}"));
            std::fs::copy(file(from, source), file(&certs, target)).unwrap();
        };
        copy(&other, "node-4", "node-4");
        copy(&certs, "node-1", "node");
        copy(&certs, "client-root", "node-6");
    }
    certs.wait_until_expired("node-2");
    let common = format!("--listen 127.0.0.1:0 --certs-dir {}", certs.dir());
    for (flags, expected) in [
        ("--node 1 --advertise db1:7", "not valid for the host db1 (it names 127.0.0.1)"),
        ("--node 1 --peer-advertise 10.0.0.1:7", "not valid for the host 10.0.0.1"),
        ("--node 2", "node-2.crt: the certificate expired at"),
        ("--node 3", "node-3.key: it is not the key of"),
        ("--node 4", "node-4.crt: the certificate is not signed by a CA in"),
        ("--node 5", "node.crt: it is the certificate of node 1, not of node 5"),
        ("--node 6", "it is the certificate of user \"root\", not of node 6"),
    ] {
        assert_node_fails(&format!("{common} {flags}"), EXIT_USAGE, &[expected]);
    }
    assert_node_fails(&format!("{common} --node 1"), EXIT_FAILURE, &["/dev/null"]);
}

#[test]
fn incomplete_credentials_are_refused_and_no_secret_is_printed() {
    let certs = Certs::new();
    let [ca, cert, key] =
        ["ca.crt", "client-root.crt", "client-root.key"].map(|it| certs.file(it).display().to_string());
    let secret = std::fs::read_to_string(&key).unwrap().lines().nth(1).unwrap().to_owned();
    let cases: [(&[&str], &str); 6] = [
        (&["--token", "s3cret"], "only over TLS"),
        (&["--ca-cert", &ca, "--token", "s3cret s3cret"], "--token: the token is"),
        (&["--ca-cert", &ca, "--cert", &cert], "must be given together"),
        (&["--ca-cert", &key], "not a list of certificates"),
        (&["--ca-cert", &ca, "--cert", &cert, "--key", &cert], "no unencrypted private key"),
        (&["--ca-cert", "/nonexistent/ca.crt"], "cannot use /nonexistent/ca.crt"),
    ];
    for (flags, expected) in cases {
        let result = run(&[&["get", "k"], flags].concat());
        assert!(result.code == EXIT_USAGE && result.err.contains(expected), "{flags:?}: {}", result.err);
        assert!(!result.err.contains("s3cret") && !result.err.contains(&secret), "{}", result.err);
    }
    let help = super::flotilla().env("FLOTILLA_TOKEN", "s3cret").arg("--help").output().unwrap();
    let help = String::from_utf8(help.stdout).unwrap();
    assert!(help.contains("FLOTILLA_TOKEN") && !help.contains("s3cret"), "{help}");
}
