//! The gRPC service `MigrationService`.
//!
//! Every node serves it. A node that does not lead the controller answers with a redirect to the leader.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::{Create, Empty, Forget, Kind, SetSchedule};
use flotilla_cloud_migration::{
    ChangeCutoverRequest, Command, CutoverState, Job, JobOptions, JobState, JobTarget,
};
use flotilla_node_base::controller::job_cache::JobsSnapshot;
use flotilla_node_data::replica::HostedReplica;
use flotilla_node_data::status::redact;
use flotilla_objstore::ObjstoreError;
use flotilla_proto::migration_v1::migration_service_server::MigrationService;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeCode, ChangeResponse, CheckDirectoryRequest, CheckDirectoryResponse, FilesRequest,
    FilesResponse, ForgetRequest, GetBackupsRequest, GetBackupsResponse, GetRequest, GetResponse,
    GetWorkerStatusRequest, GetWorkerStatusResponse, LeaderHint, ListRequest, ListResponse, PartsRequest,
    PartsResponse, PreflightRequest, PreflightResponse, ProposeRequest, RetryRequest, SetScheduleRequest,
    StartRequest, WatchRequest, WatchResponse, WriteIncrementRequest, WriteIncrementResponse,
};
use flotilla_raft_store::{Group, ProposeError, ReadError};
use flotilla_server::auth::audit;
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardctrler::api::{self, Code, Query, QueryResult};
use flotilla_types::wire::decode_strict;
use futures::{Stream, stream};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::archive::writer::IncrementWriter;
use super::job_client::JobClient;
use super::target::{job_failure, open_fail_fast, record_key};
use super::{dumper, preflight, schedule_request};
use crate::BackupContext;

/// The maximum number of files in one page of the `Files` RPC.
const PAGE_FILES_MAX: u32 = 1000;
/// How often a watcher receives an update, with current throughput, while the jobs do not change.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// How often it does while files are dumped or uploaded. Each of thousands of files changes the job, and an
/// update makes the workers visit all their shards.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// The longest time for which a `List` long poll is held.
const LONG_POLL_TIMEOUT_MAX: Duration = Duration::from_secs(5);

/// The maximum number of concurrent preflight checks. Any client can request one, and each opens its own
/// object store client.
const PREFLIGHTS_MAX: usize = 64;

/// How recent a read of the controller must be.
#[derive(Clone, Copy)]
enum Consistency {
    Linearizable,
    Stale,
}

impl Consistency {
    /// Converts the field `stale` of a request.
    fn stale_if(stale: bool) -> Self {
        if stale { Self::Stale } else { Self::Linearizable }
    }
}

/// The server side of `MigrationService`.
pub struct MigrationHandler {
    context: BackupContext,
    preflights: Semaphore,
    /// Has one permit, for the change of the schedule that is in progress.
    schedule_changes: Semaphore,
    increments: IncrementWriter,
}

impl MigrationHandler {
    pub fn new(context: BackupContext) -> Self {
        Self {
            context,
            preflights: Semaphore::new(PREFLIGHTS_MAX),
            schedule_changes: Semaphore::new(1),
            increments: IncrementWriter::default(),
        }
    }

    /// Returns the progress of this node's worker, and the groups that it could dump.
    fn worker_status(&self) -> GetWorkerStatusResponse {
        let status = self.context.status(None);
        let groups = status
            .replicas
            .iter()
            .filter_map(|replica| preflight::describe_replica(replica, &self.context.moves.progress));
        let freeze_ids = self.context.replicas.all().into_iter().filter_map(|(_, hosted)| match hosted {
            HostedReplica::Shards(group) => Some(group.machine().last_freeze_id()),
            HostedReplica::Controller(_) => None,
        });
        GetWorkerStatusResponse {
            groups: groups.collect(),
            last_freeze_id: freeze_ids.max().unwrap_or(0),
            disk_free_bytes: self
                .context
                .store
                .space()
                .refresh()
                .map_or(u64::MAX, |space| space.headroom_bytes()),
            ..self.context.metrics.worker_status(status.node)
        }
    }

    /// Flushes the memtables of this node's replicas, so that less is left to flush while they are frozen.
    async fn flush(&self) {
        for (_, hosted) in self.context.replicas.all() {
            if let HostedReplica::Shards(group) = hosted {
                dumper::run_blocking(move || group.flush()).await;
            }
        }
    }

