//! Relays a proxied TCP connection and injects network faults, for the end-to-end tests and the chaos runs.
//!
//! Each direction of a connection belongs to a [`Link`], which many connections can share. Packets are never
//! dropped or reordered individually, because TCP hides both from the application. Message loss appears as a
//! broken connection, which loses everything in flight on it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// The size of one read from the sender. Delays apply per chunk.
const CHUNK_BYTES_MAX: usize = 16 * 1024;
/// The number of chunks that one direction buffers. When the queue is full, TCP backpressure blocks the
/// sender.
const QUEUED_CHUNKS_MAX: usize = 256;

/// The fault applied to one directed link.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum LinkFault {
    /// Data is forwarded immediately.
    #[default]
    Healthy,
    /// Each chunk of data (one read from the socket) is delayed by a random duration in this range. Order is
    /// preserved within a connection but not across connections.
    Delayed(Range<Duration>),
    /// Chunks are delayed, and connections are closed at random.
    Unreliable {
        /// Each chunk is delayed by a random duration between zero and this.
        delay_max: Duration,
        /// The probability, per thousand chunks, of cutting the connection. Half of the cuts happen before
        /// the chunk is forwarded, which loses a request, and half after, which loses its reply.
        cut_per_mille: u32,
    },
    /// The link has a limited bandwidth, which its connections share.
    Throttled {
        /// The bandwidth, which must not be zero.
        bytes_per_second: u32,
    },
    /// Data is held until the fault changes. New connections are accepted but not forwarded.
    Stalled,
    /// Existing and new connections are reset.
    Reset,
    /// Data is silently discarded, as if the peer had disappeared without closing the connection.
    HalfOpen,
}

/// One directed link.
#[derive(Debug, Default)]
pub struct Link {
    fault: watch::Sender<LinkFault>,
    bytes_max: watch::Sender<Option<u64>>,
    corrupt_pattern: watch::Sender<Option<&'static [u8]>>,
    /// Held while a chunk occupies a throttled link. It is fair, so the connections take turns.
    transmitter: Mutex<()>,
    hits: AtomicU64,
    cuts: AtomicU64,
    bytes: AtomicU64,
}

impl Link {
    /// Replaces the fault, also for open connections.
    pub fn set_fault(&self, fault: LinkFault) {
        self.fault.send_replace(fault);
    }

    /// Holds back all data once [`Self::bytes`] has reached `bytes`.
    pub fn hold_after(&self, bytes: u64) {
        self.bytes_max.send_replace(Some(bytes));
    }

    /// Returns whether the limit of [`Self::hold_after`] has been reached.
    pub fn is_holding(&self) -> bool {
        self.bytes_max.borrow().is_some_and(|limit| self.bytes() >= limit)
    }

    /// Flips one bit of `pattern` in every chunk that contains it.
    pub fn corrupt_chunks_containing(&self, pattern: &'static [u8]) {
        self.corrupt_pattern.send_replace(Some(pattern));
    }

    /// Ends all faults and releases any held data.
    pub fn heal(&self) {
        self.set_fault(LinkFault::Healthy);
        self.bytes_max.send_replace(None);
        self.corrupt_pattern.send_replace(None);
    }

    /// Returns the number of chunks and connections that were delayed, stalled, discarded or reset.
    pub fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    /// Returns the number of connections that [`LinkFault::Unreliable`] has cut.
    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes read from the senders.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Subscribes to the link's fault.
    pub fn fault(&self) -> watch::Receiver<LinkFault> {
        self.fault.subscribe()
    }

    /// Records that the fault affected a chunk or a connection.
    pub fn record_hit(&self) {
        self.hits.fetch_add(1, Ordering::Relaxed);
    }

    /// Waits until a throttled link has transmitted `length` bytes.
    async fn throttle(&self, length: usize) {
        let LinkFault::Throttled { bytes_per_second } = *self.fault.borrow() else { return };
        self.record_hit();
        let _transmitter = self.transmitter.lock().await;
        sleep(Duration::from_secs(length as u64) / bytes_per_second).await;
    }

    fn corrupt(&self, chunk: &mut [u8]) {
        let Some(pattern) = *self.corrupt_pattern.borrow() else { return };
        if let Some(index) = chunk.windows(pattern.len()).position(|window| window == pattern) {
            chunk[index] ^= 1;
        }
    }

    /// Draws the delay and the delivery of one chunk.
    fn draw_fault(&self, rng: &mut StdRng) -> (Duration, Delivery) {
        match &*self.fault.borrow() {
            LinkFault::Delayed(range) => (rng.random_range(range.clone()), Delivery::Forward),
            LinkFault::Unreliable { delay_max, cut_per_mille } => {
                let delivery = match rng.random_range(0..2000_u32) {
                    roll if roll < *cut_per_mille => Delivery::CutBefore,
                    roll if roll < 2 * cut_per_mille => Delivery::CutAfter,
                    _ => Delivery::Forward,
                };
                (delay_max.mul_f64(rng.random()), delivery)
            }
            _ => (Duration::ZERO, Delivery::Forward),
        }
    }
}

