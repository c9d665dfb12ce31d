//! Allocates loopback ports for servers that tests start.
//!
//! A port is reserved for as long as the process that allocated it runs, and lies below the kernel's
//! ephemeral range. A server that is killed therefore finds its port still free when it restarts.

use std::fs::File;
use std::io::ErrorKind;
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use rand::Rng;
use rustix::process::{Pid, test_kill_process};

use crate::locks;

/// Ends below Linux's ephemeral port range, which starts at 32768.
const PORT_RANGE: std::ops::Range<u16> = 10_000..32_000;

/// A locked file that holds, for each port, the id of the last process that allocated it.
struct Reservations(File);

impl Reservations {
    fn lock() -> Self {
        let file = locks::exclusive("ports");
        file.set_len(Self::offset(PORT_RANGE.end)).unwrap();
        Self(file)
    }

    fn offset(port: u16) -> u64 {
        u64::from(port) * size_of::<u32>() as u64
    }

    fn contains(&self, port: u16) -> bool {
        let mut owner = [0; size_of::<u32>()];
        self.0.read_exact_at(&mut owner, Self::offset(port)).unwrap();
        Pid::from_raw(i32::from_le_bytes(owner)).is_some_and(|owner| test_kill_process(owner).is_ok())
    }

    fn insert(&self, port: u16) {
        self.0.write_all_at(&std::process::id().to_le_bytes(), Self::offset(port)).unwrap();
    }
}

/// Returns a port that is currently free and that no running test process has allocated.
pub fn allocate() -> u16 {
    allocate_with_offsets(0, &[0])
}

/// Allocates all ports of a `flotilla up` cluster with `nodes` nodes, and returns its `--base-port`.
pub fn allocate_base(nodes: u16) -> u16 {
    let offsets = (1..=nodes).flat_map(|node| [node, 100 + node, 200 + node, 300 + node, 400 + node]);
    allocate_with_offsets(400 + nodes, &offsets.collect::<Vec<_>>())
}

/// Allocates the ports `base + offset` for all `offsets` and returns `base`. No offset may exceed `span`.
pub fn allocate_with_offsets(span: u16, offsets: &[u16]) -> u16 {
    let reservations = Reservations::lock();
    for _ in 0..10_000 {
        let base = rand::rng().random_range(PORT_RANGE.start..PORT_RANGE.end - span);
        let ports = offsets.iter().map(|offset| base + offset);
        if ports.clone().all(|port| !reservations.contains(port) && is_free(port)) {
            ports.for_each(|port| reservations.insert(port));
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
