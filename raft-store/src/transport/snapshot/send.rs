//! Sends the files of a snapshot in checksummed chunks. Chunks are read as the peer accepts them, so HTTP/2
//! flow control provides back-pressure and no whole file is held in memory. On a slow link, the chunks are
//! small and paced, so that each arrives within the timeout and heartbeats do not queue behind them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::raft_v1 as pb;
use flotilla_proto::raft_v1::snapshot_frame::Frame;
use futures::{Stream, StreamExt, stream};
use openraft::base::BoxFuture;
use openraft::errors::StreamingError;
use openraft::raft::SnapshotResponse;
use openraft::type_config::TypeConfigExt;
use openraft::{RPCTypes, StorageError};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;

use super::{CHUNK_TIMEOUT, INSTALL_TIMEOUT, RESUME_TIMEOUT};
use crate::blocking::blocking;
use crate::convert;
use crate::files::{File, OpenMode};
use crate::raft_types::{C, Vote};
use crate::state::snapshot::SnapshotHandle;
use crate::transport::peer_client::{PeerClient, RaftClient, network_error, rpc_error};
use crate::transport::window::Window;
use flotilla_resources::RateLimiter;

const CHUNK_BYTES: u64 = 512 * 1024;
/// The delay between the queries of an interrupted transfer.
const RESUME_DELAY: Duration = Duration::from_millis(200);
/// A transfer fails after this many consecutive streams of which the follower has kept nothing.
const STREAMS_WITHOUT_PROGRESS_MAX: u32 = 10;
/// The longest wait for one round trip of the [`Pacer`].
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);
/// The assumed minimum rate at which a follower verifies a snapshot before installing it. Extends the install
/// timeout.
const VERIFY_BYTES_PER_SECOND: u64 = 5_000_000;
/// The chunk size and delay used by the `TINY_SNAPSHOT_CHUNK` and `SLOW_SNAPSHOT_CHUNK` failpoints.
const FAILPOINT_CHUNK_BYTES: u64 = 100;
const FAILPOINT_CHUNK_DELAY: Duration = Duration::from_millis(700);

/// Sends the snapshot, waits until the peer has installed it, and logs the outcome.
pub(crate) async fn send(
    peer_client: &PeerClient,
    vote: Vote,
    snapshot: SnapshotHandle,
) -> Result<SnapshotResponse<C>, StreamingError<C>> {
    let started = Instant::now();
    let mut transfer = Transfer::new(peer_client, vote, snapshot).map_err(|error| storage_error(&error))?;
    let result = transfer.run().await.map(SnapshotResponse::new);
    let gid = peer_client.peers.local.gid.get();
    let peer = peer_client.peer.node.get();
    let seconds = started.elapsed().as_secs_f64();
    match &result {
        Ok(response) if response.vote == vote => tracing::info!(
            event = "snapshot_sent",
            gid,
            peer,
            "this node has sent a snapshot of group {gid} to node {peer} in {seconds:.1} s"
        ),
        Ok(_) => {}
        // A peer that is down has been logged as unreachable, and is tried again many times.
        Err(StreamingError::Unreachable(_)) if transfer.position.is_none() => {}
        Err(error) => tracing::warn!(
            event = "snapshot_failed",
            gid,
            peer,
            "cannot send a snapshot of group {gid} to node {peer}, and will retry: {error}"
        ),
    }
    result
}

/// The transfer of one checkpoint to one follower, in as many streams as it takes.
struct Transfer<'a> {
    peer_client: &'a PeerClient,
    snapshot: SnapshotHandle,
    begin: pb::SnapshotBegin,
    /// The byte at which the latest stream started. `None` before the first stream.
    position: Option<u64>,
}

impl<'a> Transfer<'a> {
    fn new(peer_client: &'a PeerClient, vote: Vote, snapshot: SnapshotHandle) -> io::Result<Self> {
        let files = snapshot.files()?.into_iter().map(|(name, bytes)| pb::SnapshotFile { name, bytes });
        let begin = pb::SnapshotBegin {
            route: Some(peer_client.route().into()),
            vote: Some(convert::vote_to_pb(&vote)),
            meta: Some(convert::snapshot_meta_to_pb(&snapshot.meta)),
            files: files.collect(),
            transfer_id: peer_client.peers.random.next_u64(),
        };
        Ok(Self { peer_client, snapshot, begin, position: None })
    }

