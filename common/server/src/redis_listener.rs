//! The listener of a node's Redis port. It applies the same limits and TLS rules as the other listeners, and
//! leaves the protocol to its caller.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::net::NetworkError;
use flotilla_env::tls::Tls;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;

use crate::Port;
use crate::accept::Acceptor;
pub use crate::accept::Connection;
use crate::quota::NodeQuota;

/// The idle time after which TCP checks that the client still exists, as with Redis's `tcp-keepalive`. The
/// protocol has no keep-alive of its own.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(300);

/// A bound Redis port.
pub struct RedisListener {
    socket: TcpListener,
    address: SocketAddr,
}

impl RedisListener {
    /// Binds `address`. Port 0 selects a free port.
    ///
    /// # Errors
    /// Returns [`NetworkError::Listen`] if the address cannot be bound.
    pub async fn bind(address: SocketAddr) -> Result<Self, NetworkError> {
        let bind = async {
            let socket = TcpListener::bind(address).await?;
            // Accepted sockets inherit the option.
            SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
            io::Result::Ok(Self { address: socket.local_addr()?, socket })
        };
        bind.await.map_err(|source| NetworkError::Listen { address, source })
    }

    /// Returns the listen address, with the port that was actually bound.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs `serve` for each connection, in a task of its own. Once `stop` is cancelled, it closes the port
    /// and waits for those tasks. Dropping the future closes the connections.
    pub async fn serve<F: Future<Output = ()> + Send + 'static>(
        self,
        tls: Option<Tls>,
        quota: Arc<NodeQuota>,
        stop: &CancellationToken,
        serve: impl Fn(Connection) -> F,
    ) {
        let mut acceptor = Acceptor::new(self.socket, Port::Redis, tls, quota);
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                Some(Ok(connection)) = acceptor.next() => drop(connections.spawn(serve(connection))),
                Some(_) = connections.join_next() => {}
            }
        }
        drop(acceptor);
        while connections.join_next().await.is_some() {}
    }
}
