//! Pins the bootstrap id on this node's disk, and attaches it to every request that the node sends.
//!
//! The id is written once: by `flotilla init` on an initial controller node, and on any other node before it
//! accepts its first registry. It is therefore durable before the node has a replica or a topology. The gRPC
//! server rejects a request with another id, so the replicas of two bootstraps never exchange a message.
//!
//! The file `DIR/bootstrap` holds a little-endian CRC32C, followed by the [`Plan`] that it covers.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError, ObjectStoreService};
use flotilla_proto::bootstrap_v1::Plan;
use flotilla_proto::ctrl_v1::Replica;
use flotilla_proto::identity::{BOOTSTRAP_METADATA, FROM_NODE_METADATA, format_bootstrap_id};
use flotilla_raft_store::{Disk, blocking, write_durably};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Request};
use tower::ServiceExt;

use crate::error::NodeError;

const FILE_NAME: &str = "bootstrap";

/// A failure to pin a bootstrap id.
#[derive(Debug, thiserror::Error)]
pub enum PinError {
    /// The disk already has another id.
    #[error("this node belongs to bootstrap {own:016x}, not to bootstrap {other:016x}")]
    Conflict {
        /// The disk's id.
        own: u64,
        /// The refused id.
        other: u64,
    },
    /// The file cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// The bootstrap that this node's disk belongs to. Cheap to clone.
#[derive(Clone)]
pub struct PinnedBootstrap {
    plan: Arc<watch::Sender<Plan>>,
    write_lock: Arc<Mutex<()>>,
    disk: Arc<dyn Disk>,
    dir: Arc<Path>,
}

impl PinnedBootstrap {
    /// Reads the file in the data directory `dir`, if it exists.
    ///
    /// # Errors
    /// Returns [`NodeError::File`] if the file cannot be read, and [`NodeError::BootstrapFileCorrupt`] if its
    /// checksum does not match.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, NodeError> {
        let path = dir.join(FILE_NAME);
        // The previous process may have crashed between the rename and the fsync of the directory.
        let read = disk.files().read(&path).and_then(|bytes| disk.files().sync_dir(dir).map(|()| bytes));
        let plan = match read {
            Ok(bytes) => decode(&bytes).ok_or(NodeError::BootstrapFileCorrupt { path })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Plan::default(),
            Err(source) => return Err(NodeError::File { operation: "read", path, source }),
        };
        Ok(Self {
            plan: Arc::new(watch::Sender::new(plan)),
            write_lock: Arc::default(),
            disk,
            dir: dir.into(),
        })
    }

    /// Returns the path of the file.
    pub fn path(&self) -> PathBuf {
        self.dir.join(FILE_NAME)
    }

    /// Returns the bootstrap id, or 0 if the node has none yet.
    pub fn id(&self) -> u64 {
        self.plan.borrow().id
    }

    /// Returns the plan. It lists no controllers unless this node accepted it from `flotilla init`.
    pub fn plan(&self) -> Plan {
        self.plan.borrow().clone()
    }

    /// Subscribes to the plan, which changes at most once.
    pub fn watch(&self) -> watch::Receiver<Plan> {
        self.plan.subscribe()
    }

    /// Durably stores `plan`, unless the disk already has its id.
    ///
    /// # Errors
    /// Fails if the disk has another id, or if the file cannot be written.
    pub fn pin(&self, plan: &Plan) -> Result<(), PinError> {
        let _guard = self.write_lock.lock();
        match self.id() {
            own if own == plan.id => Ok(()),
            0 => {
                blocking(|| self.write(plan))
                    .map_err(|source| PinError::Write { path: self.path(), source })?;
                self.plan.send_replace(plan.clone());
                Ok(())
            }
            own => Err(PinError::Conflict { own, other: plan.id }),
        }
    }

    fn write(&self, plan: &Plan) -> io::Result<()> {
        let body = plan.encode_to_vec();
        let bytes = [&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat();
        write_durably(self.disk.files(), &self.path(), &bytes)
    }
}

fn decode(bytes: &[u8]) -> Option<Plan> {
    let (crc, body) = bytes.split_first_chunk()?;
    let plan = Plan::decode(body).ok()?;
    (u32::from_le_bytes(*crc) == crc32c::crc32c(body) && plan.id != 0).then_some(plan)
}

/// A network that marks every gRPC call as a node's, Raft's included, and adds the node's bootstrap id.
pub struct BootstrapNetwork {
    /// The network that carries the calls.
    pub inner: Arc<dyn Network>,
    /// The source of the id.
    pub bootstrap: PinnedBootstrap,
}

impl Network for BootstrapNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let plan = self.bootstrap.plan.clone();
        let add_id = move |mut request: Request<Body>| {
            request.headers_mut().insert(FROM_NODE_METADATA, HeaderValue::from_static("1"));
            let id = plan.borrow().id;
            if id != 0 {
                let value =
                    HeaderValue::try_from(format_bootstrap_id(id)).expect("hexadecimal digits are ASCII");
                request.headers_mut().insert(BOOTSTRAP_METADATA, value);
            }
            request
        };
        Ok(GrpcService::new(self.inner.connect(address, class)?.map_request(add_id)))
    }

    fn last_progress(&self, address: &str, class: ConnectionClass) -> Option<tokio::time::Instant> {
        self.inner.last_progress(address, class)
    }

    fn object_store_service(&self) -> Option<ObjectStoreService> {
        self.inner.object_store_service()
    }
}

/// Returns the initial replicas of the controller, each with its peer address.
pub fn initial_replicas(plan: &Plan) -> impl Iterator<Item = (Replica, &str)> {
    plan.controllers.iter().zip(1..).map(|(controller, member)| {
        (Replica { node: controller.node, member, disk: controller.disk }, controller.address.as_str())
    })
}
