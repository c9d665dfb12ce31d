//! The node's client for `MigrationService`.
//!
//! It sends commands and reads for migration jobs to the leader of the controller, and asks other nodes for
//! the status of their workers.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_cloud_migration::{
    Command, DumpFile, GetBackupsRequest, GetBackupsResponse, Job, JobState, RestoreRecord, UploadedPart,
};
use flotilla_env::Environment;
use flotilla_env::leader::{FailedAttempt, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_node_data::controller::client::ControllerClient;
use flotilla_node_data::controller::topology::Topology;
use flotilla_node_data::replica::Replicas;
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeCode, ChangeResponse, CheckDirectoryRequest, CheckDirectoryResponse, FilesRequest,
    FilesResponse, GetRequest, GetResponse, GetWorkerStatusRequest, GetWorkerStatusResponse, ListRequest,
    ListResponse, PartsRequest, PartsResponse, ProposeRequest, Redirect, StartRequest, WriteIncrementRequest,
    WriteIncrementResponse,
};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{ClusterId, NodeId, Wire};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Response, Status};

/// The timeout of one RPC to one node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to report the status of its worker.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to flush its memtables.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

type Grpc = MigrationServiceClient<GrpcService>;

/// A failed request to the controller about a job.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobRpcError {
    /// The controller rejected the command in the job's current state.
    #[error("refused ({code:?}): {message}")]
    Refused {
        /// The machine-readable reason.
        code: ChangeCode,
        /// The human-readable reason.
        message: String,
    },
    /// No controller replica responded, or there is no leader. The command may have been applied; retrying is
    /// safe.
    #[error("the controller is unreachable: {0}")]
    Unreachable(String),
}

impl JobRpcError {
    /// Returns whether the caller must stop: the job has ended or was deleted, or the caller was fenced
    /// because its work now belongs to another job owner or worker.
    pub fn is_terminal_or_fenced(&self) -> bool {
        let final_codes = [ChangeCode::Terminal, ChangeCode::Fenced, ChangeCode::NotFound];
        matches!(self, Self::Refused { code, .. } if final_codes.contains(code))
    }
}

/// A client for `MigrationService`. Cheap to clone.
#[derive(Clone)]
pub struct JobClient {
    env: Environment,
    cluster: ClusterId,
    controller: ControllerClient,
    topology: Topology,
    replicas: Replicas,
}

impl JobClient {
    pub fn new(
        env: Environment,
        cluster: ClusterId,
        controller: ControllerClient,
        topology: Topology,
        replicas: Replicas,
    ) -> Self {
        Self { env, cluster, controller, topology, replicas }
    }

    /// Proposes a command to the controller. Retrying is safe, because every command is a compare-and-set.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Refused`] if the controller rejects the command, and
    /// [`JobRpcError::Unreachable`] if no leader gives a valid response.
    pub async fn propose(&self, command: Command) -> Result<ChangeResponse, JobRpcError> {
        let bytes = command.to_bytes();
        let response: ChangeResponse = self
            .call_leader(|mut grpc, cluster| {
                let request = ProposeRequest { command: bytes.clone() };
                async move { grpc.propose(with_identity(request, Some(cluster))).await }
            })
            .await?;
        match response.code() {
            ChangeCode::Accepted => Ok(response),
            ChangeCode::Unspecified => {
                Err(JobRpcError::Unreachable("its response has an unknown status code".to_owned()))
            }
            code => Err(JobRpcError::Refused { code, message: response.message }),
        }
    }

