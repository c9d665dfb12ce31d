//! A bounded queue between a node and the destination of its output, so that a closed pipe, a reader that
//! has stopped or a full disk never blocks or fails the node.
//!
//! A thread of its own writes the lines. A line that does not fit into the queue or cannot be written is
//! dropped and counted, and the count is written as soon as the destination works again.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The number of log lines that this process could not write.
pub static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// The capacity of the queue: tens of thousands of typical lines.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Formats the line that reports a number of dropped lines.
pub type DroppedNotice = fn(u64) -> String;

/// The queue of one destination. Cheap to clone.
#[derive(Clone, Default)]
pub struct LogQueue(Arc<(Mutex<State>, Condvar)>);

#[derive(Default)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The size of `lines` and of the line that is being written.
    bytes: usize,
    /// The dropped lines that have not been reported yet.
    dropped: u64,
}

impl State {
    fn count_dropped(&mut self) {
        self.dropped += 1;
        DROPPED_LINES.fetch_add(1, Ordering::Relaxed);
    }
}

impl LogQueue {
    /// Starts the thread that writes to `destination`. It runs until the process exits.
    pub fn start(destination: impl Write + Send + 'static, notice: DroppedNotice) -> io::Result<Self> {
        let queue = Self::default();
        let writer = queue.clone();
        std::thread::Builder::new()
            .name("flotilla-output".into())
            .spawn(move || writer.run(destination, notice))?;
        Ok(queue)
    }

    /// Queues `line`. If the queue is full, the oldest lines are dropped, because the newest ones explain the
    /// node's present state or its exit.
    pub fn push(&self, line: &[u8]) {
        let mut state = self.lock();
        while state.bytes + line.len() > QUEUE_BYTES_MAX
            && let Some(oldest) = state.lines.pop_front()
        {
            state.bytes -= oldest.len();
            state.count_dropped();
        }
        state.bytes += line.len();
        state.lines.push_back(line.to_vec());
        self.0.1.notify_all();
    }

    /// Queues `line` if the queue is at most half full, and otherwise drops it. Debug lines have no rate
    /// limit, and must not displace audit lines.
    pub fn push_expendable(&self, line: &[u8]) {
        let mut state = self.lock();
        if state.bytes + line.len() > QUEUE_BYTES_MAX / 2 {
            return state.count_dropped();
        }
        drop(state);
        self.push(line);
    }

    /// Waits until the queue is empty, for at most `timeout`.
    pub fn flush(&self, timeout: Duration) {
        drop(self.0.1.wait_timeout_while(self.lock(), timeout, |state| state.bytes > 0));
    }

    // The panic hook uses the queue, so a poisoned lock must not cause another panic.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self, mut destination: impl Write, notice: DroppedNotice) {
        // Whether a failed write may have left part of a line.
        let mut is_torn = false;
        let mut state = self.lock();
        loop {
            let Some(line) = state.lines.pop_front() else {
                self.0.1.notify_all();
                state = self.0.1.wait(state).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let dropped = state.dropped;
            drop(state);
            let notice = if dropped > 0 { notice(dropped) } else { String::new() };
            let text = [if is_torn { &b"\n"[..] } else { b"" }, notice.as_bytes(), &line].concat();
            is_torn = destination.write_all(&text).is_err();
            state = self.lock();
            state.bytes -= line.len();
            match is_torn {
                true => state.count_dropped(),
                false => state.dropped -= dropped,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::sync::atomic::AtomicBool;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn expendable_lines_displace_no_other_line() {
        let queue = LogQueue::default();
        queue.push(b"audit");
        (0..2 * QUEUE_BYTES_MAX / 4096).for_each(|_| queue.push_expendable(&[0; 4096]));
        let state = queue.lock();
        assert!(state.lines[0] == b"audit" && state.lines.len() > 1 && state.dropped > 0);
    }

    fn notice(count: u64) -> String {
        format!("dropped {count}\n")
    }

    #[test]
    fn stalled_reader_blocks_nothing_and_learns_how_many_lines_it_missed() {
        let (reader, writer) = io::pipe().unwrap();
        let queue = LogQueue::start(writer, notice).unwrap();
        let line = format!("{}\n", "x".repeat(999));
        let total = 2 * QUEUE_BYTES_MAX / line.len();
        (0..total).for_each(|_| queue.push(line.as_bytes()));
        queue.push(b"last\n");
        queue.flush(Duration::from_millis(1));
        assert!(queue.lock().bytes <= QUEUE_BYTES_MAX);
        let lines = BufReader::new(reader).lines().map(Result::unwrap).take_while(|line| line != "last");
        let (notices, kept): (Vec<_>, Vec<_>) = lines.partition(|line| line.starts_with("dropped "));
        let dropped: usize =
            notices.iter().map(|line| line["dropped ".len()..].parse::<usize>().unwrap()).sum();
        assert!(dropped > 0);
        assert_eq!(kept.len() + dropped, total);
    }

    #[derive(Clone, Default)]
    struct FakeDisk(Arc<(AtomicBool, Mutex<Vec<u8>>)>);

    impl Write for FakeDisk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            match self.0.0.load(Ordering::SeqCst) {
                true => Err(io::ErrorKind::StorageFull.into()),
                false => self.0.1.lock().unwrap().write(bytes),
            }
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn lines_lost_to_a_full_disk_are_reported_when_it_has_space_again() {
        let disk = FakeDisk::default();
        let queue = LogQueue::start(disk.clone(), notice).unwrap();
        for (is_full, line) in [(false, "a\n"), (true, "b\n"), (true, "c\n"), (false, "d\n"), (false, "e\n")]
        {
            disk.0.0.store(is_full, Ordering::SeqCst);
            queue.push(line.as_bytes());
            queue.flush(TIMEOUT);
        }
        assert_eq!(String::from_utf8_lossy(&disk.0.1.lock().unwrap()), "a\n\ndropped 2\nd\ne\n");
    }
}
