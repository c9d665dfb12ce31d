//! The network layout: either all nodes on loopback, or each node in its own network namespace.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::Arc;

use anyhow::{Context, Result};
use flotilla_test_support::ports;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};

use super::netns::{NetNamespace, Subnet, create_bridge};
use super::peer_process::node_owning_socket;
use super::{CLIENTS, netns};
use crate::host::cleanup::RunTag;

/// One of the ports of a node. Each has its own proxy.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NodePort {
    Client,
    Peer,
    Http,
    Redis,
    Etcd,
}

impl NodePort {
    /// Returns the port numbers of the proxy and of the node inside a namespace.
    fn numbers(self) -> (u16, u16) {
        match self {
            Self::Client => (7000, 7001),
            Self::Http => (7100, 7101),
            Self::Redis => (7200, 7201),
            Self::Peer => (7300, 7301),
            Self::Etcd => (7500, 7501),
        }
    }
}

/// The network layout of a run. Clones share the same state.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    namespaces: Option<(Subnet, Arc<BTreeMap<u64, NetNamespace>>)>,
    /// The pid of each node, used on loopback to identify the sender of a connection.
    pids: Arc<Mutex<BTreeMap<u64, u32>>>,
}

/// The addresses of one [`NodePort`] of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeAddresses {
    /// The address on which the node listens.
    pub listen: SocketAddr,
    /// The address of the node's proxy, which the node advertises.
    pub proxy: SocketAddr,
}

impl Network {
    /// Returns a layout with all nodes on 127.0.0.1.
    pub fn loopback() -> Self {
        Self { namespaces: None, pids: Arc::default() }
    }

    /// Creates a bridge and a namespace for each of `nodes`.
    pub async fn with_namespaces(tag: &RunTag, nodes: &[u64]) -> Result<Self> {
        let subnet = Subnet::for_this_process();
        create_bridge(tag, subnet).await?;
        let mut namespaces = BTreeMap::new();
        for node in nodes {
            namespaces.insert(*node, netns::NetNamespace::create(tag, subnet, *node).await?);
        }
        Ok(Self { namespaces: Some((subnet, Arc::new(namespaces))), pids: Arc::default() })
    }

    /// Returns the namespace of `node`, or `None` on loopback.
    pub fn netns(&self, node: u64) -> Option<&NetNamespace> {
        self.namespaces.as_ref().and_then(|(_, namespaces)| namespaces.get(&node))
    }

    /// Returns the source address of packets from `node`, which may be [`CLIENTS`]. Returns `None` on
    /// loopback.
    pub fn source_address(&self, node: u64) -> Option<Ipv4Addr> {
        let (subnet, _) = self.namespaces.as_ref()?;
        Some(if node == CLIENTS { subnet.clients() } else { subnet.node(node) })
    }

    /// Records the current pid of `node`.
    pub fn record_pid(&self, node: u64, pid: u32) {
        self.pids.lock().insert(node, pid);
    }

    /// Returns the node that opened a connection from `peer` to `local_addr`, or [`CLIENTS`].
    pub fn identify_peer(&self, peer: SocketAddr, local_addr: SocketAddr) -> u64 {
        if let (Some((subnet, _)), IpAddr::V4(address)) = (&self.namespaces, peer.ip()) {
            return subnet.node_at(address);
        }
        let pids = self.pids.lock().clone();
        node_owning_socket(peer, local_addr, &pids.into_iter().collect::<Vec<_>>())
    }

    /// Binds the listener of a node's proxy and chooses the node's own listen address.
    pub async fn bind_proxy(&self, node: u64, port: NodePort) -> Result<(NodeAddresses, TcpListener)> {
        let Some((subnet, namespaces)) = &self.namespaces else {
            let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("no free port")?;
            // An ephemeral port could be taken by another socket while the node is down.
            let listen = (Ipv4Addr::LOCALHOST, ports::allocate()).into();
            let addresses = NodeAddresses { listen, proxy: proxy.local_addr()? };
            return Ok((addresses, proxy));
        };
        let netns = namespaces.get(&node).with_context(|| format!("node {node} has no namespace"))?;
        let address = |port| SocketAddr::from((subnet.node(node), port));
        let (proxy_port, node_port) = port.numbers();
        let addresses = NodeAddresses { listen: address(node_port), proxy: address(proxy_port) };
        let bound = addresses.proxy;
        let listener = netns.run_inside(move || StdListener::bind(bound)).await?;
        let listener = listener.with_context(|| format!("cannot listen on {bound}"))?;
        listener.set_nonblocking(true)?;
        Ok((addresses, TcpListener::from_std(listener)?))
    }

    /// Connects directly to a node, from inside its namespace if it has one.
    pub async fn connect(&self, node: u64, listen: SocketAddr) -> Result<TcpStream> {
        let Some(netns) = self.netns(node) else { return Ok(TcpStream::connect(listen).await?) };
        // A blocking connect is fine: the address is local to the namespace, so it succeeds or fails
        // immediately.
        let stream = netns.run_inside(move || StdStream::connect(listen)).await??;
        stream.set_nonblocking(true)?;
        Ok(TcpStream::from_std(stream)?)
    }
}