    /// Returns all files of migration `id`, in index order.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn files(&self, id: u64) -> Result<Vec<DumpFile>, JobRpcError> {
        let mut files: Vec<DumpFile> = Vec::new();
        loop {
            let request = FilesRequest { id, from: files.len() as u32, limit: 0, stale: false };
            let page: FilesResponse = self
                .call_leader(|mut grpc, cluster| async move {
                    grpc.files(with_identity(request, Some(cluster))).await
                })
                .await?;
            if page.files.is_empty() {
                return Ok(files);
            }
            files.extend(page.files);
        }
    }

    /// Returns the uploaded parts that the job has recorded for one file.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn parts(&self, id: u64, file: u32) -> Result<Vec<UploadedPart>, JobRpcError> {
        let request = PartsRequest { id, file };
        let response: PartsResponse = self
            .call_leader(|mut grpc, cluster| async move {
                grpc.parts(with_identity(request, Some(cluster))).await
            })
            .await?;
        Ok(response.parts)
    }

    /// Forwards a client's request to start a migration. A refusal is returned in the response's code.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn start(&self, request: StartRequest) -> Result<ChangeResponse, JobRpcError> {
        self.call_leader(|mut grpc, cluster| {
            let request = request.clone();
            async move { grpc.start(with_identity(request, Some(cluster))).await }
        })
        .await
    }

    /// Cancels migration `id`, or all active migrations if `id` is 0.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn cancel(&self, id: u64) -> Result<ChangeResponse, JobRpcError> {
        self.call_leader(|mut grpc, cluster| async move {
            grpc.cancel(with_identity(CancelRequest { id }, Some(cluster))).await
        })
        .await
    }

    /// Returns the newest job, if there is one.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn latest_job(&self) -> Result<Option<Job>, JobRpcError> {
        let request = GetRequest { id: 0, stale: false };
        let response: GetResponse = self
            .call_leader(
                |mut grpc, cluster| async move { grpc.get(with_identity(request, Some(cluster))).await },
            )
            .await?;
        Ok(response.job)
    }

    /// Returns the latest restore into this cluster, by a linearizable read.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn latest_restore(&self) -> Result<Option<RestoreRecord>, JobRpcError> {
        Ok(self.backups().await?.restore)
    }

    /// Returns the state of backups and restores, by a linearizable read.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn backups(&self) -> Result<GetBackupsResponse, JobRpcError> {
        let response = self.call_leader(|mut grpc, cluster| async move {
            grpc.get_backups(with_identity(GetBackupsRequest { stale: false }, Some(cluster))).await
        });
        response.await
    }

    /// Lists the jobs with a stale read from the first controller replica that responds, skipping
    /// `own_address`.
    pub async fn list_stale(&self, request: ListRequest, own_address: &str) -> Option<ListResponse> {
        for address in self.controller.addresses().into_iter().filter(|address| address != own_address) {
            let request = request.clone();
            let call = |mut grpc: Grpc, cluster| async move {
                grpc.list(with_identity(request, Some(cluster))).await
            };
            if let Ok(response @ ListResponse { leader: None, .. }) = self.call_node(&address, call).await {
                return Some(response);
            }
        }
        None
    }

    /// Returns the status of the worker on `node`, or `None` if the node does not answer.
    pub async fn worker_status(
        &self,
        node: u64,
        request: GetWorkerStatusRequest,
    ) -> Option<GetWorkerStatusResponse> {
        let address = self.topology.current().peer_address(NodeId(node))?.to_owned();
        let call = |mut grpc: Grpc, cluster| async move {
            grpc.get_worker_status(with_identity(request, Some(cluster))).await
        };
        self.call_node(&address, call).await.ok()
    }

    /// Returns the status of every worker in the cluster that answers in time.
    pub async fn all_worker_statuses(&self) -> Vec<GetWorkerStatusResponse> {
        self.query_workers(self.all_nodes(), GetWorkerStatusRequest::default(), STATUS_TIMEOUT).await
    }

    /// Returns the status of the workers assigned to a job, or nothing unless its state is `Dump` or
    /// `Upload`.
    pub async fn assigned_worker_statuses(&self, job: &Job) -> Vec<GetWorkerStatusResponse> {
        if !matches!(job.state(), JobState::Dump | JobState::Upload) {
            return Vec::new();
        }
        let nodes = job.groups.iter().map(|group| group.node).filter(|node| *node > 0).collect();
        self.query_workers(nodes, GetWorkerStatusRequest::default(), STATUS_TIMEOUT).await
    }

    /// Asks every node to flush its memtables. A node that misses this flushes when it takes its checkpoint.
    /// Returns the statuses of the nodes that respond.
    pub async fn flush_all(&self) -> Vec<GetWorkerStatusResponse> {
        let request = GetWorkerStatusRequest { id: 0, flush: true };
        let statuses = self.query_workers(self.all_nodes(), request, FLUSH_TIMEOUT).await;
        // That may have taken seconds. A second, shorter round flushes what was written meanwhile.
        self.query_workers(statuses.iter().map(|status| status.node).collect(), request, FLUSH_TIMEOUT).await;
        statuses
    }

    /// Asks every node to check a directory. Returns each node's id and, if it answers, its response.
    pub async fn check_directory(
        &self,
        request: &CheckDirectoryRequest,
    ) -> Vec<(u64, Option<CheckDirectoryResponse>)> {
        let ask = |node: u64, address: String| async move {
            let call = |mut grpc: Grpc, cluster| async move {
                grpc.check_directory(with_identity(request.clone(), Some(cluster))).await
            };
            (node, self.call_node(&address, call).await.ok())
        };
        let registry = self.topology.current().registry;
        let requests: Vec<_> =
            registry.nodes.iter().map(|node| ask(node.node, node.peer_address.clone())).collect();
        join_all(requests).await
    }

    /// Asks the node at `address` to upload one object of an increment.
    ///
    /// # Errors
    /// Fails if the node does, or if it does not answer within `limit`.
    pub async fn write_increment(
        &self,
        address: &str,
        request: WriteIncrementRequest,
        limit: Duration,
    ) -> Result<WriteIncrementResponse, Status> {
        let call = |mut grpc: Grpc, cluster| async move {
            grpc.write_increment(with_identity(request, Some(cluster))).await
        };
        self.call_node_within(address, limit, call).await
    }

    fn all_nodes(&self) -> BTreeSet<u64> {
        self.topology.current().registry.nodes.iter().map(|node| node.node).collect()
    }

    async fn query_workers(
        &self,
        nodes: BTreeSet<u64>,
        request: GetWorkerStatusRequest,
        limit: Duration,
    ) -> Vec<GetWorkerStatusResponse> {
        let query = |node| async move { timeout(limit, self.worker_status(node, request)).await.ok()? };
        join_all(nodes.into_iter().map(query)).await.into_iter().flatten().collect()
    }

    /// Calls the leader of the controller, following redirects.
    async fn call_leader<T, F, Fut>(&self, call: F) -> Result<T, JobRpcError>
    where
        T: Redirect,
        F: Fn(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut candidates = self.controller.addresses();
        if let Some((_, peer)) = self.replicas.controller().and_then(|group| group.leader()) {
            candidates.insert(0, peer.address);
        }
        let call = &call;
        let attempt = |address: String| async move {
            let response = self.call_node(&address, call).await;
            let response =
                response.map_err(|status| FailedAttempt::new((false, status.message().to_owned())))?;
            let Some(leader) = response.redirect() else { return Ok(response) };
            let hint = self.topology.current().peer_address(NodeId(leader.node)).map(str::to_owned);
            let error = match leader.no_quorum.as_str() {
                "" => (false, "it has no leader at the moment".to_owned()),
                no_quorum => (true, no_quorum.to_owned()),
            };
            Err(FailedAttempt { error, hint })
        };
        find_leader(candidates, attempt).await.map(|(_, response)| response).map_err(|errors| {
            // A missing quorum explains the other errors. Otherwise the last one is reported.
            let error = errors.into_iter().max_by_key(|(is_no_quorum, _)| *is_no_quorum).map(|(_, it)| it);
            JobRpcError::Unreachable(error.unwrap_or_else(|| "no controller address is known".to_owned()))
        })
    }

    /// Calls the node at `address`, with a timeout of [`ATTEMPT_TIMEOUT`].
    async fn call_node<T, F, Fut>(&self, address: &str, call: F) -> Result<T, Status>
    where
        F: FnOnce(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_node_within(address, ATTEMPT_TIMEOUT, call).await
    }

    async fn call_node_within<T, F, Fut>(&self, address: &str, limit: Duration, call: F) -> Result<T, Status>
    where
        F: FnOnce(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let service = self.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        let grpc = Grpc::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        match timeout(limit, call(grpc, self.cluster)).await {
            Ok(response) => response.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded(format!("no response within {} s", limit.as_secs()))),
        }
    }
}
