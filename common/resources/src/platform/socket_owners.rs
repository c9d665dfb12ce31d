//! Asks Linux which account has opened the other end of a TCP connection within this host.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};

use procfs::net::TcpState;
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};

// From the kernel's headers; see sock_diag(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const IPPROTO_TCP: u8 = 6;
const LOOPBACK_INTERFACE: u32 = 1;
/// The size of `nlmsghdr`, and that of a request, which adds `inet_diag_req_v2`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: u32 = 72;
/// The offsets of fields in `inet_diag_msg`.
const STATE_OFFSET: usize = 1;
const UID_OFFSET: usize = 64;
const INODE_OFFSET: usize = 68;

/// A read of `/proc/net/tcp` is not atomic, and can skip a row while other sockets close.
const TABLE_READS_MAX: usize = 3;

/// A way to look up the owner of a socket, which has been shown to work on this host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SocketOwners(Source);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Source {
    /// One netlink request, which takes microseconds.
    SockDiag,
    /// A scan of all sockets, which takes milliseconds. Small kernels and sandboxes have only this.
    ProcNet,
}

/// What the kernel reports about a socket.
struct Entry {
    state: Option<TcpState>,
    uid: u32,
    inode: u64,
}

impl SocketOwners {
    /// Returns the fastest way that reports the right owner for a connection of this process.
    ///
    /// # Errors
    /// Fails if none does, or if other accounts would be reported as that of this process.
    pub fn detect() -> io::Result<Self> {
        let own = rustix::process::geteuid().as_raw();
        let read = |path| std::fs::read_to_string(path).unwrap_or_default();
        if is_ambiguous(own, &read("/proc/sys/kernel/overflowuid"), &read("/proc/self/uid_map")) {
            return Err(io::Error::other(format!("this user namespace shows them all as uid {own}")));
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let server = listener.local_addr()?;
        let connection = TcpStream::connect(server)?;
        let client = connection.local_addr()?;
        let works = |owners: &Self| owners.peer_uid(server, client).is_ok_and(|uid| uid == Some(own));
        let found = [Source::SockDiag, Source::ProcNet].map(Self).into_iter().find(works);
        found.ok_or_else(|| io::Error::other("neither sock_diag nor /proc/net/tcp shows a socket's owner"))
    }

    /// Returns the uid of the account that has connected from `peer` to `local`. Returns `None` if no process
    /// in this network namespace has that socket open, as after the client has closed it.
    ///
    /// # Errors
    /// Fails if the kernel cannot be asked, for example because the process is out of file descriptors.
    pub fn peer_uid(self, local: SocketAddr, peer: SocketAddr) -> io::Result<Option<u32>> {
        let entry = match self.0 {
            Source::SockDiag => ask_sock_diag(canonical(peer), canonical(local))?,
            Source::ProcNet => search_proc_net(canonical(peer), canonical(local))?,
        };
        // A closed socket has no inode, and is reported as root's. If the socket is gone altogether,
        // sock_diag reports one that listens on its port instead.
        let is_open = |entry: &Entry| {
            entry.inode != 0
                && matches!(
                    entry.state,
                    Some(TcpState::Established | TcpState::FinWait1 | TcpState::FinWait2)
                )
        };
        Ok(entry.filter(is_open).map(|entry| entry.uid))
    }
}

/// Returns whether `uid` also stands for other accounts. A user namespace shows each account that its
/// `uid_map` lacks as the `overflow_uid`.
fn is_ambiguous(uid: u32, overflow_uid: &str, uid_map: &str) -> bool {
    let maps_all = uid_map.split_whitespace().eq(["0", "0", "4294967295"]);
    overflow_uid.trim().parse().unwrap_or(65534) == uid && !maps_all
}

/// Turns an IPv4-mapped address into an IPv4 address. The two ends of a connection may differ in that.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn ask_sock_diag(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<Entry>> {
    let mut socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;
    // The kernel queues its reply before the write returns.
    socket.set_nonblocking(true)?;
    socket.write_all(&request(source, destination))?;
    let mut buffer = [0; 1024];
    let length = socket.read(&mut buffer)?;
    let malformed = || io::Error::other("the reply of sock_diag is malformed");
    let (header, body) = buffer[..length].split_first_chunk::<HEADER_BYTES>().ok_or_else(malformed)?;
    let field = |offset: usize| body.get(offset..).and_then(<[u8]>::first_chunk::<4>).ok_or_else(malformed);
    match u16::from_ne_bytes([header[4], header[5]]) {
        SOCK_DIAG_BY_FAMILY => Ok(Some(Entry {
            state: TcpState::from_u8(field(STATE_OFFSET)?[0]),
            uid: u32::from_ne_bytes(*field(UID_OFFSET)?),
            inode: u32::from_ne_bytes(*field(INODE_OFFSET)?).into(),
        })),
        NLMSG_ERROR => match -i32::from_ne_bytes(*field(0)?) {
            code if code == Errno::NOENT.raw_os_error() => Ok(None),
            code => Err(io::Error::from_raw_os_error(code)),
        },
        _ => Err(malformed()),
    }
}

