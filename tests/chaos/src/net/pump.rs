//! Relays one proxied connection. Each direction has a pump that applies the fault of its link.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Rng;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::link_faults::{Link, LinkFault};

/// The size of one read from the sender. Delays apply per chunk.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// The number of chunks that one direction buffers. When the queue is full, TCP backpressure blocks the
/// sender.
const QUEUED_CHUNKS_MAX: usize = 256;

/// The two directions of a connection.
pub(crate) struct LinkPair {
    /// The link from the side that connected to the side that accepted.
    pub forward: Arc<Link>,
    /// The link in the opposite direction.
    pub reverse: Arc<Link>,
}

/// Relays data in both directions until one side closes the connection or a link is set to
/// [`LinkFault::Reset`].
pub(crate) async fn relay(mut downstream: TcpStream, mut upstream: TcpStream, links: &LinkPair, seed: u64) {
    let closed = CancellationToken::new();
    let (mut forward_fault, mut reverse_fault) = (links.forward.fault(), links.reverse.fault());
    let forward =
        Pump { link: links.forward.clone(), closed: closed.clone(), rng: Rng::new(seed).fork("pump", 1) };
    let reverse =
        Pump { link: links.reverse.clone(), closed: closed.clone(), rng: Rng::new(seed).fork("pump", 2) };
    let was_reset = {
        let (downstream_read, downstream_write) = downstream.split();
        let (upstream_read, upstream_write) = upstream.split();
        tokio::select! {
            () = closed.cancelled() => false,
            () = async {
                tokio::join!(
                    forward.run(downstream_read, upstream_write),
                    reverse.run(upstream_read, downstream_write)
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

/// One direction of a connection.
struct Pump {
    link: Arc<Link>,
    closed: CancellationToken,
    rng: Rng,
}

struct DelayedChunk {
    due: Instant,
    bytes: Vec<u8>,
}

impl Pump {
    async fn run(self, from: ReadHalf<'_>, to: WriteHalf<'_>) {
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let Self { link, closed, rng } = self;
        tokio::join!(read(from, sender, &link, &closed, rng), write(to, receiver, &link, &closed));
    }
}

async fn read(
    mut from: ReadHalf<'_>,
    sender: mpsc::Sender<DelayedChunk>,
    link: &Link,
    closed: &CancellationToken,
    rng: Rng,
) {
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
        let delay = match &*fault.borrow() {
            LinkFault::Delayed(range) => rng.duration(range.clone()),
            _ => Duration::ZERO,
        };
        if !delay.is_zero() {
            link.record_hit();
        }
        let chunk = DelayedChunk { due: Instant::now() + delay, bytes: buffer[..length].to_vec() };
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
        if to.write_all(&chunk.bytes).await.is_err() {
            return closed.cancel();
        }
    }
}
