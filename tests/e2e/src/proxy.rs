//! A TCP proxy in front of a node or an object store. It listens and connects, and
//! [`flotilla_test_support::link`] relays the data and injects the faults.

use std::sync::Arc;
use std::time::Duration;

use flotilla_test_support::link::{LinkFault, LinkPair, relay};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};

use crate::cluster::ports;

/// The faults that a proxy injects. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkFaults {
    /// Each chunk is delayed by a random duration between zero and this.
    pub delay_max: Duration,
    /// The probability, per thousand chunks, of cutting the connection.
    pub cut_per_mille: u32,
}

/// Counters and controls shared by all connections of a proxy.
#[derive(Debug, Default)]
struct ProxyState {
    /// For each port, the address to which new connections are forwarded.
    targets: watch::Sender<Vec<String>>,
    /// Signals all open connections to close.
    cut_all: tokio::sync::Notify,
    links: LinkPair,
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
        let LinkFaults { delay_max, cut_per_mille } = link_faults;
        for link in [&state.links.forward, &state.links.reverse] {
            link.set_fault(LinkFault::Unreliable { delay_max, cut_per_mille });
        }
        let mut servers = Vec::new();
        for (port, address) in addresses.iter().enumerate() {
            let listener = TcpListener::bind(address).await.expect("the port was free a moment ago");
            servers.push(serve(listener, port, state.clone()));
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
        self.state.links.forward.cuts() + self.state.links.reverse.cuts()
    }

    /// Returns the number of bytes that clients have sent.
    pub fn bytes_sent(&self) -> u64 {
        self.state.links.forward.bytes()
    }

    /// Like [`Proxy::hold_responses_after`], for the bytes that clients send.
    pub fn hold_requests_after(&self, bytes: u64) {
        self.state.links.forward.hold_after(bytes);
    }

    /// Holds back responses once their total over all connections reaches `bytes`, until [`Proxy::heal`] is
    /// called.
    pub fn hold_responses_after(&self, bytes: u64) {
        self.state.links.reverse.hold_after(bytes);
    }

    /// Returns whether responses are being held back.
    pub fn is_holding(&self) -> bool {
        self.state.links.reverse.is_holding()
    }

    /// Flips one bit of `bytes` in every response that contains them, like a faulty network card, until
    /// [`Proxy::heal`] is called.
    pub fn corrupt_responses_containing(&self, bytes: &'static [u8]) {
        self.state.links.reverse.corrupt_chunks_containing(bytes);
    }

    /// Stops injecting faults and releases any held data.
    pub fn heal(&self) {
        self.state.links.forward.heal();
        self.state.links.reverse.heal();
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Serves the proxy's port with the index `port`.
async fn serve(listener: TcpListener, port: usize, state: Arc<ProxyState>) {
    // Dropping the set aborts all connections when this task is aborted.
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(proxy_connection(client, port, state.clone()));
    }
}

async fn proxy_connection(client: TcpStream, port: usize, state: Arc<ProxyState>) {
    let cut_all = state.cut_all.notified();
    let target = state.targets.borrow()[port].clone();
    // If the target is down, returning closes the client's connection too.
    let Ok(server) = TcpStream::connect(&target).await else { return };
    if client.set_nodelay(true).is_err() || server.set_nodelay(true).is_err() {
        return;
    }
    tokio::select! {
        () = cut_all => {}
        () = relay(client, server, &state.links, rand::random()) => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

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
        assert_eq!(proxy.cuts(), 0);
        assert_eq!(proxy.state.links.reverse.bytes(), 5000);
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
