//! Connections that carry plain bytes, for the Redis protocol.

use std::io;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::call::{Caller, Connection, Direction};
use super::{HostId, SimNet};

/// The bytes that each end buffers.
const BUFFER_BYTES: usize = 64 * 1024;
/// The share of segments, per mille, that are split in two.
const SPLIT_PER_MILLE: u64 = 200;

/// Both ends of a connection.
pub(crate) struct ByteStream {
    /// The host that the address led to.
    pub server: HostId,
    pub server_end: DuplexStream,
    pub client_end: DuplexStream,
}

impl ByteStream {
    /// Connects `host` to the node that has the client address `address`.
    pub async fn open(net: Arc<SimNet>, host: HostId, address: &str) -> io::Result<Self> {
        let caller = Caller {
            net,
            host,
            alive: CancellationToken::new(),
            address: address.into(),
            wrong_server: Arc::default(),
            last_progress: Arc::default(),
        };
        let server = caller.connect().await.map_err(|error| io::Error::other(error.0.to_string()))?;
        let conn = caller.open(&server, &Arc::from("Redis"));
        let (client_end, client_side) = duplex(BUFFER_BYTES);
        let (server_end, server_side) = duplex(BUFFER_BYTES);
        tokio::spawn(async move {
            let (from_client, to_client) = split(client_side);
            let (from_server, to_server) = split(server_side);
            let requests = carry(&conn, Direction::ToServer, from_client, to_server);
            let replies = carry(&conn, Direction::ToClient, from_server, to_client);
            conn.broken.run_until_cancelled(futures::future::try_join(requests, replies)).await;
        });
        Ok(Self { server: server.host, server_end, client_end })
    }
}

/// Delivers the bytes of one direction, one segment at a time. An error resets the connection.
async fn carry(
    conn: &Connection,
    direction: Direction,
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
) -> io::Result<()> {
    let mut unsent = Vec::<u8>::with_capacity(BUFFER_BYTES);
    while !unsent.is_empty() || from.read_buf(&mut unsent).await? > 0 {
        if conn.net.should_reset() {
            conn.net.count("reset");
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let mut length = unsent.len();
        if conn.net.rng.permille(SPLIT_PER_MILLE) {
            // A node cannot tell a pipeline that pauses after a whole command from separate requests.
            let last = conn.net.rng.index(length);
            if unsent[last] != b'\n' {
                length = last + 1;
            }
        }
        let length = conn.transmit(direction, length).await;
        let sent_ns = conn.net.trace.now_ns();
        sleep(conn.latency(direction)).await;
        conn.wait_unblocked(direction).await;
        conn.record_arrival(direction, sent_ns, &unsent[..length]);
        to.write_all(&unsent[..length]).await?;
        unsent.drain(..length);
    }
    conn.wait_unblocked(direction).await;
    to.shutdown().await
}
