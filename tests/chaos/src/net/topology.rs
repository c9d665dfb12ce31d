//! Where nodes live: all on loopback, or each in a namespace of its own.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener as StdListener, TcpStream as StdStream};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result};
use tokio::net::{TcpListener, TcpStream};

use super::netns::{NetNamespace, Subnet, create_bridge};
use super::peer_process::node_owning_socket;
use super::{CLIENTS, netns};
use crate::host::cleanup::RunTag;

/// The ports of a node in a namespace.
const PROXY_PORT: u16 = 7000;
const NODE_PORT: u16 = 7001;

/// Where nodes live. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Network {
    namespaces: Option<(Subnet, Arc<BTreeMap<u64, NetNamespace>>)>,
    /// The pids of nodes: on loopback, the only way to tell who connects.
    pids: Arc<Mutex<BTreeMap<u64, u32>>>,
}

/// The addresses of a node.
#[derive(Clone, Debug)]
pub(crate) struct NodeAddresses {
    /// Where it listens.
    pub listen: SocketAddr,
    /// Where its proxy does.
    pub proxy: SocketAddr,
}

impl Network {
    /// All nodes on 127.0.0.1.
    pub fn loopback() -> Self {
        Self { namespaces: None, pids: Arc::default() }
    }

    /// Each of these nodes in a new namespace.
    pub async fn with_namespaces(tag: &RunTag, nodes: &[u64]) -> Result<Self> {
        let subnet = Subnet::for_this_process();
        create_bridge(tag, subnet).await?;
        let mut namespaces = BTreeMap::new();
        for node in nodes {
            namespaces.insert(*node, netns::NetNamespace::create(tag, subnet, *node).await?);
        }
        Ok(Self { namespaces: Some((subnet, Arc::new(namespaces))), pids: Arc::default() })
    }

    /// A node's namespace; none on loopback.
    pub fn netns(&self, node: u64) -> Option<&NetNamespace> {
        self.namespaces.as_ref().and_then(|(_, namespaces)| namespaces.get(&node))
    }

    /// The source address of a node's, or the clients', packets; none on loopback.
    pub fn source_address(&self, node: u64) -> Option<Ipv4Addr> {
        let (subnet, _) = self.namespaces.as_ref()?;
        Some(if node == CLIENTS { subnet.clients() } else { subnet.node(node) })
    }

    /// Notes a node's process.
    pub fn record_pid(&self, node: u64, pid: u32) {
        self.pids.lock().unwrap_or_else(PoisonError::into_inner).insert(node, pid);
    }

    /// Who is at the other end (`peer`) of a connection that was taken at `local_addr`.
    pub fn identify_peer(&self, peer: SocketAddr, local_addr: SocketAddr) -> u64 {
        if let (Some((subnet, _)), IpAddr::V4(address)) = (&self.namespaces, peer.ip()) {
            return subnet.node_at(address);
        }
        let pids = self.pids.lock().unwrap_or_else(PoisonError::into_inner).clone();
        node_owning_socket(peer, local_addr, &pids.into_iter().collect::<Vec<_>>())
    }

    /// Binds a node's proxy, and chooses where the node itself is to listen.
    pub async fn bind_proxy(&self, node: u64) -> Result<(NodeAddresses, TcpListener)> {
        let Some((subnet, namespaces)) = &self.namespaces else {
            let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.context("no free port")?;
            let addresses = NodeAddresses { listen: free_port()?, proxy: proxy.local_addr()? };
            return Ok((addresses, proxy));
        };
        let netns = namespaces.get(&node).with_context(|| format!("node {node} has no namespace"))?;
        let address = |port| SocketAddr::from((subnet.node(node), port));
        let addresses = NodeAddresses { listen: address(NODE_PORT), proxy: address(PROXY_PORT) };
        let bound = addresses.proxy;
        let listener = netns.run_inside(move || StdListener::bind(bound)).await?;
        let listener = listener.with_context(|| format!("cannot listen on {bound}"))?;
        listener.set_nonblocking(true)?;
        Ok((addresses, TcpListener::from_std(listener)?))
    }

    /// Connects to a node itself from where its proxy is.
    pub async fn connect(&self, node: u64, listen: SocketAddr) -> Result<TcpStream> {
        let Some(netns) = self.netns(node) else { return Ok(TcpStream::connect(listen).await?) };
        // To an address of its own namespace: it is there at once or refused at once.
        let stream = netns.run_inside(move || StdStream::connect(listen)).await??;
        stream.set_nonblocking(true)?;
        Ok(TcpStream::from_std(stream)?)
    }
}

/// A port that nobody has now. Another process may take it before the node does; then the node says so, and the run ends.
fn free_port() -> Result<SocketAddr> {
    let listener = StdListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no free port")?;
    Ok(listener.local_addr()?)
}
