//! A TCP proxy in front of a node that simulates an unreliable network by delaying data and cutting
//! connections at random.
//!
//! Over TCP, message loss appears as a broken connection. A cut just before a chunk is forwarded loses the
//! request, and a cut just after it loses the reply. Everything else in flight on that connection is lost
//! too, as on a real network.
//!
//! The proxy does not drop or reorder individual packets, because TCP hides both from the application.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rand::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::cluster::ports;

/// The most bytes read at once. Each read is one chunk, which is delayed or lost as a unit.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// The most chunks queued in one direction of a connection. Beyond that, the sender gets backpressure.
const CHUNKS_IN_FLIGHT_MAX: usize = 256;

/// The faults that a proxy injects. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkFaults {
    /// Each chunk is delayed by a random duration between zero and this.
    pub delay_max: Duration,
    /// The probability, per thousand chunks, of cutting the connection. Half of the cuts happen before the
    /// chunk is forwarded and half after.
    pub cut_per_mille: u32,
}

/// Counters and controls shared by all connections of a proxy.
#[derive(Debug, Default)]
struct ProxyState {
    /// For each port, the address to which new connections are forwarded.
    targets: watch::Sender<Vec<String>>,
    /// Signals all open connections to close.
    cut_all: tokio::sync::Notify,
    connections: AtomicU64,
    chunks: AtomicU64,
    bytes_sent: AtomicU64,
    cuts: AtomicU64,
    healed: AtomicBool,
    response_bytes: AtomicU64,
    /// Responses are held back once `response_bytes` reaches this limit.
    response_bytes_max: watch::Sender<Option<u64>>,
    /// One bit is flipped in each response chunk that contains these bytes.
    corrupt_pattern: watch::Sender<Option<&'static [u8]>>,
}

/// A proxy in front of one address, or of both gRPC addresses of a node. Its faults and counters cover all of
/// its ports. Dropping it closes all its connections.
pub struct Proxy {
    addresses: Vec<String>,
    state: Arc<ProxyState>,
    task: AbortHandle,
}

impl Proxy {
    /// Starts a proxy for `target` on a free port.
    pub async fn start(target: String, link_faults: LinkFaults) -> Self {
        Self::start_all(vec![target], link_faults).await
    }

    /// Starts a proxy for a node's client address and its peer address, on two free ports.
    pub async fn start_for_node(target: String, peer_target: String, link_faults: LinkFaults) -> Self {
        Self::start_all(vec![target, peer_target], link_faults).await
    }

    async fn start_all(targets: Vec<String>, link_faults: LinkFaults) -> Self {
        let addresses: Vec<_> = targets.iter().map(|_| format!("127.0.0.1:{}", ports::allocate())).collect();
        let state = Arc::<ProxyState>::default();
        state.targets.send_replace(targets);
        let mut servers = Vec::new();
        for (port, address) in addresses.iter().enumerate() {
            let listener = TcpListener::bind(address).await.expect("the port was free a moment ago");
            servers.push(serve(listener, port, link_faults, state.clone()));
        }
        let task = tokio::spawn(futures::future::join_all(servers)).abort_handle();
        Self { addresses, state, task }
    }

    /// Returns the proxy's listen address. For a node, it leads to the client port.
    pub fn address(&self) -> String {
        self.addresses[0].clone()
    }

    /// Returns the listen address that leads to the node's peer port. Requires [`Proxy::start_for_node`].
    pub fn peer_address(&self) -> String {
        self.addresses[1].clone()
    }

    /// Forwards new connections to `target`. Open connections keep their target, as they do when a DNS record
    /// changes.
    pub fn set_target(&self, target: &str) {
        self.state.targets.send_modify(|targets| target.clone_into(&mut targets[0]));
    }

    /// Like [`Proxy::set_target`], for the connections to [`Proxy::peer_address`].
    pub fn set_peer_target(&self, target: &str) {
        self.state.targets.send_modify(|targets| target.clone_into(&mut targets[1]));
    }

    /// Closes all open connections.
    pub fn cut_all(&self) {
        self.state.cut_all.notify_waiters();
    }