    fn install_timeout(&self) -> Duration {
        let bytes: u64 = self.begin.files.iter().map(|file| file.bytes).sum();
        INSTALL_TIMEOUT + Duration::from_secs(bytes / VERIFY_BYTES_PER_SECOND)
    }

    /// Sends streams until the follower has installed the snapshot, and returns its vote.
    ///
    /// Fails if the follower has kept nothing, is silent for [`RESUME_TIMEOUT`], stays busy for the install
    /// timeout, makes no progress, or is abandoned by log retention. The retries cannot be left to openraft,
    /// which would use its latest snapshot for each.
    async fn run(&mut self) -> Result<Vote, StreamingError<C>> {
        let PeerClient { peers, target, .. } = self.peer_client;
        let index = self.snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let guard = peers.snapshot_progress.start_transfer(*target, index);
        let mut error = StreamingError::from(network_error("another snapshot is being received"));
        let mut answered_at = Instant::now();
        let mut streamed_at = Instant::now();
        let mut streams_without_progress = 0;
        let vote = loop {
            match self.query().await {
                Ok(pb::SnapshotReply { vote: Some(vote), .. }) => break vote,
                Ok(reply) if reply.is_busy => answered_at = Instant::now(),
                Ok(reply) if reply.received_bytes == 0 && self.position.is_some() => return Err(error),
                Ok(pb::SnapshotReply { received_bytes, .. }) => {
                    guard.mark_sending();
                    let has_advanced = self.position.replace(received_bytes) < Some(received_bytes);
                    streams_without_progress = if has_advanced { 0 } else { streams_without_progress + 1 };
                    error = match self.stream_from(received_bytes).await {
                        Ok(vote) => break vote,
                        Err(error @ StreamingError::StorageError(_)) => return Err(error),
                        Err(error) => error,
                    };
                    streamed_at = Instant::now();
                    answered_at = streamed_at;
                }
                Err(query_error) => error = query_error,
            }
            if !peers.snapshot_progress.is_sending(*target)
                || answered_at.elapsed() >= RESUME_TIMEOUT
                || streamed_at.elapsed() >= self.install_timeout()
                || streams_without_progress > STREAMS_WITHOUT_PROGRESS_MAX
            {
                return Err(error);
            }
            tokio::time::sleep(RESUME_DELAY).await;
            let quorum = tokio::time::timeout(RESUME_TIMEOUT, peers.quorum.clone().wait_until_resumed());
            if quorum.await.is_err() {
                return Err(error);
            }
        };
        crate::transport::validate::check_term(vote.term, &*peers.clock).map_err(network_error)?;
        guard.mark_installed();
        Ok(convert::vote_from_pb(&vote))
    }

    /// Asks the follower how much of the snapshot it has.
    async fn query(&self) -> Result<pb::SnapshotReply, StreamingError<C>> {
        let mut client = self.peer_client.client(ConnectionClass::Bulk)?;
        let frames = stream::iter([pb::SnapshotFrame { frame: Some(Frame::Query(self.begin.clone())) }]);
        let call: BoxFuture<'static, _> = Box::pin(async move { client.install_snapshot(frames).await });
        match tokio::time::timeout(CHUNK_TIMEOUT, call).await {
            Ok(Ok(reply)) => Ok(reply.into_inner()),
            Ok(Err(status)) => Err(rpc_error(&status).into()),
            Err(_) => Err(self.peer_client.timeout_error(RPCTypes::InstallSnapshot, CHUNK_TIMEOUT).into()),
        }
    }

