//! A real S3 server for tests: SeaweedFS, installed by `scripts/tool.sh`.

use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::{ports, tools};

/// The offset of each SeaweedFS gRPC port from the corresponding HTTP port.
const GRPC_OFFSET: u16 = 10_000;

/// The access key that the server accepts.
pub const ACCESS_KEY: &str = "flotilla-test-key";
/// The secret of [`ACCESS_KEY`].
pub const SECRET_KEY: &str = "flotilla-test-secret";

/// A running SeaweedFS server. Dropping it kills the process.
pub struct Seaweed {
    child: Child,
    weed: PathBuf,
    dir: tempfile::TempDir,
    /// The HTTP ports of the master, volume, filer and S3 servers.
    ports: [u16; 4],
}

impl Seaweed {
    /// Starts a server with an empty bucket. That takes a few seconds, but less than one second of CPU time.
    pub fn start(bucket: &str) -> Self {
        let weed = tools::pinned("weed");
        let dir = tempfile::tempdir().unwrap();
        let identities = format!(
            r#"{{"identities":[{{"name":"t","credentials":[{{"accessKey":"{ACCESS_KEY}","secretKey":"{SECRET_KEY}"}}],"actions":["Admin","Read","Write","List","Tagging"]}}]}}"#
        );
        std::fs::write(dir.path().join("identities.json"), identities).unwrap();
        let ports = std::array::from_fn(|_| ports::allocate_with_offsets(GRPC_OFFSET, &[0, GRPC_OFFSET]));
        let child = spawn_server(&weed, dir.path(), ports);
        let server = Self { child, weed, dir, ports };
        server.wait_until_ready(bucket);
        server
    }

    /// Returns the S3 endpoint: `http://127.0.0.1:port`.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.ports[3])
    }

    /// Kills the server with SIGKILL.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Restarts a killed server with the same data and ports.
    pub fn restart(&mut self, bucket: &str) {
        self.child = spawn_server(&self.weed, self.dir.path(), self.ports);
        self.wait_until_ready(bucket);
    }

    /// Reads an object through the filer API, bypassing S3. Returns `None` if the request fails.
    pub fn read_object(&self, bucket: &str, key: &str) -> Option<Vec<u8>> {
        let response = request_bytes(self.ports[2], &format!("GET /buckets/{bucket}/{key}"), b"")?;
        let head = response.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
        response.starts_with(b"HTTP/1.1 200").then(|| response[head..].to_vec())
    }

    /// Waits until the bucket exists and an object can be written. The S3 port starts responding long before
    /// that.
    fn wait_until_ready(&self, bucket: &str) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            // Ignore the result: once the bucket exists, creating it again fails with 409.
            self.filer_request(&format!("POST /buckets/{bucket}/"), b"");
            if self.filer_request(&format!("PUT /buckets/{bucket}/.up"), b"up") && self.is_s3_responding() {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "SeaweedFS did not become ready within 60 s:\n{}",
                self.log_tail()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    fn is_s3_responding(&self) -> bool {
        request(self.ports[3], "GET /", b"").is_some_and(|response| response.starts_with("HTTP/1.1 "))
    }

    fn filer_request(&self, request_line: &str, body: &[u8]) -> bool {
        request(self.ports[2], request_line, body).is_some_and(|response| response.starts_with("HTTP/1.1 2"))
    }
}

fn request(port: u16, request_line: &str, body: &[u8]) -> Option<String> {
    Some(String::from_utf8_lossy(&request_bytes(port, request_line, body)?).into_owned())
}

fn request_bytes(port: u16, request_line: &str, body: &[u8]) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(5))).ok()?;
    let length = body.len();
    let head = format!(
        "{request_line} HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nContent-Length: {length}\r\n\
         Connection: close\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).ok()?;
    stream.write_all(body).ok()?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).ok()?;
    Some(response)
}

fn spawn_server(weed: &Path, dir: &Path, [master, volume, filer, s3]: [u16; 4]) -> Child {
    let data = dir.join("data");
    std::fs::create_dir_all(&data).unwrap();
    let log = File::options().create(true).append(true).open(dir.join("log")).unwrap();
    Command::new(weed)
        .args(["-logtostderr", "server", "-filer", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"])
        .arg(format!("-dir={}", data.display()))
        .arg(format!("-s3.config={}", dir.join("identities.json").display()))
        .args([
            format!("-master.port={master}"),
            format!("-volume.port={volume}"),
            format!("-filer.port={filer}"),
            format!("-s3.port={s3}"),
        ])
        .args([
            "-volume.max=100",
            "-volume.preStopSeconds=0",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=512",
        ])
        .args(["-master.peers=none", "-s3.port.iceberg=0", "-s3.port.lance=0"])
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .spawn()
        .unwrap()
}

impl Drop for Seaweed {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