    async fn run_preflight(
        &self,
        target: Option<JobTarget>,
        options: Option<JobOptions>,
    ) -> Result<PreflightResponse, Status> {
        let _permit = self.preflights.try_acquire().map_err(|_| {
            let message = format!(
                "this node is already running the maximum of {PREFLIGHTS_MAX} preflight checks: retry in \
                     a few seconds"
            );
            Status::resource_exhausted(message)
        })?;
        Ok(preflight::run(&self.context, target, options).await)
    }

    /// Returns the response to a request to start a backup at the prefix of a schedule.
    async fn refuse_scheduled_prefix(&self, target: Option<JobTarget>) -> Option<ChangeResponse> {
        let target = open_fail_fast(&self.context.env, target?).ok()?;
        // The job owner checks again, and reports any other error.
        match Box::pin(target.check_not_scheduled()).await {
            Err(error @ ObjstoreError::Invalid(_)) => {
                Some(schedule_request::failed(ChangeCode::Refused, job_failure(&error, JobState::Init)))
            }
            _ => None,
        }
    }

    fn leader_hint(&self) -> LeaderHint {
        let peer = self.context.replicas.controller().and_then(|group| group.leader()).map(|(_, peer)| peer);
        let node = peer.map_or(0, |peer| peer.node.get());
        let no_quorum = self.context.replicas.controller_no_quorum();
        LeaderHint { node, address: self.context.topology.hint_address(node), no_quorum }
    }

    fn redirect_response(&self) -> ChangeResponse {
        audit::outcome(audit::REDIRECTED);
        ChangeResponse { leader: Some(self.leader_hint()), ..ChangeResponse::default() }
    }

    /// Proposes a command to the controller's Raft log. Returns a redirect if this node is not the leader.
    async fn propose_command(&self, request_id: u64, command: Command) -> Result<ChangeResponse, Status> {
        let Some(group) = self.context.replicas.controller() else { return Ok(self.redirect_response()) };
        let now_ms = group.command_timestamp().await;
        let kind = Some(api::command::Kind::Migration(command));
        match group.propose(api::Command { request_id, now_ms, kind }).await {
            Ok(response) => Ok(change_response(&group, response)),
            Err(ProposeError::NotLeader { .. } | ProposeError::Stopped) => Ok(self.redirect_response()),
            Err(ProposeError::Unknown(reason)) => Err(Status::deadline_exceeded(format!(
                "outcome unknown, retry with the same request id: {reason}"
            ))),
            Err(error @ ProposeError::Overloaded { .. }) => {
                Err(Status::resource_exhausted(error.to_string()))
            }
            Err(error) => Err(Status::invalid_argument(error.to_string())),
        }
    }

