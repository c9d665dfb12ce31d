//! The fault-injecting TCP proxy in front of each node.

use std::net::SocketAddr;

use flotilla_test_support::link::{LinkFault, LinkPair, relay};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use super::CLIENTS;
use super::link_faults::Links;
use super::network::{Network, NodeAddresses, NodePort};

/// The proxy of one port of a node.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub node: u64,
    pub port: NodePort,
    pub addresses: NodeAddresses,
    pub network: Network,
    pub links: Links,
}

impl Proxy {
    /// Accepts and forwards connections until the future is dropped.
    pub async fn run(self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        let proxy = std::sync::Arc::new(self);
        let mut connection_count = 0;
        loop {
            while connections.try_join_next().is_some() {}
            // Treat accept errors, such as running out of file descriptors, as transient.
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
                continue;
            };
            let seed = proxy.node << 32 | connection_count;
            connection_count += 1;
            connections.spawn(proxy.clone().serve(stream, peer, seed));
        }
    }

    async fn serve(self: std::sync::Arc<Self>, downstream: TcpStream, peer: SocketAddr, seed: u64) {
        // This fails only if the connection is already closed.
        let Ok(local_addr) = downstream.local_addr() else { return };
        let from = match self.port {
            NodePort::Client | NodePort::Http | NodePort::Redis | NodePort::Etcd => CLIENTS,
            // The search is slow on loopback. On an async worker it would delay all other connections, whose
            // owners would then time out and open more.
            NodePort::Peer => {
                let network = self.network.clone();
                let search = tokio::task::spawn_blocking(move || network.identify_peer(peer, local_addr));
                let Ok(from) = search.await else { return };
                from
            }
        };
        let links =
            LinkPair { forward: self.links.link(from, self.node), reverse: self.links.link(self.node, from) };
        let mut fault = links.forward.fault();
        let current = fault.borrow_and_update().clone();
        match current {
            LinkFault::Reset => {
                links.forward.record_hit();
                reset(downstream);
                return;
            }
            // Keep the connection open, but do not connect to the node until the fault changes.
            LinkFault::Stalled | LinkFault::HalfOpen => {
                links.forward.record_hit();
                if fault
                    .wait_for(|fault| !matches!(fault, LinkFault::Stalled | LinkFault::HalfOpen))
                    .await
                    .is_err()
                {
                    return;
                }
            }
            LinkFault::Healthy
            | LinkFault::Delayed(_)
            | LinkFault::Throttled { .. }
            | LinkFault::Unreliable { .. } => {}
        }
        match self.network.connect(self.node, self.addresses.listen).await {
            Ok(upstream) => {
                // Disable Nagle's algorithm, which would delay small messages.
                if downstream.set_nodelay(true).and(upstream.set_nodelay(true)).is_ok() {
                    relay(downstream, upstream, &links, seed).await;
                }
            }
            // The node is not listening. A reset is the closest equivalent of a refused connection.
            Err(_) => reset(downstream),
        }
    }
}

