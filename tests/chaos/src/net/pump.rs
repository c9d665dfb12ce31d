//! One connection through a proxy: two pumps, each in the mood of its link.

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

/// The most bytes that travel as one piece.
const CHUNK_BYTES_MAX: usize = 64 * 1024;
/// How many pieces of one direction may wait: what does not fit stays with the sender, as in a full pipe.
const QUEUED_CHUNKS_MAX: usize = 256;

/// The two directions of a connection.
pub(crate) struct LinkPair {
    /// From who connected to who was connected to.
    pub forward: Arc<Link>,
    /// The other way.
    pub reverse: Arc<Link>,
}

/// Carries bytes both ways until one end closes, a link resets, or the far end goes without a word.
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
            () = async { tokio::join!(forward.run(downstream_read, upstream_write), reverse.run(upstream_read, downstream_write)); } => false,
            () = wait_for_reset(&mut forward_fault) => true,
            () = wait_for_reset(&mut reverse_fault) => true,
        }
    };
    if was_reset {
        links.forward.record_hit();
        // Should that fail, both connections merely end.
        drop(downstream.set_zero_linger().and(upstream.set_zero_linger()));
    }
}

/// Waits until the link resets its connections.
async fn wait_for_reset(fault: &mut watch::Receiver<LinkFault>) {
    if fault.wait_for(|fault| matches!(fault, LinkFault::Reset)).await.is_err() {
        // Nobody sets moods any more: the run is over.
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
                // An end here is an end there, unless it is one that nobody is told of.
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
    // A connection that has lost bytes never carries any again.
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
            // The sender believes that it arrived.
            link.record_hit();
            continue;
        }
        if to.write_all(&chunk.bytes).await.is_err() {
            return closed.cancel();
        }
    }
}