fn request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let mut request = Vec::new();
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    // The sequence number and the sender.
    request.extend([0; 8]);
    // No extensions, padding, and all states.
    request.extend([if source.is_ipv4() { AF_INET } else { AF_INET6 }, IPPROTO_TCP, 0, 0]);
    request.extend(u32::MAX.to_ne_bytes());
    request.extend(source.port().to_be_bytes());
    request.extend(destination.port().to_be_bytes());
    for address in [source, destination] {
        match address.ip() {
            IpAddr::V4(ip) => request.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    // This finds a socket that is bound to the loopback interface, and one that is bound to none.
    request.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    // Any cookie.
    request.extend([0xff; 8]);
    request
}

fn search_proc_net(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<Entry>> {
    for _ in 0..TABLE_READS_MAX {
        let ipv4 = procfs::net::tcp().map_err(io::Error::other)?;
        // A kernel without IPv6 lacks that table.
        let ipv6 = std::iter::once_with(procfs::net::tcp6).flatten().flatten();
        let found = ipv4.into_iter().chain(ipv6).find(|row| {
            canonical(row.local_address) == source && canonical(row.remote_address) == destination
        });
        if let Some(row) = found {
            return Ok(Some(Entry { state: Some(row.state), uid: row.uid, inode: row.inode }));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;
    use std::time::Duration;

    use super::*;

    /// Returns both ends of a connection to `host`, and the server's local and peer address.
    fn connect(listener: &TcpListener, host: &str) -> (TcpStream, TcpStream, SocketAddr, SocketAddr) {
        let client = TcpStream::connect((host, listener.local_addr().unwrap().port())).unwrap();
        let (server, peer) = listener.accept().unwrap();
        let local = server.local_addr().unwrap();
        (client, server, local, peer)
    }

    fn assert_uid(local: SocketAddr, peer: SocketAddr, expected: Option<u32>) {
        let detected = SocketOwners::detect().unwrap();
        for owners in [detected, SocketOwners(Source::ProcNet)] {
            assert_eq!(owners.peer_uid(local, peer).unwrap(), expected, "{owners:?}: {peer} to {local}");
        }
    }

    fn assert_found_until_closed(listen: &str, host: &str) {
        let own = rustix::process::geteuid().as_raw();
        let listener = TcpListener::bind((listen, 0)).expect("the loopback interface has this address");
        let (client, _server, local, peer) = connect(&listener, host);
        assert_uid(local, peer, Some(own));
        // As `nc -N` does, before it reads the reply.
        client.shutdown(Shutdown::Write).unwrap();
        assert_uid(local, peer, Some(own));
        drop(client);
        wait_until_closed(local, peer);
        assert_uid(local, peer, None);
    }

    #[test]
    fn owner_is_found_until_it_closes_its_socket() {
        assert_found_until_closed("127.0.0.1", "127.0.0.1");
    }

    mod full {
        #[test]
        fn owner_is_found_with_ipv6_and_mapped_addresses() {
            let mapped = "::ffff:127.0.0.1";
            for (listen, host) in [("127.0.0.1", mapped), (mapped, "127.0.0.1"), ("::1", "::1")] {
                super::assert_found_until_closed(listen, host);
            }
        }
    }

    /// A child that another test spawns holds a copy of each socket until it executes its program.
    fn wait_until_closed(local: SocketAddr, peer: SocketAddr) {
        let owners = SocketOwners::detect().unwrap();
        for _ in 0..1000 {
            if owners.peer_uid(local, peer).unwrap().is_none() {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn listener_on_the_port_of_a_missing_socket_is_not_its_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_uid("127.0.0.1:1".parse().unwrap(), listener.local_addr().unwrap(), None);
    }

    #[test]
    fn overflow_uid_is_ambiguous_only_in_a_user_namespace() {
        assert!(!is_ambiguous(65534, "65534\n", "         0          0 4294967295\n"));
        assert!(!is_ambiguous(1000, "65534\n", "1000 1000 1\n"));
        assert!(is_ambiguous(65534, "65534\n", "65534 1000 1\n"));
        assert!(is_ambiguous(65534, "65534\n", ""));
    }
}