/// Closes a connection with a TCP reset.
pub(super) fn reset(stream: TcpStream) {
    // If this fails, the peer sees a normal close, which has almost the same effect.
    drop(stream.set_zero_linger());
    drop(stream);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    const NODE: u64 = 3;
    const TO_NODE: [(u64, u64); 1] = [(CLIENTS, NODE)];
    const FROM_NODE: [(u64, u64); 1] = [(NODE, CLIENTS)];
    const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
    const NO_REPLY_WAIT: Duration = Duration::from_millis(200);

    async fn echo(listener: TcpListener) {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = stream.split();
                drop(tokio::io::copy(&mut from, &mut to).await);
            });
        }
    }

    /// Starts an echo server behind a proxy. Returns the links, the proxy's address and the tasks.
    async fn start() -> (Links, SocketAddr, JoinSet<()>) {
        let network = Network::loopback();
        let links = Links::default();
        let mut tasks = JoinSet::new();
        let (addresses, listener) = network.bind_proxy(NODE, NodePort::Client).await.expect("free ports");
        tasks.spawn(echo(TcpListener::bind(addresses.listen).await.expect("a free port")));
        let address = addresses.proxy;
        let proxy = Proxy { node: NODE, port: NodePort::Client, addresses, network, links: links.clone() };
        tasks.spawn(proxy.run(listener));
        (links, address, tasks)
    }

    async fn round_trip(stream: &mut TcpStream, text: &[u8]) -> std::io::Result<Vec<u8>> {
        stream.write_all(text).await?;
        let mut reply = vec![0; text.len()];
        stream.read_exact(&mut reply).await?;
        Ok(reply)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn delayed_bytes_arrive_in_order() {
        let (links, address, _tasks) = start().await;
        let mut stream = TcpStream::connect(address).await.expect("the proxy listens");
        assert_eq!(round_trip(&mut stream, b"hello").await.expect("a reply"), b"hello");
        assert_eq!(links.hits(&TO_NODE), 0);
        links.set(&TO_NODE, &LinkFault::Delayed(Duration::ZERO..Duration::from_millis(20)));
        for at in 0..30_u8 {
            assert_eq!(round_trip(&mut stream, &[at; 100]).await.expect("a delayed reply"), [at; 100]);
        }
        assert!(links.hits(&TO_NODE) > 10 && links.hits(&FROM_NODE) == 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stalled_bytes_arrive_after_healing() {
        let (links, address, _tasks) = start().await;
        let mut stream = TcpStream::connect(address).await.expect("the proxy listens");
        assert!(round_trip(&mut stream, b"before").await.is_ok());
        links.set(&FROM_NODE, &LinkFault::Stalled);
        let mut request = Box::pin(round_trip(&mut stream, b"while"));
        assert!(timeout(NO_REPLY_WAIT, &mut request).await.is_err(), "the reply must be held back");
        assert_eq!(links.hits(&TO_NODE), 0, "one direction only");
        links.set(&FROM_NODE, &LinkFault::Healthy);
        assert_eq!(timeout(REPLY_TIMEOUT, request).await.expect("no timeout").expect("a reply"), b"while");
        assert_eq!(links.hits(&FROM_NODE), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn reset_affects_existing_and_new_connections() {
        let (links, address, _tasks) = start().await;
        let mut old = TcpStream::connect(address).await.expect("the proxy listens");
        assert!(round_trip(&mut old, b"before").await.is_ok());
        links.set(&TO_NODE, &LinkFault::Reset);
        let reply = timeout(REPLY_TIMEOUT, old.read(&mut [0; 8])).await.expect("no timeout");
        assert_eq!(reply.expect_err("reset").kind(), std::io::ErrorKind::ConnectionReset);
        // The kernel completes the handshake, but the reset may arrive before `connect` returns.
        match TcpStream::connect(address).await {
            Ok(mut new) => assert!(
                timeout(REPLY_TIMEOUT, round_trip(&mut new, b"while")).await.expect("no timeout").is_err()
            ),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
        }
        links.set(&TO_NODE, &LinkFault::Healthy);
        let mut later = TcpStream::connect(address).await.expect("the proxy listens");
        assert!(round_trip(&mut later, b"after").await.is_ok());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn half_open_connection_never_recovers() {
        let (links, address, _tasks) = start().await;
        let mut stream = TcpStream::connect(address).await.expect("the proxy listens");
        assert!(round_trip(&mut stream, b"before").await.is_ok());
        links.set(&TO_NODE, &LinkFault::HalfOpen);
        assert!(
            timeout(NO_REPLY_WAIT, round_trip(&mut stream, b"while")).await.is_err(),
            "the data must be discarded"
        );
        links.set(&TO_NODE, &LinkFault::Healthy);
        assert!(
            timeout(NO_REPLY_WAIT, round_trip(&mut stream, b"after")).await.is_err(),
            "a connection that lost data must stay broken"
        );
        let mut new = TcpStream::connect(address).await.expect("the proxy listens");
        assert!(round_trip(&mut new, b"new").await.is_ok());
    }
}
