//! The node's client for `MigrationService`.
//!
//! It sends commands and reads for migration jobs to the leader of the controller, and asks other nodes for
//! the status of their workers.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_cloud_migration::{Command, DumpFile, Job, JobState, UploadedPart};
use flotilla_env::Environment;
use flotilla_env::leader::{FailedAttempt, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeCode, ChangeResponse, FilesRequest, FilesResponse, GetRequest, GetResponse,
    GetWorkerStatusRequest, GetWorkerStatusResponse, ListRequest, ListResponse, PartsRequest, PartsResponse,
    ProposeRequest, Redirect, StartRequest,
};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use flotilla_types::{ClusterId, NodeId, Wire};
use futures::future::join_all;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;
use crate::replica::Replicas;

/// How long one attempt may take.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to report the status of its worker.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to flush its memtables.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

type Grpc = MigrationServiceClient<GrpcService>;

/// Why a command was not carried out.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JobRpcError {
    /// The record says no. Repeating does not help.
    #[error("refused ({verdict:?}): {message}")]
    Refused {
        /// For programs.
        verdict: ChangeCode,
        /// For people.
        message: String,
    },
    /// Nobody answered, or there is no leader: repeat.
    #[error("the controller does not answer: {0}")]
    Unreachable(String),
}

impl JobRpcError {
    /// Whether the speaker's time is over: the migration ended, or somebody else does its work now.
    pub fn is_terminal_or_fenced(&self) -> bool {
        let final_verdicts = [ChangeCode::Terminal, ChangeCode::Fenced, ChangeCode::NotFound];
        matches!(self, Self::Refused { verdict, .. } if final_verdicts.contains(verdict))
    }
}

/// The client. Cheap to clone.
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

    /// One command. Repeating it does no harm: every command is a compare-and-set.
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
                Err(JobRpcError::Unreachable("its reply has an unknown verdict".to_owned()))
            }
            verdict => Err(JobRpcError::Refused { verdict, message: response.message }),
        }
    }

    /// All files of a migration, in order.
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

    /// The parts that are recorded of one file.
    pub async fn parts(&self, id: u64, file: u32) -> Result<Vec<UploadedPart>, JobRpcError> {
        let request = PartsRequest { id, file };
        let response: PartsResponse = self
            .call_leader(|mut grpc, cluster| async move {
                grpc.parts(with_identity(request, Some(cluster))).await
            })
            .await?;
        Ok(response.parts)
    }

    /// A new migration, as a client would ask for it.
    pub async fn start(&self, request: StartRequest) -> Result<ChangeResponse, JobRpcError> {
        self.call_leader(|mut grpc, cluster| {
            let request = request.clone();
            async move { grpc.start(with_identity(request, Some(cluster))).await }
        })
        .await
    }

    /// Calls off one migration, or all with id 0.
    pub async fn cancel(&self, id: u64) -> Result<ChangeResponse, JobRpcError> {
        self.call_leader(|mut grpc, cluster| async move {
            grpc.cancel(with_identity(CancelRequest { id }, Some(cluster))).await
        })
        .await
    }

    /// The newest migration.
    pub async fn latest_job(&self) -> Result<Option<Job>, JobRpcError> {
        let request = GetRequest { id: 0, stale: false };
        let response: GetResponse = self
            .call_leader(
                |mut grpc, cluster| async move { grpc.get(with_identity(request, Some(cluster))).await },
            )
            .await?;
        Ok(response.job)
    }

    /// Lists the jobs as the first controller replica that answers knows them. Skips the address `own_address`.
    pub async fn list_stale(&self, request: ListRequest, own_address: &str) -> Option<ListResponse> {
        for address in self.controller.addresses().into_iter().filter(|address| address != own_address) {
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
        let address = self.topology.current().address(NodeId(node))?.to_owned();
        let call = |mut grpc: Grpc, cluster| async move {
            grpc.get_worker_status(with_identity(request, Some(cluster))).await
        };
        self.call_node(&address, call).await.ok()
    }

    /// Returns the status of every worker in the cluster that answers in time.
    pub async fn all_worker_statuses(&self) -> Vec<GetWorkerStatusResponse> {
        self.query_workers(self.all_nodes(), GetWorkerStatusRequest::default(), STATUS_TIMEOUT).await
    }

    /// Returns the status of the workers assigned to a job. It is empty unless the job dumps or uploads.
    pub async fn assigned_worker_statuses(&self, job: &Job) -> Vec<GetWorkerStatusResponse> {
        if !matches!(job.state(), JobState::Dump | JobState::Upload) {
            return Vec::new();
        }
        let nodes = job.groups.iter().map(|group| group.node).filter(|node| *node > 0).collect();
        self.query_workers(nodes, GetWorkerStatusRequest::default(), STATUS_TIMEOUT).await
    }

    /// Asks every node to flush its memtables. A node that misses this flushes when it takes its checkpoint.
    pub async fn flush_all(&self) {
        self.query_workers(self.all_nodes(), GetWorkerStatusRequest { id: 0, flush: true }, FLUSH_TIMEOUT)
            .await;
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

    /// Calls the leader of the controller.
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
            let response = response.map_err(|status| FailedAttempt::new(status.message().to_owned()))?;
            let Some(leader) = response.redirect() else { return Ok(response) };
            Err(FailedAttempt::redirect("it has no leader at the moment".to_owned(), &leader.address))
        };
        find_leader(candidates, attempt).await.map(|(_, response)| response).map_err(|mut errors| {
            JobRpcError::Unreachable(errors.pop().unwrap_or_else(|| "no controller is known".to_owned()))
        })
    }

    /// Asks one node.
    async fn call_node<T, F, Fut>(&self, address: &str, call: F) -> Result<T, Status>
    where
        F: FnOnce(Grpc, ClusterId) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let service = self.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        let grpc = Grpc::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        match timeout(ATTEMPT_TIMEOUT, call(grpc, self.cluster)).await {
            Ok(response) => response.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("no answer within 5 s")),
        }
    }
}
