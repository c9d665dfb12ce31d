//! Allocates loopback ports for servers that tests start.
//!
//! A port is handed out once per process and lies below the kernel's ephemeral range, so a server that is
//! killed finds its port still free when it restarts.

use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::Mutex;

use rand::Rng;

/// Linux takes outgoing ports from 32768 on.
const PORT_RANGE: std::ops::Range<u16> = 10_000..32_000;

/// What this process has handed out; another process may still take one between the probe and its use.
static ALLOCATED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

/// A port on which nobody listens now, and which this process has not handed out.
pub fn allocate() -> u16 {
    allocate_with_offsets(0, &[0])
}

/// A number such that its sums with all `offsets`, below `span`, are free.
pub fn allocate_with_offsets(span: u16, offsets: &[u16]) -> u16 {
    let mut allocated = ALLOCATED.lock().expect("nobody panics while holding the ports");
    for _ in 0..10_000 {
        let base = rand::rng().random_range(PORT_RANGE.start..PORT_RANGE.end - span);
        let ports = offsets.iter().map(|offset| base + offset);
        if ports.clone().all(|port| !allocated.contains(&port) && is_free(port)) {
            allocated.extend(ports);
            return base;
        }
    }
    panic!("no free ports between {} and {} on this machine", PORT_RANGE.start, PORT_RANGE.end);
}

fn is_free(port: u16) -> bool {
    TcpListener::bind(("127.0.0.1", port)).is_ok()
}
