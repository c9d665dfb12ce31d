//! A `flotilla migration store` process in front of a test's bucket.

use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::cluster::binary::{command_with_pdeathsig, flotilla_path};
use crate::cluster::ports;
use crate::migration_fixture::{TIMEOUT, TestStore};

/// The token that the migration store requires from its clients.
pub const TOKEN: &str = "store-token-of-the-test";

/// A `flotilla migration store` process. Dropping it kills the process.
pub struct MigrationStore {
    /// The base URL.
    pub url: String,
    log: PathBuf,
    child: Child,
    _dir: tempfile::TempDir,
}

impl MigrationStore {
    /// Starts a migration store in front of the bucket, and adds its token and URL to the default credentials
    /// file.
    pub fn start(store: &TestStore) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let log = dir.path().join("log");
        let address = format!("127.0.0.1:{}", ports::allocate());
        let mut credentials = std::fs::read_to_string(store.credentials_file()).expect("reads");
        credentials += &format!("FLOTILLA_STORE_TOKEN={TOKEN}\nFLOTILLA_STORE_URL=http://{address}\n");
        std::fs::write(store.credentials_file(), credentials).expect("writes");
        let file = std::fs::File::create(&log).expect("a new file");
        let mut command = command_with_pdeathsig(&flotilla_path());
        command.args(["migration", "store", &store.url("stores"), "--listen", &address]);
        command.args(["--credentials-file", &store.credentials_file()]).stdin(Stdio::null());
        command.stdout(file.try_clone().expect("the log handle can be cloned")).stderr(file);
        let child = command.spawn().expect("the binary can be started");
        let started = Instant::now();
        while std::net::TcpStream::connect(&address).is_err() {
            assert!(started.elapsed() < TIMEOUT, "the migration store is not listening");
            std::thread::sleep(Duration::from_millis(20));
        }
        Self { url: format!("http://{address}"), log, child, _dir: dir }
    }

    /// Returns the process's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for MigrationStore {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