    /// Reads from the local controller replica. Returns `None` if the caller must be redirected to the
    /// leader.
    async fn read(&self, query: Query, consistency: Consistency) -> Result<Option<QueryResult>, Status> {
        let Some(group) = self.context.replicas.controller() else { return Ok(None) };
        let result = match consistency {
            Consistency::Stale => group.read_local(query),
            Consistency::Linearizable => group.read(query).await,
        };
        match result {
            Ok(result) => Ok(Some(result)),
            Err(ReadError::NotLeader { .. } | ReadError::Stopped) => Ok(None),
            // The redirect names the missing nodes.
            Err(ReadError::NoQuorum) if !self.context.replicas.controller_no_quorum().is_empty() => Ok(None),
            Err(error @ ReadError::Overloaded { .. }) => Err(Status::resource_exhausted(error.to_string())),
            Err(error) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Reads all jobs, like [`Self::read`].
    async fn read_jobs(&self, consistency: Consistency) -> Result<Option<Arc<BTreeMap<u64, Job>>>, Status> {
        match self.read(Query::Migrations, consistency).await? {
            Some(QueryResult::Migrations(jobs)) => Ok(Some(jobs)),
            _ => Ok(None),
        }
    }

    /// Waits up to `wait` for a revision newer than `after`. Returns early if the node shuts down.
    async fn wait_for_revision(&self, after: u64, wait: Duration) {
        let mut jobs_rx = self.context.jobs.watch();
        let stop = self.context.replicas.shutdown_token().clone();
        tokio::select! {
            () = stop.cancelled() => {}
            _ = timeout(wait, jobs_rx.wait_for(|cached| cached.revision > after)) => {}
        }
    }

    /// Returns whether the controller has answered `request_id`. No check may then replace that answer.
    fn is_repeated(&self, request_id: u64) -> bool {
        self.context
            .replicas
            .controller()
            .is_some_and(|group| group.machine().has_cached_response(request_id))
    }

    fn is_leader(&self) -> bool {
        self.context.replicas.controller().is_some_and(|group| group.is_leader())
    }
}

/// Converts the controller's response to a command, and attaches the job's current state.
fn change_response(group: &Group<ShardCtrler>, response: api::Response) -> ChangeResponse {
    let code = match response.code() {
        Code::Unspecified => ChangeCode::Unspecified,
        Code::Ok => ChangeCode::Accepted,
        Code::Invalid | Code::WrongCluster | Code::RequestIdReused => ChangeCode::Invalid,
        Code::NotFound => ChangeCode::NotFound,
        Code::AlreadyExists => ChangeCode::Conflict,
        Code::Terminal => ChangeCode::Terminal,
        Code::Fenced => ChangeCode::Fenced,
        Code::Refused | Code::Paused => ChangeCode::Refused,
        Code::TooMany => ChangeCode::TooMany,
    };
    audit::migration(response.migration);
    audit::outcome(response.code().as_str_name());
    ChangeResponse {
        leader: None,
        code: code.into(),
        message: response.message,
        id: response.migration,
        token: response.token,
        count: response.count,
        job: group.machine().migrations().get(&response.migration).cloned(),
        failure: None,
    }
}

pub(super) fn audit_target(target: Option<&JobTarget>) {
    audit::detail(format_args!(
        "target {}",
        target.map(|target| redact::url(&target.url)).unwrap_or_default()
    ));
}

async fn worker_statuses(quota: ClientQuota, client: JobClient, job: Job) -> Vec<GetWorkerStatusResponse> {
    let _permit = quota.permit(Work::FanOut).await;
    client.assigned_worker_statuses(&job).await
}

/// Returns job `id`, or the latest job for 0.
fn find_job(jobs: &BTreeMap<u64, Job>, id: u64) -> Option<&Job> {
    if id == 0 { jobs.values().next_back() } else { jobs.get(&id) }
}

#[tonic::async_trait]
impl MigrationService for MigrationHandler {
    async fn preflight(
        &self,
        request: Request<PreflightRequest>,
    ) -> Result<Response<PreflightResponse>, Status> {
        audit_target(request.get_ref().target.as_ref());
        if !self.is_leader() {
            audit::outcome(audit::REDIRECTED);
            let redirect = Some(self.leader_hint());
            return Ok(Response::new(PreflightResponse { leader: redirect, ..PreflightResponse::default() }));
        }
        let PreflightRequest { mut target, options } = request.into_inner();
        record_key(&self.context.env, target.as_mut());
        self.run_preflight(target, options).await.map(Response::new)
    }

    async fn start(&self, request: Request<StartRequest>) -> Result<Response<ChangeResponse>, Status> {
        let StartRequest { request_id, mut target, options, skip_preflight } = request.into_inner();
        audit_target(target.as_ref());
        if !self.is_leader() {
            return Ok(Response::new(self.redirect_response()));
        }
        record_key(&self.context.env, target.as_mut());
        // Skip the preflight checks while a migration is active: the controller's response about that
        // migration takes precedence over any problem with the target.
        let jobs = self.read_jobs(Consistency::Stale).await?.unwrap_or_default();
        let is_idle = jobs.values().all(|job| job.state().is_terminal());
        if !skip_preflight && is_idle && !self.is_repeated(request_id) {
            let report = self.run_preflight(target.clone(), options).await?;
            let failed = report.checks.into_iter().find(|check| !check.ok);
            // The first attempt may have been applied meanwhile, or this leader may have been behind.
            if failed.is_some() && self.read_jobs(Consistency::Linearizable).await?.is_none() {
                return Ok(Response::new(self.redirect_response()));
            }
            if let Some(check) = failed.filter(|_| !self.is_repeated(request_id)) {
                // The message of the options check already starts with the name of the invalid field.
                let (code, message) = if check.name == "options" {
                    (ChangeCode::Invalid, check.message)
                } else {
                    (ChangeCode::Refused, format!("{}: {}", check.name, check.message))
                };
                audit::outcome(code.as_str_name());
                return Ok(Response::new(ChangeResponse {
                    code: code.into(),
                    message,
                    failure: check.failure,
                    ..ChangeResponse::default()
                }));
            }
            if let Some(response) = self.refuse_scheduled_prefix(target.clone()).await {
                audit::outcome(response.code().as_str_name());
                return Ok(Response::new(response));
            }
        }
        let kind = Some(Kind::Create(Create { target, options }));
        self.propose_command(request_id, Command { id: 0, epoch: 0, kind }).await.map(Response::new)
    }

    async fn cancel(&self, request: Request<CancelRequest>) -> Result<Response<ChangeResponse>, Status> {
        let command = Command { id: request.get_ref().id, epoch: 0, kind: Some(Kind::Cancel(Empty {})) };
        self.propose_command(0, command).await.map(Response::new)
    }

    async fn retry(&self, request: Request<RetryRequest>) -> Result<Response<ChangeResponse>, Status> {
        let RetryRequest { request_id, id } = request.into_inner();
        let command = Command { id, epoch: 0, kind: Some(Kind::Retry(Empty {})) };
        self.propose_command(request_id, command).await.map(Response::new)
    }

    async fn forget(&self, request: Request<ForgetRequest>) -> Result<Response<ChangeResponse>, Status> {
        let ForgetRequest { id, force } = request.into_inner();
        let command = Command { id, epoch: 0, kind: Some(Kind::Forget(Forget { force })) };
        self.propose_command(0, command).await.map(Response::new)
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let GetRequest { id, stale } = request.into_inner();
        let Some(jobs) = self.read_jobs(Consistency::stale_if(stale)).await? else {
            let redirect = Some(self.leader_hint());
            return Ok(Response::new(GetResponse { leader: redirect, ..GetResponse::default() }));
        };
        let job = find_job(&jobs, id).cloned();
        let workers = match &job {
            Some(job) => worker_statuses(quota, self.context.job_client.clone(), job.clone()).await,
            None => Vec::new(),
        };
        Ok(Response::new(GetResponse { leader: None, job, workers }))
    }

    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let ListRequest { stale, after_revision, wait_ms, known } = request.into_inner();
        if stale && wait_ms > 0 {
            self.wait_for_revision(after_revision, Duration::from_millis(wait_ms).min(LONG_POLL_TIMEOUT_MAX))
                .await;
        }
        let machine = self.context.replicas.controller().map(|group| group.machine());
        if stale && let Some(machine) = machine {
            // Take the revision and the jobs from the same version of the state machine.
            let is_known = |job: &&Job| known.get(&job.id) == Some(&crate::job_watch::version(job));
            let all = machine.migrations().values();
            return Ok(Response::new(ListResponse {
                leader: None,
                jobs: all.clone().filter(|job| !is_known(job)).cloned().collect(),
                unchanged_ids: all.filter(is_known).map(|job| job.id).collect(),
                revision: machine.migrations_revision(),
                last_id: machine.last_migration_id(),
                restore: machine.latest_restore().map(|record| (**record).clone()),
            }));
        }
        let Some(jobs) = self.read_jobs(Consistency::stale_if(stale)).await? else {
            let redirect = Some(self.leader_hint());
            return Ok(Response::new(ListResponse { leader: redirect, ..ListResponse::default() }));
        };
        let jobs = jobs.values().cloned().collect();
        Ok(Response::new(ListResponse { jobs, ..ListResponse::default() }))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let jobs_rx = self.context.jobs.watch();
        let id = request.get_ref().id;
        let id = find_job(&jobs_rx.borrow().jobs, id).map_or(id, |job| job.id);
        let job_client = self.context.job_client.clone();
        let stop = self.context.replicas.shutdown_token().clone();
        let quota = ClientQuota::of(&request)?;
        let spawner = self.context.env.spawner.clone();
        let updates = stream::unfold((jobs_rx, None), move |(mut jobs_rx, previous)| {
            let job_client = job_client.clone();
            let stop = stop.clone();
            let quota = quota.clone();
            let spawner = spawner.clone();
            async move {
                if let Some(state) = previous {
                    stop.run_until_cancelled(wait_for_update(&mut jobs_rx, id, state)).await??;
                }
                let latest = jobs_rx.borrow_and_update().jobs.get(&id).cloned()?;
                // This stream is not polled while its client does not read, so it must not hold a permit.
                let workers = spawner.run(worker_statuses(quota, job_client, latest.clone())).await?;
                let state = Some(latest.state());
                Some((Ok(WatchResponse { job: Some(latest), workers }), (jobs_rx, state)))
            }
        });
        Ok(Response::new(Box::pin(take_until_finished(updates))))
    }

    async fn files(&self, request: Request<FilesRequest>) -> Result<Response<FilesResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let _permit = quota.permit(Work::FanOut).await;
        let FilesRequest { id, from, limit, stale } = request.into_inner();
        let page_size = if limit == 0 { PAGE_FILES_MAX } else { limit.min(PAGE_FILES_MAX) };
        let query = Query::MigrationFiles(id, from, page_size);
        Ok(Response::new(match self.read(query, Consistency::stale_if(stale)).await? {
            Some(QueryResult::MigrationFiles(files)) => FilesResponse { leader: None, files },
            _ => FilesResponse { leader: Some(self.leader_hint()), files: Vec::new() },
        }))
    }

