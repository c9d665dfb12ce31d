//! Ends the process if a write to the Raft log or a probe of the disk does not return.
//!
//! A stalled disk reports no error. The node's leaders step down, but its groups have one working replica
//! fewer, and the node cannot shut down, because that writes to the disk. Exiting turns the stall into a
//! crash, which the cluster repairs.
//!
//! The watchdog is a thread, because the stall may have blocked every thread of the runtime.

use std::io;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use flotilla_proto::format;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The duration of a stall after which a warning is logged.
const WARN_AFTER: Duration = Duration::from_secs(5);

/// Starts the watchdog. `write_in_flight` identifies the log write in progress, if any, and `probe_in_flight`
/// the probe. With a `limit` of zero, the watchdog only warns.
///
/// # Errors
/// Fails if its thread cannot be started.
pub fn watch(
    write_in_flight: impl Fn() -> Option<u64> + Send + 'static,
    probe_in_flight: impl Fn() -> Option<u64> + Send + 'static,
    limit: Duration,
    dir: PathBuf,
    exit: fn(&str) -> !,
) -> io::Result<()> {
    let run = move || {
        let mut stall = Stall::default();
        let mut probe_stall = Stall::default();
        loop {
            thread::sleep(POLL_INTERVAL);
            let stalled = stall.observe(write_in_flight()).max(probe_stall.observe(probe_in_flight()));
            if !limit.is_zero() && stalled >= limit {
                exit(&format!(
                    "the disk has stalled: a write in {} has not finished after {} \
                     (--disk-stall); check the disk, then restart the node",
                    dir.display(),
                    format::duration(stalled),
                ));
            }
            if stalled == WARN_AFTER {
                let dir = dir.display();
                let stalled = format::duration(stalled);
                tracing::warn!(
                    event = "disk_stalled",
                    %dir,
                    "a write to the disk has not finished after {stalled}; check the disk"
                );
            }
        }
    };
    thread::Builder::new().name("flotilla-stall".to_owned()).spawn(run).map(drop)
}

/// Measures for how long one write has been in flight. It counts polls instead of reading a clock, so that a
/// pause of the whole process or virtual machine is not mistaken for a stall.
#[derive(Default)]
struct Stall {
    write: Option<u64>,
    duration: Duration,
}

impl Stall {
    /// Records one poll and returns the duration of the stall so far.
    fn observe(&mut self, write: Option<u64>) -> Duration {
        let is_same_write = write.is_some() && write == self.write;
        self.duration = if is_same_write { self.duration + POLL_INTERVAL } else { Duration::ZERO };
        self.write = write;
        self.duration
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_unfinished_write_counts_as_a_stall() {
        let mut stall = Stall::default();
        let polls = [None, None, Some(1), Some(3), Some(3), Some(3), Some(5), None];
        assert_eq!(polls.map(|write| stall.observe(write).as_secs()), [0, 0, 0, 0, 1, 2, 0, 0]);
    }
}
