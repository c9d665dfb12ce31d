//! The node's client for `MigrationService`.
//!
//! It sends commands and reads for migration jobs to the leader of the controller, and asks other nodes for
//! the status of their workers.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::rpc::RpcClient;
use flotilla_cloud_migration::{
    Command, DumpFile, GetBackupsRequest, GetBackupsResponse, Job, JobState, RestoreRecord, UploadedPart,
};
use flotilla_node_base::controller::client::{ControllerClient, NotServed};
use flotilla_node_base::controller::topology::Topology;
use flotilla_node_data::replica::Replicas;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeCode, ChangeResponse, CheckDirectoryRequest, CheckDirectoryResponse, FilesRequest,
    GetRequest, GetWorkerStatusRequest, GetWorkerStatusResponse, ListRequest, ListResponse, PartsRequest,
    ProposeRequest, StartRequest, WriteIncrementRequest, WriteIncrementResponse,
};
use flotilla_proto::rpc::{Redirect, Unary};
use flotilla_types::{NodeId, Wire};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

/// The timeout of one RPC to one node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a user's request waits for the controller to elect a leader, and the pause between its attempts.
const ELECTION_WAIT: Duration = Duration::from_secs(10);
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node may take to report the status of its worker.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node may take to flush its memtables.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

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
    controller: ControllerClient,
    topology: Topology,
    replicas: Replicas,
}

impl JobClient {
    pub fn new(controller: ControllerClient, topology: Topology, replicas: Replicas) -> Self {
        Self { controller, topology, replicas }
    }

    /// Proposes a command to the controller. Retrying is safe, because every command is a compare-and-set.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Refused`] if the controller rejects the command, and
    /// [`JobRpcError::Unreachable`] if no leader gives a valid response.
    pub async fn propose(&self, command: Command) -> Result<ChangeResponse, JobRpcError> {
        let response = self.call_leader(ProposeRequest { command: command.to_bytes() }).await?;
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
            let page = self.call_leader(request).await?;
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
        Ok(self.call_leader(PartsRequest { id, file }).await?.parts)
    }

    /// Forwards a client's request to start a migration. A refusal is returned in the response's code.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn start(&self, request: StartRequest) -> Result<ChangeResponse, JobRpcError> {
        self.call_for_user(request).await
    }

    /// Cancels migration `id`, or all active migrations if `id` is 0.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn cancel(&self, id: u64) -> Result<ChangeResponse, JobRpcError> {
        self.call_for_user(CancelRequest { id }).await
    }

    /// Returns the newest job, if there is one.
    ///
    /// # Errors
    /// Returns [`JobRpcError::Unreachable`] if no controller leader responds.
    pub async fn latest_job(&self) -> Result<Option<Job>, JobRpcError> {
        Ok(self.call_for_user(GetRequest { id: 0, stale: false }).await?.job)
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
        self.call_leader(GetBackupsRequest { stale: false }).await
    }

    /// Lists the jobs with a stale read from the first controller replica that responds, skipping
    /// `own_address`.
    pub async fn list_stale(&self, request: ListRequest, own_address: &str) -> Option<ListResponse> {
        for address in self.controller.addresses().into_iter().filter(|address| address != own_address) {
            let response = self.controller.call_node(&address, request.clone(), ATTEMPT_TIMEOUT).await;
            if let Ok(response @ ListResponse { leader: None, .. }) = response {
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
        self.controller.call_node(&address, request, ATTEMPT_TIMEOUT).await.ok()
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
        let statuses = self.query_workers(self.responsive_nodes().await, request, FLUSH_TIMEOUT).await;
        // That may have taken seconds. A second, shorter round flushes what was written meanwhile.
        self.query_workers(statuses.iter().map(|status| status.node).collect(), request, FLUSH_TIMEOUT).await;
        statuses
    }

    /// Asks every node to check a directory. Returns each node's id and, if it answers, its response.
    pub async fn check_directory(
        &self,
        request: &CheckDirectoryRequest,
    ) -> Vec<(u64, Option<CheckDirectoryResponse>)> {
        let responsive = &self.responsive_nodes().await;
        let ask = |node: u64, address: String| async move {
            if !responsive.contains(&node) {
                return (node, None);
            }
            (node, self.controller.call_node(&address, request.clone(), ATTEMPT_TIMEOUT).await.ok())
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
        self.controller.call_node(address, request, limit).await
    }

    /// Returns the nodes that answer a cheap request, so that a paused one does not use up a longer timeout.
    async fn responsive_nodes(&self) -> BTreeSet<u64> {
        self.all_worker_statuses().await.iter().map(|status| status.node).collect()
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

    /// Like [`Self::call_leader`], but waits out an election, because the caller has no retry loop.
    async fn call_for_user<R: Redirect>(&self, request: impl Unary<Response = R>) -> Result<R, JobRpcError> {
        let deadline = Instant::now() + ELECTION_WAIT;
        loop {
            match self.call_leader(request.clone()).await {
                Err(_) if Instant::now() < deadline => sleep(ELECTION_POLL_INTERVAL).await,
                result => return result,
            }
        }
    }

    /// Calls the leader of the controller, following redirects.
    async fn call_leader<R: Redirect>(&self, request: impl Unary<Response = R>) -> Result<R, JobRpcError> {
        let mut candidates = self.controller.addresses();
        if let Some((_, peer)) = self.replicas.controller().and_then(|group| group.leader()) {
            candidates.insert(0, peer.address);
        }
        let send = |node: RpcClient| node.call(request.clone());
        match self.controller.search_leader(candidates, ATTEMPT_TIMEOUT, &send).await {
            Ok((_, response)) => Ok(response),
            Err(errors) => Err(JobRpcError::Unreachable(summarize_errors(errors))),
        }
    }
}

/// Picks the error to report. A missing quorum explains the other errors. Otherwise it is the last one.
fn summarize_errors(errors: Vec<NotServed>) -> String {
    let is_no_quorum =
        |error: &NotServed| matches!(error, NotServed::Redirect { no_quorum } if !no_quorum.is_empty());
    match errors.into_iter().max_by_key(is_no_quorum) {
        Some(NotServed::Redirect { no_quorum }) if !no_quorum.is_empty() => no_quorum,
        Some(NotServed::Redirect { .. }) => "it has no leader at the moment".to_owned(),
        Some(NotServed::Failed(status)) => status.message().to_owned(),
        None => "no controller address is known".to_owned(),
    }
}
