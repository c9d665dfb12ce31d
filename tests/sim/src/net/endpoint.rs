//! The simulated implementation of the `Network` trait.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use async_trait::async_trait;
use flotilla_env::connections::Connections;
use flotilla_env::net::{
    ConnectionClass, GrpcService, Listener, Network, NetworkError, ObjectStoreService, Routes,
};
use flotilla_env::pausable_process::Process;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tower::util::BoxCloneSyncService;

use super::HostId;
use super::call::{Caller, LastProgress};
use super::state::{Server, SimNet};

/// The network interface of one node incarnation or client.
pub struct HostNetwork {
    net: Arc<SimNet>,
    host: HostId,
    alive: CancellationToken,
    connections: Connections,
    progress: Arc<Mutex<BTreeMap<(String, ConnectionClass), LastProgress>>>,
    object_store: Option<ObjectStoreService>,
}

impl HostNetwork {
    /// Creates an interface for `host`, which stops working once `alive` is cancelled.
    pub fn new(net: Arc<SimNet>, host: HostId, alive: CancellationToken) -> Self {
        let caller_net = net.clone();
        let caller_alive = alive.clone();
        let progress = Arc::new(Mutex::new(BTreeMap::new()));
        let caller_progress = progress.clone();
        let connections = Connections::new(move |address, class| {
            let last_progress = LastProgress::default();
            caller_progress.lock().insert((address.to_owned(), class), last_progress.clone());
            let (net, address) = super::forward(&caller_net, address);
            let alive = caller_alive.clone();
            let caller = Caller {
                net,
                host,
                alive,
                address: address.into(),
                wrong_server: Arc::default(),
                last_progress,
            };
            Ok(BoxCloneSyncService::new(tower::service_fn(move |request| caller.clone().call(request))))
        });
        Self { net, host, alive, connections, progress, object_store: None }
    }

    /// Routes object store requests to `object_store`.
    pub fn with_object_store(self, object_store: ObjectStoreService) -> Self {
        Self { object_store: Some(object_store), ..self }
    }
}

#[async_trait]
impl Network for HostNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        self.connections.get(address, class)
    }

    fn last_progress(&self, address: &str, class: ConnectionClass) -> Option<Instant> {
        *self.progress.lock().get(&(address.to_owned(), class))?.lock()
    }

    async fn listen_simulated(&self, address: SocketAddr) -> Result<Option<Box<dyn Listener>>, NetworkError> {
        if self.net.is_address_in_use(&address.to_string()) || self.alive.is_cancelled() {
            let source = std::io::Error::from(std::io::ErrorKind::AddrInUse);
            return Err(NetworkError::Listen { address, source });
        }
        let net = self.net.clone();
        let host = self.host;
        let alive = self.alive.clone();
        Ok(Some(Box::new(SimListener { net, host, alive, address })))
    }

    fn object_store_service(&self) -> Option<ObjectStoreService> {
        self.object_store.clone()
    }
}

struct SimListener {
    net: Arc<SimNet>,
    host: HostId,
    alive: CancellationToken,
    address: SocketAddr,
}

#[async_trait]
impl Listener for SimListener {
    fn address(&self) -> SocketAddr {
        self.address
    }

    async fn serve(self: Box<Self>, routes: Routes, stop: CancellationToken) -> Result<(), NetworkError> {
        let address = self.address.to_string();
        let host = self.host;
        let alive = self.alive.clone();
        let server = Server { host, routes, process: Process::current(), alive };
        if self.alive.is_cancelled() || !self.net.listen(address.clone(), server) {
            let source = std::io::Error::from(std::io::ErrorKind::AddrInUse);
            return Err(NetworkError::Listen { address: self.address, source });
        }
        tokio::select! {
            () = stop.cancelled() => {}
            () = self.alive.cancelled() => {}
        }
        self.net.close(&address, &self.alive);
        Ok(())
    }
}
