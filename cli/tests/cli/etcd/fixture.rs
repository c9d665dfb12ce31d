//! A cluster of one node in this process, a client of any etcd API, and a running copy.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_client::{Client, Environment, NewGroup};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::{self, request_op};
use flotilla_node::{Node, NodeOptions, NodeSettings};
use flotilla_test_support::link::{self, LinkPair};
use flotilla_test_support::ports;
use flotilla_types::{ClusterId, NodeId};
use prost::Message;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStderr, Command};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::finalize::retry;
use crate::{CommandOutput, EXIT_SUCCESS, assert_fails, decode_output, flotilla, run};

const TIMEOUT: Duration = Duration::from_secs(120);

pub fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], ports::allocate()))
}

pub struct Cluster {
    node: Node,
    pub endpoint: String,
    pub etcd_address: String,
    pub keyspaces: Keyspaces,
    _dir: tempfile::TempDir,
}

impl Cluster {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [listen, peer, etcd] = [(); 3].map(|()| free_address());
        let options = NodeOptions {
            node: NodeId(1),
            cluster: ClusterId(1),
            dir: dir.path().join("node"),
            listen,
            advertise: None,
            peer_listen: Some(peer),
            peer_advertise: None,
            http: None,
            redis: None,
            redis_advertise: None,
            etcd: Some(etcd),
            etcd_advertise: None,
            controllers: vec![(NodeId(1), peer.to_string())],
            zone: String::new(),
            enforce_access: false,
            version: "test",
            settings: NodeSettings { unsafe_no_fsync: true, ..NodeSettings::default() },
        };
        let node = Box::pin(Node::start(options, Environment::real())).await.unwrap();
        node.init(4).await.unwrap();
        let endpoint = listen.to_string();
        let client = retry(async || Client::connect([endpoint.as_str()]).await).await;
        retry(async || client.admin().join(vec![NewGroup { gid: 1, nodes: vec![1] }]).await).await;
        let keyspaces = Keyspaces::of(&client);
        retry(async || keyspaces.list().await).await;
        Self { node, endpoint, etcd_address: etcd.to_string(), keyspaces, _dir: dir }
    }

    pub async fn stop(self) {
        self.node.stop().await;
    }

    fn arguments<'a>(&'a self, line: &'a str) -> Vec<&'a str> {
        ["--endpoints", &self.endpoint, "etcd"].into_iter().chain(line.split(' ')).collect()
    }

    /// Runs `flotilla etcd LINE`, which must succeed, and returns its output.
    pub fn run(&self, line: &str) -> String {
        let result = run(&self.arguments(line));
        assert_eq!(result.code, EXIT_SUCCESS, "{line}: {}", result.err);
        result.out
    }

    pub fn assert_fails(&self, line: &str, code: i32, expected: &str) {
        assert_fails(&self.arguments(line), code, &[expected]);
    }

    /// Starts `flotilla etcd copy LINE`, with `password` for its `--from-user`.
    pub fn start_copy(&self, line: &str, password: &str) -> Copy {
        let mut command = Command::from(flotilla());
        command.args(self.arguments(&format!("copy {line}"))).env("FLOTILLA_FROM_PASSWORD", password);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().unwrap();
        let errors = BufReader::new(child.stderr.take().unwrap()).lines();
        Copy { child, errors, log: String::new() }
    }

    pub fn etcd(&self, keyspace: &'static str) -> Etcd {
        Etcd::new(&self.etcd_address, keyspace)
    }
}

pub struct Copy {
    child: Child,
    errors: Lines<BufReader<ChildStderr>>,
    log: String,
}

impl Copy {
    async fn read_line(&mut self) -> Option<String> {
        let line = tokio::time::timeout(TIMEOUT, self.errors.next_line()).await.expect(&self.log).unwrap()?;
        self.log += &format!("{line}\n");
        Some(line)
    }

