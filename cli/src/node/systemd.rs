//! Tells systemd that the node has started, with the protocol of `sd_notify(3)`.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use flotilla_resources::platform;

/// Completes `systemctl start`, if the node runs in a unit with `Type=notify`.
///
/// A node calls this once its ports are open. It does not wait for a quorum, because the first node of a
/// cluster has to start without one.
pub fn notify_started() {
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, b"READY=1")
    {
        tracing::warn!(%error, ?socket, "cannot tell systemd that the node has started; check NOTIFY_SOCKET");
    }
}

fn send(socket: &OsStr, message: &[u8]) -> io::Result<usize> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => platform::abstract_socket_address(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address)
}
