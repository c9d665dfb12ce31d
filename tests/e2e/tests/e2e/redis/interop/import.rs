//! `flotilla import` neither destroys keys nor pretends, with real servers as its source.

use std::io::Write;
use std::path::Path;
use std::process::Stdio;

use flotilla_e2e::cluster::binary::{self, command_with_pdeathsig};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, ports};
use flotilla_test_support::tools;
use flotilla_types::slot_of_key;
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::redis::{Connection, start};

/// A real server, which ends when dropped.
struct Server {
    _process: Child,
    port: u16,
    url: String,
    connection: Connection,
}

impl Server {
    /// Starts a server with these lines of configuration and further `arguments`.
    async fn start(parent: &Path, configuration: &str, arguments: &[&str]) -> Self {
        let port = ports::allocate();
        let dir = parent.join(format!("redis-{port}"));
        std::fs::create_dir(&dir).expect("the directory is writable");
        let configuration = format!("bind 127.0.0.1\nport {port}\n{configuration}\n");
        std::fs::write(dir.join("redis.conf"), configuration).expect("the directory is writable");
        let mut command = Command::from(command_with_pdeathsig(&tools::pinned("redis-server")));
        command.arg(dir.join("redis.conf")).args(arguments).current_dir(&dir);
        let process = command.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("redis-server starts");
        let address = format!("127.0.0.1:{port}");
        let connect = async || TcpStream::connect(&address).await.map_err(|error| error.to_string());
        eventually("redis-server listens", WAIT_TIMEOUT, connect).await;
        let url = format!("redis://{address}");
        Self { _process: process, port, url, connection: Connection::connect(address, None).await }
    }

    /// Repeats `command` until its reply contains `text`.
    async fn wait_for(&mut self, command: &str, text: &str) {
        eventually(text, WAIT_TIMEOUT, async || {
            let reply = self.connection.run(command).await;
            if reply.contains(text) { Ok(()) } else { Err(reply) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn import_neither_destroys_nor_pretends() {
    let cluster = start(Cluster::single_node()).await;
    let mut node = Connection::open(&cluster, 1).await;
    Box::pin(copy_redis_cluster(&cluster, &mut node)).await;
    node.expect("flushall", "+OK").await;
    Box::pin(refuse_sentinel_and_stale_replica(&cluster, &mut node)).await;
    Box::pin(import_over_live_keys(&cluster, &mut node)).await;
    cluster.finish().await;
}

async fn copy_redis_cluster(cluster: &Cluster, node: &mut Connection) {
    let bus_ports = [(); 2].map(|()| ports::allocate());
    let configuration =
        |bus_port| format!("cluster-enabled yes\ncluster-port {bus_port}\ncluster-require-full-coverage no");
    let mut low = Server::start(cluster.dir(), &configuration(bus_ports[0]), &[]).await;
    let mut high = Server::start(cluster.dir(), &configuration(bus_ports[1]), &[]).await;
    let url = low.url.clone();
    low.connection.expect("cluster addslotsrange 0 8191", "+OK").await;
    high.connection.expect("cluster addslotsrange 8192 16382", "+OK").await;
    low.connection.expect(&format!("cluster meet 127.0.0.1 {} {}", high.port, bus_ports[1]), "+OK").await;
    for server in [&mut low, &mut high] {
        server.wait_for("cluster info", "cluster_slots_assigned:16383").await;
        server.wait_for("cluster info", "cluster_state:ok").await;
    }
    for key in (0..100).map(|index| format!("job:{index}")) {
        let owner = if slot_of_key(key.as_bytes()).get() < 8192 { &mut low } else { &mut high };
        owner.connection.expect(&format!("rpush {key} queued"), ":1").await;
    }
    cluster.flotilla(&["import", &url]).await.expect(1, &["no primary", "16383"]);
    high.connection.expect("cluster addslots 16383", "+OK").await;
    let reply = low.connection.run("cluster myid").await;
    let id = reply.lines().last().expect("a bulk string");
    high.connection.expect(&format!("cluster setslot 9000 migrating {id}"), "+OK").await;
    cluster.flotilla(&["import", &url]).await.expect(1, &["slot 9000", "migrating"]);
    high.connection.expect("cluster setslot 9000 stable", "+OK").await;
    node.expect("dbsize", ":0").await;

    cluster.flotilla(&["import", &url]).await.expect(0, &["2 primaries", "100 keys: all are equal"]);
    node.expect("dbsize", ":100").await;

    let owner = if slot_of_key(b"job:7").get() < 8192 { &mut low } else { &mut high };
    owner.connection.expect("del job:7", ":1").await;
    cluster.flotilla(&["import", &url]).await.expect(1, &["key 'job:7'", "1 other keys", "DEL"]);
    let allowed = cluster.flotilla(&["import", &url, "--allow-other-keys"]).await.expect(0, &["job:7"]);
    assert!(!allowed.stdout.contains("equal"), "{}", allowed.stdout);
    node.expect("llen job:7", ":1").await;
}

async fn refuse_sentinel_and_stale_replica(cluster: &Cluster, node: &mut Connection) {
    let mut primary = Server::start(cluster.dir(), "repl-diskless-sync-delay 0", &[]).await;
    let address = format!("127.0.0.1 {}", primary.port);
    let sentinel =
        Server::start(cluster.dir(), &format!("sentinel monitor main {address} 1"), &["--sentinel"]).await;
    cluster.flotilla(&["import", &sentinel.url]).await.expect(1, &["Sentinel", &primary.port.to_string()]);
    drop(sentinel);

    primary.connection.expect("set copied 1", "+OK").await;
    let mut replica = Server::start(cluster.dir(), &format!("replicaof {address}"), &[]).await;
    replica.wait_for("info replication", "master_link_status:up").await;
    // The keys of another application do not fail a first run, but the two sides are not called equal.
    node.expect("set native 1", "+OK").await;
    let first = cluster.flotilla(&["import", &replica.url]).await.expect(0, &["imported 1 keys", "'native'"]);
    assert!(!first.stdout.contains("equal"), "{}", first.stdout);
    drop(primary);
    replica.wait_for("info replication", "master_link_status:down").await;
    cluster.flotilla(&["import", &replica.url]).await.expect(1, &["replica", "its primary"]);
}

async fn import_over_live_keys(cluster: &Cluster, node: &mut Connection) {
    for key in ["expired", "gone", "replaced", "string", "cut"] {
        node.expect(&format!("rpush {key} live live"), ":2").await;
    }
    let export = "# flotilla export, format 1\n\
        expired\tdb=0\tDEL\nexpired\tdb=0\tRPUSH\told\nexpired\tdb=0\tPEXPIREAT\t1700000000000\n\
        gone\tdb=0\tDEL\n\
        replaced\tdb=0\tDEL\nreplaced\tdb=0\tSADD\told\nreplaced\tdb=0\tPEXPIREAT\t99999999999999\n\
        string\told\n\
        cut\tdb=0\tDEL\ncut\tdb=0\tRPUSH\told\n";
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(export.as_bytes()).expect("the export fits into the pipe");
    drop(writer);
    let arguments = ["import", "-", "--endpoints", &cluster.endpoints().join(","), "--timeout", "60s"];
    binary::run_with_stdin(&arguments, reader.into())
        .await
        .expect(2, &["cut short", "4 lines were imported"]);
    for key in ["expired", "gone", "cut"] {
        node.expect(&format!("llen {key}"), ":2").await;
    }
    node.expect("scard replaced", ":1").await;
    node.expect("pexpiretime replaced", ":99999999999999").await;
    node.expect("strlen string", ":3").await;
}