    pub async fn wait_for(&mut self, text: &str) {
        while !self.read_line().await.unwrap_or_else(|| panic!("no {text:?} in {}", self.log)).contains(text)
        {
        }
    }

    pub async fn type_finish(&mut self) {
        self.child.stdin.as_mut().unwrap().write_all(b"finish\n").await.unwrap();
    }

    pub async fn output(mut self) -> CommandOutput {
        while self.read_line().await.is_some() {}
        CommandOutput { err: self.log, ..decode_output(self.child.wait_with_output().await.unwrap()) }
    }
}

/// Relays connections to `target`, and returns its own address.
pub async fn start_relay(target: String, links: Arc<LinkPair>) -> SocketAddr {
    let address = free_address();
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((downstream, _)) = listener.accept().await {
            let upstream = TcpStream::connect(&target).await.unwrap();
            let links = links.clone();
            tokio::spawn(async move { link::relay(downstream, upstream, &links, 0).await });
        }
    });
    address
}

/// A client of a real etcd, or of one keyspace.
#[derive(Clone)]
pub struct Etcd {
    channel: Channel,
    keyspace: &'static str,
}

impl Etcd {
    pub fn new(address: &str, keyspace: &'static str) -> Self {
        Self { channel: Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy(), keyspace }
    }

    pub async fn call<M, R>(&self, method: &str, message: M) -> Result<R, Status>
    where
        M: Message + 'static,
        R: Message + Default + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let mut request = Request::new(message);
        request.metadata_mut().insert("flotilla-keyspace", self.keyspace.parse().unwrap());
        let path = format!("/etcdserverpb.{method}").parse().unwrap();
        Ok(client.unary(request, path, tonic_prost::ProstCodec::default()).await?.into_inner())
    }

    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, lease: i64) {
        self.put_all(&[key.into()], &value.into(), lease).await;
    }

    pub async fn put_all(&self, keys: &[Bytes], value: &Bytes, lease: i64) {
        let put = |key: &Bytes| {
            let put = rpc::PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
            rpc::RequestOp { request: Some(request_op::Request::RequestPut(put)) }
        };
        for keys in keys.chunks(100) {
            let txn = rpc::TxnRequest { success: keys.iter().map(put).collect(), ..Default::default() };
            let () = self.call("KV/Txn", txn).await.unwrap();
        }
    }

    pub async fn delete(&self, key: &'static str, range_end: &'static str) {
        let request =
            rpc::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        let () = self.call("KV/DeleteRange", request).await.unwrap();
    }

    pub async fn grant(&self, id: i64, ttl: i64) {
        let () = self.call("Lease/LeaseGrant", rpc::LeaseGrantRequest { id, ttl }).await.unwrap();
    }

    pub async fn revoke(&self, id: i64) {
        let () = self.call("Lease/LeaseRevoke", rpc::LeaseRevokeRequest { id }).await.unwrap();
    }

    /// Returns the current revision, and all keys at `revision`.
    pub async fn list(&self, revision: i64) -> Result<(i64, Vec<KeyValue>), Status> {
        let all =
            rpc::RangeRequest { key: "\0".into(), range_end: "\0".into(), revision, ..Default::default() };
        let response: rpc::RangeResponse = self.call("KV/Range", all).await?;
        Ok((response.header.unwrap().revision, response.kvs))
    }

    /// Returns the id, the granted TTL and the number of keys of each lease, ordered by id.
    pub async fn leases(&self) -> Vec<(i64, i64, usize)> {
        let listed: rpc::LeaseLeasesResponse = self.call("Lease/LeaseLeases", ()).await.unwrap();
        let mut leases = Vec::new();
        for rpc::LeaseStatus { id } in listed.leases {
            let request = rpc::LeaseTimeToLiveRequest { id, keys: true };
            let lease: rpc::LeaseTimeToLiveResponse =
                self.call("Lease/LeaseTimeToLive", request).await.unwrap();
            leases.push((id, lease.granted_ttl, lease.keys.len()));
        }
        leases.sort_unstable();
        leases
    }
}