    /// Sends all but the first `position` bytes in one stream, and returns the vote in the reply.
    async fn stream_from(&self, position: u64) -> Result<pb::Vote, StreamingError<C>> {
        let peers = &self.peer_client.peers;
        if position > 0 {
            let gid = peers.local.gid.get();
            let peer = self.peer_client.peer.node.get();
            tracing::info!(
                event = "snapshot_resumed",
                gid,
                peer,
                "resuming the snapshot of group {gid} for node {peer}, which has {position} bytes of it"
            );
        }
        let mut client = self.peer_client.client(ConnectionClass::Bulk)?;
        let progress = Arc::new(TransferProgress::default());
        let reader = ChunkReader {
            snapshot: self.snapshot.clone(),
            files: self.begin.files.clone(),
            file: 0,
            offset: position,
            open_file: None,
            faults: peers.faults.clone(),
            pacer: Pacer { client: client.clone(), window: Window::default(), sent_bytes: 0 },
            limiter: peers.snapshot_limiter.clone(),
            prepaid_bytes: 0,
            progress: progress.clone(),
        };
        let frames = frames(self.begin.clone(), reader);
        let sending: BoxFuture<'static, _> = Box::pin(async move { client.install_snapshot(frames).await });
        let stalled = wait_for_stall(self.peer_client, &progress, self.install_timeout());
        let sent = tokio::select! {
            sent = sending => sent,
            timeout = stalled => return Err(timeout),
        };
        if let Some(error) = progress.read_error.lock().take() {
            return Err(storage_error(&error));
        }
        if sent.as_ref().is_err_and(|status| status.code() == Code::DataLoss) {
            peers.snapshot_progress.rejected_as_corrupt.notify_one();
        }
        let reply = sent.map_err(|status| rpc_error(&status))?.into_inner();
        Ok(reply.vote.ok_or_else(|| network_error("a snapshot reply without a vote"))?)
    }
}

fn storage_error(error: &io::Error) -> StreamingError<C> {
    StorageError::read_snapshot(None, C::err_from_error(error)).into()
}

/// State shared between the frame stream and the task that waits for the transfer.
#[derive(Default)]
struct TransferProgress {
    /// When the latest frame was handed to HTTP/2. `None` before the first frame, and `Some(None)` after the
    /// end frame.
    last_frame_at: Mutex<Option<Option<Instant>>>,
    read_error: Mutex<Option<io::Error>>,
}

impl TransferProgress {
    fn record_frame(&self, done: bool) {
        *self.last_frame_at.lock() = Some((!done).then(Instant::now));
    }
}

/// Returns an error once the stream must be aborted: the follower accepted no frame within the chunk
/// timeout, did not finish installing within `install_timeout`, or was abandoned by log retention.
async fn wait_for_stall(
    peer_client: &PeerClient,
    progress: &TransferProgress,
    install_timeout: Duration,
) -> StreamingError<C> {
    let started = Instant::now();
    let mut installing = None;
    loop {
        let (since, timeout) = match *progress.last_frame_at.lock() {
            None => (started, CHUNK_TIMEOUT),
            Some(Some(sent_at)) => (sent_at, CHUNK_TIMEOUT),
            Some(None) => (*installing.get_or_insert_with(Instant::now), install_timeout),
        };
        if peer_client.peers.snapshot_progress.take_abandoned(peer_client.target) {
            return network_error("snapshot aborted: the log after it is no longer retained").into();
        }
        let deadline = since + timeout;
        if deadline <= Instant::now() {
            return peer_client.timeout_error(RPCTypes::InstallSnapshot, timeout).into();
        }
        tokio::time::sleep_until(deadline.min(Instant::now() + CHUNK_TIMEOUT / 4)).await;
    }
}

/// Reads a snapshot's files chunk by chunk.
struct ChunkReader {
    snapshot: SnapshotHandle,
    files: Vec<pb::SnapshotFile>,
    file: usize,
    /// The position of the next chunk, counted from the start of `file`. It may lie in a later file.
    offset: u64,
    open_file: Option<Box<dyn File>>,
    faults: Failpoints,
    pacer: Pacer,
    limiter: RateLimiter,
    /// The bytes that the rate limiter has granted and that are not sent yet.
    prepaid_bytes: u64,
    progress: Arc<TransferProgress>,
}

/// Keeps a transfer within its [`Window`]. Chunks are not acknowledged, so after each window it waits for an
/// empty call, which queues behind them on the same connection.
struct Pacer {
    client: RaftClient,
    window: Window,
    sent_bytes: usize,
}

impl Pacer {
    async fn wait(&mut self) {
        if self.sent_bytes >= self.window.bytes() {
            let loaded = self.round_trip().await;
            let unloaded = self.round_trip().await;
            self.window.on_ack(0, unloaded);
            self.window.on_ack(std::mem::take(&mut self.sent_bytes), loaded);
        }
    }