    async fn parts(&self, request: Request<PartsRequest>) -> Result<Response<PartsResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let _permit = quota.permit(Work::FanOut).await;
        let PartsRequest { id, file } = request.into_inner();
        Ok(Response::new(
            match self.read(Query::MigrationParts(id, file), Consistency::Linearizable).await? {
                Some(QueryResult::MigrationParts(parts)) => PartsResponse { leader: None, parts },
                _ => PartsResponse { leader: Some(self.leader_hint()), parts: Vec::new() },
            },
        ))
    }

    async fn set_schedule(
        &self,
        request: Request<SetScheduleRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let request = request.into_inner();
        if request.dismiss_promotion {
            audit::detail(format_args!("dismiss the promotion of a standby"));
            let command = Command { id: 0, epoch: 0, kind: Some(Kind::DismissPromotion(Empty {})) };
            return self.propose_command(request.request_id, command).await.map(Response::new);
        }
        match &request.schedule {
            None => audit::detail(format_args!("remove the schedule")),
            Some(schedule) if request.take_over => {
                audit::detail(format_args!("take over target {}", redact::url(schedule.url())));
            }
            Some(schedule) => audit_target(schedule.target.as_ref()),
        }
        // Each change is merged with the result of the previous one.
        let _guard = self.schedule_changes.acquire().await;
        let is_readable = self.read_jobs(Consistency::Linearizable).await?.is_some();
        let controller = self.context.replicas.controller().filter(|group| is_readable && group.is_leader());
        let Some(state) = controller.map(|group| group.machine()) else {
            return Ok(Response::new(self.redirect_response()));
        };
        let refuse = |response: ChangeResponse| {
            audit::outcome(response.code().as_str_name());
            Ok(Response::new(response))
        };
        let schedule = match schedule_request::merge(&self.context, state.backups(), &request) {
            Ok(schedule) => schedule,
            Err(invalid) => return refuse(schedule_request::refusal(ChangeCode::Invalid, invalid.message)),
        };
        if let Some(schedule) = schedule.as_ref().filter(|_| !self.is_repeated(request.request_id)) {
            let checked = schedule_request::refuse_target(&self.context, &state, schedule, request.take_over);
            if let Some(response) = Box::pin(checked).await {
                return refuse(response);
            }
        }
        let kind = Some(Kind::SetSchedule(SetSchedule { schedule: schedule.clone() }));
        let response = self.propose_command(request.request_id, Command { id: 0, epoch: 0, kind }).await?;
        if response.code() == ChangeCode::Accepted {
            let old = state.backups().schedule.as_ref();
            Box::pin(schedule_request::announce_end(&self.context, old, schedule.as_ref())).await;
        }
        Ok(Response::new(response))
    }

    async fn get_backups(
        &self,
        request: Request<GetBackupsRequest>,
    ) -> Result<Response<GetBackupsResponse>, Status> {
        // The state machine is at least as recent as the read that comes first.
        let is_readable = self.read_jobs(Consistency::stale_if(request.get_ref().stale)).await?.is_some();
        let Some(group) = self.context.replicas.controller().filter(|_| is_readable) else {
            let redirect = Some(self.leader_hint());
            return Ok(Response::new(GetBackupsResponse { leader: redirect, ..Default::default() }));
        };
        let machine = group.machine();
        let is_in_progress = |job: &&Job| !job.state().is_terminal() || job.holds_freeze();
        Ok(Response::new(GetBackupsResponse {
            leader: None,
            backups: Some((**machine.backups()).clone()),
            now_ms: self.context.env.clock.now_ms(),
            job: machine.migrations().values().rfind(is_in_progress).cloned(),
            restore: machine.latest_restore().map(|record| (**record).clone()),
        }))
    }

    async fn change_cutover(
        &self,
        request: Request<ChangeCutoverRequest>,
    ) -> Result<Response<ChangeResponse>, Status> {
        let request = request.into_inner();
        let state = request.state();
        audit::detail(format_args!("cutover {} to {}, force {}", request.id, state.name(), request.force));
        if matches!(state, CutoverState::Fenced | CutoverState::Cancelled) {
            return Err(Status::invalid_argument(
                "state: only the cluster itself sets this state; wait for it",
            ));
        }
        // An oversized request must not reach the log.
        if request.standby.len() > 32 {
            return Err(Status::invalid_argument("standby: expected a cluster id of 32 hex digits"));
        }
        if !request.has_valid_endpoints() {
            let bytes_max = ChangeCutoverRequest::ENDPOINTS_BYTES_MAX;
            let message =
                format!("endpoints: expected addresses as host:port, of at most {bytes_max} bytes in all");
            return Err(Status::invalid_argument(message));
        }
        if let Some(message) = Box::pin(super::cutover::refuse_cancellation(&self.context, &request)).await {
            audit::outcome(ChangeCode::Invalid.as_str_name());
            return Ok(Response::new(schedule_request::refusal(ChangeCode::Invalid, message)));
        }
        let kind = Some(Kind::ChangeCutover(request));
        self.propose_command(0, Command { id: 0, epoch: 0, kind }).await.map(Response::new)
    }

    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ChangeResponse>, Status> {
        let command = decode_strict::<Command>(request.into_inner().command);
        let command = command.map_err(|error| Status::invalid_argument(error.to_string()))?;
        self.propose_command(0, command).await.map(Response::new)
    }

    async fn check_directory(
        &self,
        request: Request<CheckDirectoryRequest>,
    ) -> Result<Response<CheckDirectoryResponse>, Status> {
        let checked = super::shared_directory::check_on_this_node(&self.context.env, request.get_ref()).await;
        Ok(Response::new(CheckDirectoryResponse { failure: checked.err() }))
    }

    async fn write_increment(
        &self,
        request: Request<WriteIncrementRequest>,
    ) -> Result<Response<WriteIncrementResponse>, Status> {
        self.increments
            .write(&self.context.env, &self.context.replicas, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn get_worker_status(
        &self,
        request: Request<GetWorkerStatusRequest>,
    ) -> Result<Response<GetWorkerStatusResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        if request.get_ref().flush {
            let _permit = quota.permit(Work::Flush).await;
            self.flush().await;
        }
        let _permit = quota.permit(Work::Report).await;
        Ok(Response::new(self.worker_status()))
    }
}

