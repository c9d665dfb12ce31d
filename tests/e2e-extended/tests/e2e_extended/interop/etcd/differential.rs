//! Sends the same random requests to Flotilla and to etcd, and compares the replies, codes and error texts.
//!
//! `FLOTILLA_TEST_SEEDS` sets the number of seeds. Each one gets a new etcd and a new keyspace.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::Duration;

use flotilla_e2e::cluster::binary::command_with_pdeathsig;
use flotilla_e2e::cluster::eventually;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use flotilla_etcd_messages::rpc::*;
use flotilla_test_support::process::ServerProcess;
use flotilla_test_support::{ports, tools};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::join_all;
use prost::Message;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::generator::Generator;

const SEEDS: u64 = 2;
const ROUNDS: usize = 12;
const REQUESTS_PER_ROUND: usize = 100;
const WATCHERS_PER_ROUND: usize = 8;
const WAIT: Duration = Duration::from_secs(60);
/// The errors that the requests must provoke.
const ERRORS: [&str; 12] = [
    "duplicate key given in txn request",
    "key is not provided",
    "key not found",
    "lease already exists",
    "lease is provided",
    "mvcc: required revision has been compacted",
    "mvcc: required revision is a future revision",
    "request is too large",
    "requested lease not found",
    "too large lease TTL",
    "too many operations in txn request",
    "value is provided",
];

/// A response, which is compared without what identifies the server or depends on the time.
trait Reply: Message + Default + PartialEq + Debug + 'static {
    /// Clears those fields, and returns the revision.
    fn normalize(&mut self) -> i64;
}

macro_rules! replies {
    ($($response:ty $(=> $clear:expr)?,)*) => {$(
        impl Reply for $response {
            fn normalize(&mut self) -> i64 {
                $(($clear as fn(&mut Self))(self);)?
                let revision = self.header.expect("a response has a header").revision;
                self.header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
                revision
            }
        }
    )*};
}

replies! {
    RangeResponse,
    PutResponse,
    DeleteRangeResponse,
    TxnResponse,
    CompactionResponse,
    WatchResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    LeaseKeepAliveResponse,
    LeaseLeasesResponse => |it| it.leases.sort_by_key(|lease| lease.id),
    LeaseTimeToLiveResponse => |it| {
        it.keys.sort();
        it.ttl = it.ttl.signum();
    },
}

struct Server {
    channel: Channel,
    keyspace: String,
}

impl Server {
    fn new(address: &str, keyspace: &str) -> Self {
        let channel = Channel::from_shared(format!("http://{address}")).expect("a URL").connect_lazy();
        Self { channel, keyspace: keyspace.to_owned() }
    }

    /// Starts a call of any kind: on the wire, a unary one is a stream of one message.
    async fn open<Q: Message + 'static, R: Reply>(
        &self,
        method: &str,
        requests: impl futures::Stream<Item = Q> + Send + 'static,
    ) -> Result<Streaming<R>, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = tonic::Request::new(requests);
        request.metadata_mut().insert("flotilla-keyspace", self.keyspace.parse().expect("an ASCII name"));
        let path = format!("/etcdserverpb.{method}").parse().expect("a path");
        Ok(grpc.streaming(request, path, tonic_prost::ProstCodec::default()).await?.into_inner())
    }

    async fn call<Q: Message + 'static, R: Reply>(
        &self,
        method: &str,
        request: Q,
    ) -> Result<R, (Code, String)> {
        let call = async {
            let mut responses = self.open::<Q, R>(method, futures::stream::iter([request])).await?;
            let mut response = responses.message().await?.expect("a call has a response");
            assert_eq!(responses.message().await?, None);
            response.normalize();
            Ok(response)
        };
        let result = timeout(WAIT, call).await.expect("the server answers");
        result.map_err(|status: Status| (status.code(), status.message().to_owned()))
    }

    async fn watch(&self, create: &WatchCreateRequest) -> Watcher {
        let (requests, receiver) = unbounded();
        let request_union = Some(RequestUnion::CreateRequest(create.clone()));
        requests.unbounded_send(WatchRequest { request_union }).expect("the stream is open");
        let mut responses =
            self.open::<_, WatchResponse>("Watch/Watch", receiver).await.expect("the stream opens");
        let mut created = responses.message().await.expect("no error").expect("a response");
        created.normalize();
        Watcher { requests, responses, created }
    }
}

/// A stream with one watcher.
struct Watcher {
    requests: UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    created: WatchResponse,
}

impl Watcher {
    /// Returns the first response, all events until now, and the progress or the cancellation after them.
    async fn drain(mut self) -> (WatchResponse, Vec<Event>, Option<WatchResponse>) {
        let mut events = Vec::new();
        while !self.created.canceled {
            // etcd ignores this request until the watcher has caught up.
            let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            self.requests.unbounded_send(WatchRequest { request_union }).expect("the stream is open");
            let Ok(response) = timeout(Duration::from_millis(20), self.responses.message()).await else {
                continue;
            };
            let mut response = response.expect("no error").expect("a response");
            if response.events.is_empty() {
                response.normalize();
                return (self.created, events, Some(response));
            }
            assert_eq!(response.watch_id, self.created.watch_id);
            events.extend(response.events);
        }
        (self.created, events, None)
    }
}

/// The two servers of one seed.
struct Pair {
    flotilla: Server,
    etcd: Server,
    generator: Generator,
    errors: BTreeSet<String>,
    events: usize,
}

