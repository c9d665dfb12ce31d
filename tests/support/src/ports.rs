//! Allocates loopback ports for servers that tests start.
//!
//! A port is handed out once per process and lies below the kernel's ephemeral range, so a server that is
//! killed finds its port still free when it restarts.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::sync::Mutex;
use std::time::Duration;

use rand::Rng;

/// Ends below Linux's ephemeral port range, which starts at 32768.
const PORT_RANGE: std::ops::Range<u16> = 10_000..32_000;

/// The ports that this process has allocated. Another process can still bind one between the check and its
/// use.
static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// Returns a port that is currently free and that this process has not allocated before.
pub fn allocate() -> u16 {
    allocate_with_offsets(0, &[0])
}

/// Allocates all ports of a `flotilla up` cluster with `nodes` nodes, and returns its `--base-port`.
pub fn allocate_base(nodes: u16) -> u16 {
    let offsets = (1..=nodes).flat_map(|node| [node, 100 + node, 200 + node, 300 + node]);
    allocate_with_offsets(300 + nodes, &offsets.collect::<Vec<_>>())
}

/// Allocates the ports `base + offset` for all `offsets` and returns `base`. No offset may exceed `span`.
pub fn allocate_with_offsets(span: u16, offsets: &[u16]) -> u16 {
    let mut allocated = ALLOCATED.lock().expect("the lock is not poisoned");
    for _ in 0..10_000 {
        let base = rand::rng().random_range(PORT_RANGE.start..PORT_RANGE.end - span);
        let ports = offsets.iter().map(|offset| base + offset);
        if ports.clone().all(|port| !allocated.contains(&port) && is_free(port)) {
            allocated.extend(ports);
            return base;
        }
    }
    panic!("no free ports between {} and {}", PORT_RANGE.start, PORT_RANGE.end);
}

/// Connects instead of listening. A child that another thread spawns meanwhile would inherit the listener,
/// and keep the port in use until it executes its program.
fn is_free(port: u16) -> bool {
    let probe = TcpStream::connect_timeout(&([127, 0, 0, 1], port).into(), Duration::from_secs(1));
    probe.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}