/// The two directions of a connection.
#[derive(Debug, Default)]
pub struct LinkPair {
    /// The link from the side that connected to the side that accepted.
    pub forward: Arc<Link>,
    /// The link in the opposite direction.
    pub reverse: Arc<Link>,
}

/// Relays data in both directions until one side closes the connection or a link is set to
/// [`LinkFault::Reset`].
pub async fn relay(mut downstream: TcpStream, mut upstream: TcpStream, links: &LinkPair, seed: u64) {
    let closed = CancellationToken::new();
    let mut forward_fault = links.forward.fault();
    let mut reverse_fault = links.reverse.fault();
    let was_reset = {
        let (downstream_read, downstream_write) = downstream.split();
        let (upstream_read, upstream_write) = upstream.split();
        tokio::select! {
            () = closed.cancelled() => false,
            () = async {
                tokio::join!(
                    forward(downstream_read, upstream_write, &links.forward, &closed, seed),
                    forward(upstream_read, downstream_write, &links.reverse, &closed, !seed)
                );
            } => false,
            () = wait_for_reset(&mut forward_fault) => true,
            () = wait_for_reset(&mut reverse_fault) => true,
        }
    };
    if was_reset {
        links.forward.record_hit();
        // If this fails, both connections are closed normally instead of being reset.
        drop(downstream.set_zero_linger().and(upstream.set_zero_linger()));
    }
}

/// Waits until the link's fault is [`LinkFault::Reset`].
async fn wait_for_reset(fault: &mut watch::Receiver<LinkFault>) {
    if fault.wait_for(|fault| matches!(fault, LinkFault::Reset)).await.is_err() {
        // The sender was dropped, so the run is over and no reset will come.
        std::future::pending().await
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Delivery {
    Forward,
    CutBefore,
    CutAfter,
}

struct DelayedChunk {
    due: Instant,
    bytes: Vec<u8>,
    delivery: Delivery,
}

/// Forwards one direction of a connection.
async fn forward(from: ReadHalf<'_>, to: WriteHalf<'_>, link: &Link, closed: &CancellationToken, seed: u64) {
    let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
    tokio::join!(read(from, sender, link, closed, seed), write(to, receiver, link, closed));
}

async fn read(
    mut from: ReadHalf<'_>,
    sender: mpsc::Sender<DelayedChunk>,
    link: &Link,
    closed: &CancellationToken,
    seed: u64,
) {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut bytes_max = link.bytes_max.subscribe();
    let mut fault = link.fault();
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    loop {
        let length = match from.read(&mut buffer).await {
            Ok(length) if length > 0 => length,
            _ => {
                // Propagate the close, but not while the link is half-open: the other side must not notice it
                // then.
                drop(fault.wait_for(|fault| !matches!(fault, LinkFault::HalfOpen)).await);
                return closed.cancel();
            }
        };
        let before = link.bytes.fetch_add(length as u64, Ordering::Relaxed);
        drop(bytes_max.wait_for(|limit| limit.is_none_or(|limit| before < limit)).await);
        link.throttle(length).await;
        link.corrupt(&mut buffer[..length]);
        let (delay, delivery) = link.draw_fault(&mut rng);
        if delivery == Delivery::CutBefore {
            link.cuts.fetch_add(1, Ordering::Relaxed);
            return closed.cancel();
        }
        if !delay.is_zero() {
            link.record_hit();
        }
        let chunk = DelayedChunk { due: Instant::now() + delay, bytes: buffer[..length].to_vec(), delivery };
        if sender.send(chunk).await.is_err() {
            return;
        }
    }
}

async fn write(
    mut to: WriteHalf<'_>,
    mut receiver: mpsc::Receiver<DelayedChunk>,
    link: &Link,
    closed: &CancellationToken,
) {
    let mut fault = link.fault();
    // Once a connection has lost data, forwarding later data would corrupt the stream.
    let mut lost = false;
    while let Some(chunk) = receiver.recv().await {
        sleep_until(chunk.due).await;
        if matches!(*fault.borrow(), LinkFault::Stalled) {
            link.record_hit();
            if fault.wait_for(|fault| !matches!(fault, LinkFault::Stalled)).await.is_err() {
                return;
            }
        }
        lost |= matches!(*fault.borrow(), LinkFault::HalfOpen);
        if lost {
            // The sender's write has already succeeded, so it does not notice the loss.
            link.record_hit();
            continue;
        }
        let written = to.write_all(&chunk.bytes).await;
        if chunk.delivery == Delivery::CutAfter {
            link.cuts.fetch_add(1, Ordering::Relaxed);
            return closed.cancel();
        }
        if written.is_err() {
            return closed.cancel();
        }
    }
}
