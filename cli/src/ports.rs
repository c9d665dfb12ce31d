//! Assigns the ports of a local cluster and checks that they are free.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::EndpointErrorKind;
use flotilla_node::PEER_PORT_OFFSET;

use crate::exit;

/// Node `i` serves gRPC on the base port plus `i`, and HTTP this many ports higher. The Redis ports are in a
/// third range of the same size, the peer ports in the fourth, and the etcd ports in the fifth.
const LISTENER_PORT_STRIDE: u16 = 100;
const ETCD_PORT_OFFSET: u16 = 4 * LISTENER_PORT_STRIDE;
/// The maximum number of nodes. With more, the gRPC and HTTP port ranges would overlap.
pub const NODES_MAX: u32 = LISTENER_PORT_STRIDE as u32 - 1;
/// The timeout for asking the process on an occupied port whether it is a Flotilla node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time allowed for the kernel to release the port of a killed process.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// The default of `--base-port`.
pub const BASE_PORT_DEFAULT: u16 = 7100;
/// The amount added to the base port to suggest another one when a port is in use.
const BASE_PORT_STEP: usize = 1000;
/// The first port that Linux gives to outgoing connections by default. Other systems start higher.
const EPHEMERAL_PORT_MIN: u16 = 32_768;

/// The listen addresses of one node of a local cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ports {
    /// The gRPC address for clients.
    pub grpc: SocketAddr,
    /// The HTTP address.
    pub http: SocketAddr,
    /// The address for Redis clients.
    pub redis: SocketAddr,
    /// The gRPC address for other nodes.
    pub peer: SocketAddr,
    /// The address for etcd clients.
    pub etcd: SocketAddr,
}

/// Returns the largest base port for which all port ranges of `nodes` nodes fit below 65536.
pub const fn base_port_max(nodes: u32) -> u32 {
    u16::MAX as u32 - ETCD_PORT_OFFSET as u32 - nodes
}

/// Returns the addresses of `node`. `base` must be at most [`base_port_max`], which `up` checks at creation.
pub fn for_node(base: u16, node: u32) -> Ports {
    let address_at = |stride: u16| {
        let port = u32::from(base) + u32::from(stride) + node;
        SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(port).unwrap_or(u16::MAX)))
    };
    Ports {
        grpc: address_at(0),
        http: address_at(LISTENER_PORT_STRIDE),
        redis: address_at(2 * LISTENER_PORT_STRIDE),
        peer: address_at(PEER_PORT_OFFSET),
        etcd: address_at(ETCD_PORT_OFFSET),
    }
}

/// Fails if a port of `node` is in use. If a Flotilla node is using it, the error names that node and its
/// cluster.
pub async fn check_free(base: u16, node: u32) -> Result<()> {
    let Ports { grpc, http, redis, peer, .. } = for_node(base, node);
    for (address, protocol) in [(grpc, "gRPC"), (http, "HTTP"), (redis, "Redis"), (peer, "peer gRPC")] {
        match bind(address).await {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(in_use_error(base, node, address.port(), protocol).await);
            }
            Err(error) => {
                return Err(exit::failure(format!(
                    "cannot listen on {address}, node {node}'s {protocol} port: {error}"
                )));
            }
        }
    }
    Ok(())
}

/// Returns the etcd address of `node`, unless it is out of range or in use. Release 0.2.0 did not use that
/// port, so an existing cluster must also start without it.
pub async fn free_etcd_address(base: u16, node: u32) -> Option<SocketAddr> {
    let address = for_node(base, node).etcd;
    (u32::from(base) <= base_port_max(node) && bind(address).await.is_ok()).then_some(address)
}

/// Like [`check_free`], for a node of a new cluster, which needs its etcd port too.
pub async fn check_free_for_new(base: u16, node: u32) -> Result<()> {
    check_free(base, node).await?;
    match free_etcd_address(base, node).await {
        Some(_) => Ok(()),
        None => Err(in_use_error(base, node, for_node(base, node).etcd.port(), "etcd").await),
    }
}

/// Checks that `address` can be bound. Retries briefly, because the kernel releases the ports of a killed
/// process with a delay.
async fn bind(address: SocketAddr) -> io::Result<()> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address) {
            Err(error)
                if error.kind() == io::ErrorKind::AddrInUse && started.elapsed() < PORT_RELEASE_TIMEOUT =>
            {
                tokio::time::sleep(BIND_RETRY_INTERVAL).await;
            }
            bound => return bound.map(drop),
        }
    }
}

async fn in_use_error(base: u16, node: u32, port: u16, protocol: &str) -> anyhow::Error {
    let grpc = for_node(base, node).grpc.to_string();
    let prober = flotilla_admin::Prober::new(flotilla_env::Environment::real(), PROBE_TIMEOUT);
    let owner = match prober.status(&grpc).await {
        Ok(status) => format!("node {} of cluster {}", status.node, status.cluster),
        Err(failure) if failure.kind == EndpointErrorKind::Denied => "another account's cluster".to_owned(),
        Err(_) if port >= EPHEMERAL_PORT_MIN => format!(
            "another process or by a recent outgoing connection (those use ports from {EPHEMERAL_PORT_MIN})"
        ),
        Err(_) => "another process".to_owned(),
    };
    exit::failure(format!(
        "port {port} (node {node}'s {protocol}) is in use by {owner}; free the port, or create the cluster \
         with --base-port {}",
        suggest_base(base, |address| TcpListener::bind(address).is_ok())
    ))
}

/// Returns another base port, all of whose ports are below those of outgoing connections, and whose first
/// port `is_free`.
fn suggest_base(base: u16, is_free: impl Fn(SocketAddr) -> bool) -> u16 {
    let is_low = |base: &u16| u32::from(*base + ETCD_PORT_OFFSET) + NODES_MAX < u32::from(EPHEMERAL_PORT_MIN);
    let after = |base: u16| (base..EPHEMERAL_PORT_MIN).step_by(BASE_PORT_STEP);
    let mut candidates = after(base).skip(1).chain(after(BASE_PORT_DEFAULT)).filter(is_low);
    candidates.find(|base| is_free(for_node(*base, 1).grpc)).unwrap_or(BASE_PORT_DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_follow_documented_layout() {
        let ports = for_node(7100, 3);
        let addresses = [ports.grpc, ports.http, ports.redis, ports.peer, ports.etcd];
        assert_eq!(addresses.map(|address| address.port()), [7103, 7203, 7303, 7403, 7503]);
        let last = for_node(base_port_max(99) as u16, 99);
        assert_eq!((last.grpc.port(), last.etcd.port()), (u16::MAX - 400, u16::MAX));
    }

    #[test]
    fn suggested_base_port_avoids_the_ephemeral_range_and_other_clusters() {
        assert_eq!([7100, 31_500, 41_100].map(|base| suggest_base(base, |_| true)), [8100, 7100, 7100]);
        assert_eq!(suggest_base(7100, |address| address.port() != 8101), 9100);
    }

    #[tokio::test]
    async fn reports_port_in_use() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let error = check_free(port - 1, 1).await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("port {port} (node 1's gRPC) is in use by another process")),
            "{error}"
        );
    }
}