    fn round_trip(&self) -> BoxFuture<'static, Duration> {
        let mut client = self.client.clone();
        Box::pin(async move {
            let started = Instant::now();
            let call = async move {
                client.check_leaders(stream::empty::<pb::LeaderChecks>()).await?.into_inner().message().await
            };
            // If the link has failed, the transfer notices that itself.
            drop(tokio::time::timeout(ROUND_TRIP_MAX, call).await);
            started.elapsed()
        })
    }
}

/// Returns the frames of one stream: `begin`, the chunks, and the end frame.
fn frames(
    begin: pb::SnapshotBegin,
    reader: ChunkReader,
) -> impl Stream<Item = pb::SnapshotFrame> + Send + 'static {
    let progress = reader.progress.clone();
    let rest = stream::unfold(Some(reader), |reader| async move {
        let mut reader = reader?;
        let frame = reader.next_frame().await?;
        let has_more = matches!(frame, Frame::Chunk(_));
        Some((frame, has_more.then_some(reader)))
    });
    stream::iter([Frame::Begin(begin)]).chain(rest).map(move |frame| {
        progress.record_frame(matches!(frame, Frame::End(_)));
        pb::SnapshotFrame { frame: Some(frame) }
    })
}

impl ChunkReader {
    /// Returns the next chunk once it may be sent, or the end frame. Returns `None` to end the stream without
    /// an end frame, so that the follower does not install the snapshot.
    async fn next_frame(&mut self) -> Option<Frame> {
        if self.faults.fires(failpoint::SLOW_SNAPSHOT_CHUNK) {
            tokio::time::sleep(FAILPOINT_CHUNK_DELAY).await;
        }
        self.pacer.wait().await;
        if self.faults.fires(failpoint::INTERRUPTED_SNAPSHOT) {
            return None;
        }
        let chunk = match blocking(|| self.next_chunk()) {
            Ok(Some(chunk)) => chunk,
            Ok(None) => {
                let bytes = self.files.iter().map(|file| file.bytes).sum();
                return Some(Frame::End(pb::SnapshotEnd { bytes }));
            }
            Err(error) => {
                *self.progress.read_error.lock() = Some(error);
                return None;
            }
        };
        // The limiter caps each wait, so its lowest rate would depend on the size of the chunks.
        let bytes = chunk.data.len() as u64;
        if self.prepaid_bytes < bytes {
            let rest = self.files[self.file].bytes - chunk.offset - self.prepaid_bytes;
            self.prepaid_bytes += rest.min(CHUNK_BYTES);
            self.limiter.acquire(rest.min(CHUNK_BYTES)).await;
        }
        self.prepaid_bytes -= bytes;
        Some(Frame::Chunk(chunk))
    }

    fn next_chunk(&mut self) -> io::Result<Option<pb::SnapshotChunk>> {
        while let Some(pb::SnapshotFile { bytes, .. }) = self.files.get(self.file)
            && self.offset >= *bytes
        {
            self.file += 1;
            self.offset -= bytes;
            self.open_file = None;
        }
        let Some(pb::SnapshotFile { name, bytes }) = self.files.get(self.file) else { return Ok(None) };
        let file = match &mut self.open_file {
            Some(file) => file,
            closed => {
                let path = self.snapshot.path().join(name);
                closed.insert(self.snapshot.file_system().open(&path, OpenMode::Read)?)
            }
        };
        let size_max = self.faults.choose(failpoint::TINY_SNAPSHOT_CHUNK, CHUNK_BYTES, FAILPOINT_CHUNK_BYTES);
        let size = (bytes - self.offset).min(size_max).min(self.pacer.window.bytes() as u64 / 2);
        let mut data = vec![0; usize::try_from(size).map_err(io::Error::other)?];
        file.read_exact_at(&mut data, self.offset)?;
        self.pacer.sent_bytes += data.len();
        let checksum = crc32c::crc32c(&data);
        let index = u32::try_from(self.file).map_err(io::Error::other)?;
        let chunk = pb::SnapshotChunk { file: index, offset: self.offset, data: Bytes::from(data), checksum };
        self.offset += size;
        Ok(Some(chunk))
    }
}