/// Waits until the watcher of job `id`, who last saw it in `state`, is due an update. Returns `None` if the
/// node is stopping.
async fn wait_for_update(
    jobs_rx: &mut watch::Receiver<JobsSnapshot>,
    id: u64,
    state: JobState,
) -> Option<()> {
    let has_left = |cached: &JobsSnapshot| cached.jobs.get(&id).is_none_or(|job| job.state() != state);
    let is_closed = match state {
        JobState::Dump | JobState::Upload => {
            matches!(timeout(PROGRESS_INTERVAL, jobs_rx.wait_for(has_left)).await, Ok(Err(_)))
        }
        _ => matches!(timeout(WATCH_INTERVAL, jobs_rx.changed()).await, Ok(Err(_))),
    };
    (!is_closed).then_some(())
}

/// Ends the stream after the first update in which the job has ended and has no cleanup pending.
fn take_until_finished(
    updates: impl Stream<Item = Result<WatchResponse, Status>> + Send,
) -> impl Stream<Item = Result<WatchResponse, Status>> + Send {
    use futures::StreamExt;
    updates.scan(false, |finished, update| {
        let item = (!*finished).then_some(update);
        if let Some(Ok(WatchResponse { job: Some(job), .. })) = &item {
            *finished = !job.has_pending_work();
        }
        futures::future::ready(item)
    })
}
