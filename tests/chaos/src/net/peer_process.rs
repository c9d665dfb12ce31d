//! Identifies the node that opened a loopback connection. All nodes share one address there, so this module
//! searches `/proc` for the process that owns the socket.

use std::fs;
use std::net::{SocketAddr, SocketAddrV4};

use super::CLIENTS;

/// How many times to read `/proc/net/tcp` for one socket. A read is not atomic and can skip a row while other
/// sockets are being closed.
const READ_ATTEMPTS: usize = 3;

/// Returns the node that owns the `peer` end of a connection accepted at `local_addr`, or [`CLIENTS`] if no
/// node does. `nodes` holds `(node id, pid)` pairs.
pub(crate) fn node_owning_socket(peer: SocketAddr, local_addr: SocketAddr, nodes: &[(u64, u32)]) -> u64 {
    let (SocketAddr::V4(peer), SocketAddr::V4(local_addr)) = (peer, local_addr) else { return CLIENTS };
    let read = || inode(&fs::read_to_string("/proc/net/tcp").unwrap_or_default(), peer, local_addr);
    let Some(inode) = (0..READ_ATTEMPTS).find_map(|_| read()) else { return CLIENTS };
    let expected = format!("socket:[{inode}]");
    let owns_socket = |pid: u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files
            .filter_map(|file| fs::read_link(file.path()).ok())
            .any(|link| link.as_os_str() == expected.as_str())
    };
    nodes.iter().find(|(_, pid)| owns_socket(*pid)).map_or(CLIENTS, |(node, _)| *node)
}

/// Returns the inode of a socket, given the contents of `/proc/net/tcp`.
///
/// Both endpoints must match: one local port can be used for connections to different destinations, and
/// closed connections remain listed in `TIME_WAIT` for a minute.
fn inode(table: &str, local: SocketAddrV4, remote: SocketAddrV4) -> Option<u64> {
    let ends = [local, remote]
        .map(|end| format!("{:08X}:{:04X}", u32::from_ne_bytes(end.ip().octets()), end.port()));
    let mut rows = table.lines().skip(1).map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row.get(1..3).is_some_and(|found| found == ends.as_slice()))?;
    row.get(9)?.parse().ok().filter(|inode| *inode > 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn finds_process_that_owns_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let local_addr = listener.local_addr().expect("bound");
        let stream = TcpStream::connect(local_addr).expect("a connection");
        let peer = stream.local_addr().expect("connected");
        assert_eq!(node_owning_socket(peer, local_addr, &[(7, std::process::id())]), 7);
        assert_eq!(node_owning_socket(peer, local_addr, &[(7, 1)]), CLIENTS);
        assert_eq!(node_owning_socket(peer, local_addr, &[]), CLIENTS);
    }

    #[test]
    fn socket_lookup_matches_both_endpoints() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:9C40 0100007F:1F91 06 00000000:00000000 03:00001763 00000000     0        0 0 3 0000000000000000\n\
            1: 0100007F:9C40 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 4711 1 0000000000000000\n";
        let at = |port| SocketAddrV4::new([127, 0, 0, 1].into(), port);
        assert_eq!(inode(table, at(40_000), at(8080)), Some(4711));
        assert_eq!(inode(table, at(40_000), at(8081)), None, "the connection is closed");
        assert_eq!(inode(table, at(40_001), at(8080)), None);
    }
}
