//! The Redis protocol of the gateway, and the fixture that its tests share.

mod databases;
mod interop;
mod root;
mod scripts;
mod transactions;

mod full {
    mod backlog;
    mod connections;
    mod server;
}

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use flotilla_e2e::cluster::binary::command_with_pdeathsig;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, ClusterBuilder};
use flotilla_e2e::resp::encode;
use flotilla_env::tls::Tls;
use flotilla_test_support::tools;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The number of shards of the clusters that [`start`] returns.
const SHARDS: u32 = 4;

/// A single node with 1 GiB. A request may then use 104,857 keys, and write 42,949,672 bytes.
fn one_small_node() -> ClusterBuilder {
    Cluster::single_node().setting("memory_limit_bytes", 1 << 30)
}

/// Starts a cluster that serves the Redis protocol. Two groups, each with a replica on every node, share the
/// shards, so that commands with several keys need transactions across groups.
async fn start(builder: ClusterBuilder) -> Cluster {
    let cluster = builder.redis().shards(SHARDS).start().await;
    let nodes = cluster.nodes();
    cluster.join(&cluster.client().await, &[(1, &nodes), (2, &nodes)]).await;
    cluster
}

/// Returns the `host:port` on which `node` serves the Redis protocol.
fn address(cluster: &Cluster, node: u64) -> String {
    cluster.node(node).spec().redis.clone().expect("the cluster serves the Redis protocol")
}

/// Returns the path of a file, given relative to this one.
fn file(name: &str) -> String {
    format!("{}/tests/e2e/redis/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// A program whose clients must leave a node when it fails.
struct LeavingClients(Child);

impl LeavingClients {
    /// Starts `program`, and waits until it says that its clients use the node.
    async fn start(program: &Path, arguments: &[String]) -> Self {
        let mut command = Command::from(command_with_pdeathsig(program));
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().expect("the program starts");
        let mut lines = BufReader::new(child.stdout.take().expect("a pipe")).lines();
        let line = timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("the clients use the node");
        assert_eq!(line.expect("the program's output").as_deref(), Some("ready"));
        Self(child)
    }

    /// Starts Sentinel clients of redis-py, ioredis, Predis and Sidekiq, on the first of three `nodes`.
    async fn with_sentinels(nodes: &[String]) -> Self {
        tools::system("php");
        tools::system("sidekiq");
        let node = tools::pinned("node").display().to_string();
        let arguments = [&["-B".to_owned(), file("applications/sentinel.py"), node], nodes].concat();
        Self::start(&tools::pinned("python"), &arguments).await
    }

    /// Tells the program that the node has failed. Returns whether its clients then leave.
    async fn leave(mut self) -> bool {
        drop(self.0.stdin.take());
        matches!(timeout(WAIT_TIMEOUT, self.0.wait()).await, Ok(Ok(status)) if status.success())
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// A connection that returns replies as they were sent, such as `$5\r\nhello`, without the last CRLF.
struct Connection {
    stream: BufReader<Box<dyn Socket>>,
    address: String,
    tls: Option<Tls>,
}

impl Connection {
    /// Connects to `node`. If the cluster is secure, presents the certificate of `root`.
    async fn open(cluster: &Cluster, node: u64) -> Self {
        Self::connect(address(cluster, node), cluster.credentials().tls.clone()).await
    }

    /// Connects to `node` of a secure cluster, without a certificate.
    async fn open_anonymous(cluster: &Cluster, node: u64) -> Self {
        Self::connect(address(cluster, node), Some(cluster.anonymous_tls())).await
    }

    /// Connects to `node` of a secure cluster as the user of `token`.
    async fn log_in(cluster: &Cluster, node: u64, token: &str) -> Self {
        let mut connection = Self::open_anonymous(cluster, node).await;
        connection.expect(&format!("AUTH {token}"), "+OK").await;
        connection
    }

    /// Replaces a connection that the node has closed. It does not repeat an `AUTH`.
    async fn reconnect(&mut self) {
        *self = Self::connect(self.address.clone(), self.tls.clone()).await;
    }

    async fn connect(address: String, tls: Option<Tls>) -> Self {
        let socket = TcpStream::connect(&address).await.expect("a running node listens");
        socket.set_nodelay(true).expect("the socket is open");
        let socket: Box<dyn Socket> = match &tls {
            None => Box::new(socket),
            Some(tls) => {
                let host = socket.peer_addr().expect("the socket is connected").ip().into();
                let connector = TlsConnector::from(Arc::new(tls.client_config()));
                Box::new(connector.connect(host, socket).await.expect("the handshake succeeds"))
            }
        };
        Self { stream: BufReader::new(socket), address, tls }
    }

    /// Sends any bytes.
    async fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.expect("the request is sent");
        self.stream.flush().await.expect("the request is sent");
    }

    /// Reads one RESP2 or RESP3 reply. Returns `None` if the node closed the connection.
    async fn read(&mut self) -> Option<String> {
        let reply = timeout(WAIT_TIMEOUT, self.read_frame()).await.expect("the node replies")?;
        Some(String::from_utf8_lossy(&reply[..reply.len() - 2]).into_owned())
    }

    async fn read_frame(&mut self) -> Option<Vec<u8>> {
        let mut frame = Vec::new();
        let mut missing = 1;
        while missing > 0 {
            missing -= 1;
            let start = frame.len();
            self.stream.read_until(b'\n', &mut frame).await.ok()?;
            let (kind, rest) = frame[start..].strip_suffix(b"\r\n")?.split_first()?;
            match (*kind, String::from_utf8_lossy(rest).parse::<usize>().ok()) {
                (b'*' | b'~' | b'>', Some(count)) => missing += count,
                (b'%', Some(count)) => missing += 2 * count,
                (b'$' | b'=', Some(length)) => {
                    let body = frame.len();
                    frame.resize(body + length + 2, 0);
                    self.stream.read_exact(&mut frame[body..]).await.ok()?;
                }
                _ => {}
            }
        }
        Some(frame)
    }

    /// Sends a command and returns its reply.
    async fn call<A: AsRef<[u8]>>(&mut self, arguments: &[A]) -> String {
        self.write(&encode(arguments)).await;
        self.read().await.expect("the connection stays open")
    }

    /// Sends a command whose arguments are separated by spaces, and returns its reply.
    async fn run(&mut self, command: &str) -> String {
        self.call(&command.split(' ').collect::<Vec<_>>()).await
    }

    /// Like [`Self::run`], and asserts that the reply is `expected`. An error need only start with it.
    async fn expect(&mut self, command: &str, expected: &str) {
        let reply = self.run(command).await;
        let matches = reply == expected || (expected.starts_with('-') && reply.starts_with(expected));
        assert!(matches, "{command}: expected {expected:?}, got {reply:?}");
    }
}