    /// Closes all connections and ports, so that new connections are refused.
    pub async fn close(&self) {
        self.task.abort();
        while !self.task.is_finished() {
            tokio::task::yield_now().await;
        }
    }

    /// Returns the number of connections cut so far.
    pub fn cuts(&self) -> u64 {
        self.state.cuts.load(Ordering::Relaxed)
    }

    /// Returns the number of chunks read so far, in both directions.
    pub fn chunks(&self) -> u64 {
        self.state.chunks.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that clients have sent.
    pub fn bytes_sent(&self) -> u64 {
        self.state.bytes_sent.load(Ordering::Relaxed)
    }

    /// Holds back responses once their total over all connections reaches `bytes`, until [`Proxy::heal`] is
    /// called.
    pub fn hold_responses_after(&self, bytes: u64) {
        self.state.response_bytes_max.send_replace(Some(bytes));
    }

    /// Returns whether responses are being held back.
    pub fn is_holding(&self) -> bool {
        let response_bytes = self.state.response_bytes.load(Ordering::Relaxed);
        self.state.response_bytes_max.borrow().is_some_and(|limit| response_bytes >= limit)
    }

    /// Flips one bit of `bytes` in every response that contains them, like a faulty network card, until
    /// [`Proxy::heal`] is called.
    pub fn corrupt_responses_containing(&self, bytes: &'static [u8]) {
        self.state.corrupt_pattern.send_replace(Some(bytes));
    }

    /// Stops injecting faults and releases any held responses.
    pub fn heal(&self) {
        self.state.healed.store(true, Ordering::Relaxed);
        self.state.response_bytes_max.send_replace(None);
        self.state.corrupt_pattern.send_replace(None);
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves the proxy's port with the index `port`.
async fn serve(listener: TcpListener, port: usize, link_faults: LinkFaults, state: Arc<ProxyState>) {
    // Dropping the set aborts all connections when this task is aborted.
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        state.connections.fetch_add(1, Ordering::Relaxed);
        connections.spawn(proxy_connection(client, port, link_faults, state.clone()));
    }
}

async fn proxy_connection(client: TcpStream, port: usize, link_faults: LinkFaults, state: Arc<ProxyState>) {
    let cut_all = state.cut_all.notified();
    let target = state.targets.borrow()[port].clone();
    // If the target is down, returning closes the client's connection too.
    let Ok(server) = TcpStream::connect(&target).await else { return };
    if client.set_nodelay(true).is_err() || server.set_nodelay(true).is_err() {
        return;
    }
    let cut = CancellationToken::new();
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    let upstream = Forwarder { link_faults, state: state.clone(), cut: cut.clone(), from_client: true };
    let downstream = Forwarder { link_faults, state: state.clone(), cut: cut.clone(), from_client: false };
    let forward_both =
        async { tokio::join!(upstream.run(from_client, to_server), downstream.run(from_server, to_client)) };
    tokio::select! {
        () = cut.cancelled() => {}
        () = cut_all => {}
        _ = forward_both => {}
    }
}

/// One direction of a connection.
struct Forwarder {
    link_faults: LinkFaults,
    state: Arc<ProxyState>,
    cut: CancellationToken,
    from_client: bool,
}

struct Chunk {
    due: Instant,
    bytes: Vec<u8>,
    /// Whether to cut the connection after forwarding this chunk.
    cut_after: bool,
}

impl Forwarder {
    async fn run(self, from: OwnedReadHalf, to: OwnedWriteHalf) {
        let (sender, receiver) = mpsc::channel(CHUNKS_IN_FLIGHT_MAX);
        tokio::join!(self.read(from, sender), self.write(to, receiver));
    }

    async fn read(&self, mut from: OwnedReadHalf, sender: mpsc::Sender<Chunk>) {
        let mut buffer = vec![0; CHUNK_BYTES_MAX];
        loop {
            let length = match from.read(&mut buffer).await {
                Ok(length) if length > 0 => length,
                // When one side closes or fails, close the other side too.
                _ => return self.cut.cancel(),
            };
            self.state.chunks.fetch_add(1, Ordering::Relaxed);
            if self.from_client {
                self.state.bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
            } else {
                let before = self.state.response_bytes.fetch_add(length as u64, Ordering::Relaxed);
                let mut limit = self.state.response_bytes_max.subscribe();
                drop(limit.wait_for(|limit| limit.is_none_or(|limit| before < limit)).await);
                self.corrupt(&mut buffer[..length]);
            }
            let (delay, delivery) = self.draw_fault();
            if delivery == Delivery::CutBefore {
                self.state.cuts.fetch_add(1, Ordering::Relaxed);
                return self.cut.cancel();
            }
            let cut_after = delivery == Delivery::CutAfter;
            let chunk = Chunk { due: Instant::now() + delay, bytes: buffer[..length].to_vec(), cut_after };
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    }

    async fn write(&self, mut to: OwnedWriteHalf, mut receiver: mpsc::Receiver<Chunk>) {
        while let Some(chunk) = receiver.recv().await {
            sleep_until(chunk.due).await;
            let written = to.write_all(&chunk.bytes).await;
            if chunk.cut_after {
                self.state.cuts.fetch_add(1, Ordering::Relaxed);
            }
            if chunk.cut_after || written.is_err() {
                return self.cut.cancel();
            }
        }
    }

    fn corrupt(&self, response: &mut [u8]) {
        let Some(bytes) = *self.state.corrupt_pattern.borrow() else { return };
        if let Some(index) = response.windows(bytes.len()).position(|window| window == bytes) {
            response[index] ^= 1;
        }
    }

    fn draw_fault(&self) -> (Duration, Delivery) {
        if self.state.healed.load(Ordering::Relaxed) {
            return (Duration::ZERO, Delivery::Forward);
        }
        let mut rng = rand::rng();
        let delay = self.link_faults.delay_max.mul_f64(rng.random());
        let delivery = match rng.random_range(0..2000) {
            roll if roll < self.link_faults.cut_per_mille => Delivery::CutBefore,
            roll if roll < 2 * self.link_faults.cut_per_mille => Delivery::CutAfter,
            _ => Delivery::Forward,
        };
        (delay, delivery)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Delivery {
    Forward,
    CutBefore,
    CutAfter,
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn start_echo_server() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("a bound address").to_string();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut from, mut to) = stream.into_split();
                    let _ = tokio::io::copy(&mut from, &mut to).await;
                });
            }
        });
        address
    }

    async fn round_trips(stream: &mut TcpStream, text: &[u8]) -> bool {
        let mut received = vec![0; text.len()];
        stream.write_all(text).await.is_ok()
            && stream.read_exact(&mut received).await.is_ok()
            && received == text
    }

    #[tokio::test]
    async fn delayed_bytes_arrive_unchanged() {
        let link_faults = LinkFaults { delay_max: Duration::from_millis(5), cut_per_mille: 0 };
        let proxy = Proxy::start(start_echo_server().await, link_faults).await;
        let mut stream = TcpStream::connect(proxy.address()).await.expect("the proxy listens");
        for index in 0..50_u8 {
            assert!(round_trips(&mut stream, &[index; 100]).await);
        }
        assert!(proxy.chunks() >= 100 && proxy.cuts() == 0);
        assert_eq!(proxy.bytes_sent(), 5000);
    }

    #[tokio::test]
    async fn connections_are_cut_until_healed() {
        let proxy = Proxy::start(
            start_echo_server().await,
            LinkFaults { delay_max: Duration::ZERO, cut_per_mille: 200 },
        )
        .await;
        let mut cut = 0;
        for _ in 0..20 {
            let mut stream = TcpStream::connect(proxy.address()).await.expect("the proxy listens");
            for _ in 0..50 {
                if !round_trips(&mut stream, b"hello").await {
                    cut += 1;
                    break;
                }
            }
        }
        assert!(cut > 15 && proxy.cuts() >= cut, "{cut} connections broke, {} were cut", proxy.cuts());
        proxy.heal();
        let mut stream = TcpStream::connect(proxy.address()).await.expect("the proxy listens");
        for _ in 0..50 {
            assert!(round_trips(&mut stream, b"hello").await);
        }
    }
}