impl Pair {
    async fn compare<Q: Message + Clone + Debug + 'static, R: Reply>(&mut self, method: &str, request: Q) {
        let (found, expected) = tokio::join!(
            self.flotilla.call::<Q, R>(method, request.clone()),
            self.etcd.call::<Q, R>(method, request.clone())
        );
        assert_eq!(found, expected, "Flotilla and etcd differ in {}: {request:?}", self.flotilla.keyspace);
        match expected {
            Ok(mut response) => self.generator.revision = response.normalize(),
            Err((_, text)) => drop(self.errors.insert(text.replace("etcdserver: ", ""))),
        }
    }

    async fn compare_random_request(&mut self) {
        let generator = &mut self.generator;
        let id = generator.lease();
        macro_rules! compare {
            ($method:literal, $request:expr, $response:ty) => {{
                let request = $request;
                self.compare::<_, $response>($method, request).await
            }};
        }
        match generator.below(100) {
            0..20 => compare!("KV/Range", generator.range(), RangeResponse),
            20..42 => compare!("KV/Put", generator.put(), PutResponse),
            42..45 => compare!("KV/DeleteRange", generator.delete(), DeleteRangeResponse),
            45..84 => compare!("KV/Txn", generator.txn(), TxnResponse),
            84..87 => {
                let request = CompactionRequest { revision: generator.compaction(), physical: false };
                compare!("KV/Compact", request, CompactionResponse);
            }
            87..93 => {
                let ttl = generator.pick(&[3600, 9_000_000_000, 9_000_000_001]);
                compare!("Lease/LeaseGrant", LeaseGrantRequest { id, ttl }, LeaseGrantResponse);
            }
            93..95 => compare!("Lease/LeaseRevoke", LeaseRevokeRequest { id }, LeaseRevokeResponse),
            95 => compare!("Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id }, LeaseKeepAliveResponse),
            96 => compare!("Lease/LeaseLeases", LeaseLeasesRequest {}, LeaseLeasesResponse),
            _ => {
                let request = LeaseTimeToLiveRequest { id, keys: !generator.one_in(4) };
                compare!("Lease/LeaseTimeToLive", request, LeaseTimeToLiveResponse);
            }
        }
    }

    async fn watch(&self, create: WatchCreateRequest) -> (Watcher, Watcher, WatchCreateRequest) {
        (self.flotilla.watch(&create).await, self.etcd.watch(&create).await, create)
    }

    /// Runs requests under one watcher, and then starts further watchers in the past.
    async fn run_round(&mut self) {
        // Whether a compaction takes away the previous value of a live event is a race.
        let live = WatchCreateRequest { start_revision: 0, prev_kv: false, ..self.generator.watcher() };
        let mut watchers = vec![self.watch(live).await];
        for _ in 0..REQUESTS_PER_ROUND {
            self.compare_random_request().await;
        }
        for _ in 0..WATCHERS_PER_ROUND {
            let create = self.generator.watcher();
            watchers.push(self.watch(create).await);
        }
        let keyspace = &self.flotilla.keyspace;
        let comparisons = watchers.into_iter().map(async |(flotilla, etcd, create)| {
            let (found, expected) = tokio::join!(flotilla.drain(), etcd.drain());
            assert_eq!(found, expected, "Flotilla and etcd differ in {keyspace}: {create:?}");
            expected.1.len()
        });
        self.events +=
            timeout(WAIT, join_all(comparisons)).await.expect("watchers catch up").iter().sum::<usize>();
    }
}

/// Starts an etcd with its data in `dir`.
async fn start_etcd(dir: &std::path::Path) -> (ServerProcess, Server) {
    let address = format!("127.0.0.1:{}", ports::allocate());
    let url = format!("http://{address}");
    let peer_url = format!("http://127.0.0.1:{}", ports::allocate());
    let mut command = command_with_pdeathsig(&tools::pinned("etcd"));
    command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
    command.args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url]);
    command.args(["--initial-cluster", &format!("default={peer_url}"), "--unsafe-no-fsync"]).current_dir(dir);
    command.args(["--heartbeat-interval=20", "--election-timeout=100"]);
    let process = ServerProcess::new(0, dir.join("etcd.log"));
    process.start(command, &[]).expect("etcd starts");
    let server = Server::new(&address, "unused");
    eventually("etcd serves", WAIT, async || {
        let request = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        server.call::<_, RangeResponse>("KV/Range", request).await.map_err(|_| process.log_tail())
    })
    .await;
    (process, server)
}

#[tokio::test(flavor = "multi_thread")]
async fn random_requests_get_the_replies_of_etcd() {
    let seeds = std::env::var("FLOTILLA_TEST_SEEDS").map_or(SEEDS, |seeds| seeds.parse().unwrap());
    let cluster = super::start_cluster().await;
    let mut errors = BTreeSet::new();
    for seed in 0..seeds {
        let keyspace = format!("seed-{seed}");
        cluster.flotilla(&["etcd", "create", &keyspace]).await.expect(0, &[]);
        let dir = tempfile::tempdir().unwrap();
        let (_process, etcd) = start_etcd(dir.path()).await;
        let flotilla = Server::new(&cluster.etcd_address(1), &keyspace);
        let mut pair = Pair { flotilla, etcd, generator: Generator::new(seed), errors, events: 0 };
        for bytes in [1_500_000, 1_600_000] {
            let put =
                PutRequest { key: "large".into(), value: vec![0; bytes].into(), ..PutRequest::default() };
            pair.compare::<_, PutResponse>("KV/Put", put).await;
        }
        let delete = DeleteRangeRequest { key: "large".into(), ..DeleteRangeRequest::default() };
        pair.compare::<_, DeleteRangeResponse>("KV/DeleteRange", delete).await;
        for _ in 0..ROUNDS {
            Box::pin(pair.run_round()).await;
        }
        assert!(pair.generator.revision > 100 && pair.events > 20, "seed {seed} has done too little");
        errors = pair.errors;
    }
    assert_eq!(Vec::from_iter(errors), ERRORS);
}
