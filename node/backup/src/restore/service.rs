//! The gRPC service `RestoreService`: it runs whole restores, and applies single steps to a local group.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_backup_rows::{checksum_rows, decode_batch, decode_follow, propose};
use flotilla_node_base::error::error_chain;
use flotilla_node_base::limits::restore_files;
use flotilla_node_data::kv::reply::read_refusal;
use flotilla_proto::kv_v1::{Code, Command, Reply, command};
use flotilla_proto::restore_v1::restore_service_server::RestoreService;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{
    ChecksumCursor, KeepAlive, ReadFileRequest, RestoreProgress, RunRequest, StepRequest, StepResponse,
};
use flotilla_raft_store::Group;
use flotilla_server::quota::{ClientQuota, Work};
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::restore::{FollowStep, OpenRestore, RestoreState};
use flotilla_shardkv::api::{Query, QueryResult};
use flotilla_types::{GroupId, ShardId};
use futures::{Stream, StreamExt};
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::readers::{CONCURRENT_FILES_MAX, serve_read_file};
use super::request;
use crate::BackupContext;
use crate::dumper;

/// The maximum number of restores that this node drives concurrently. Any client can start one, and each
/// holds an object store client and a manifest in memory, even after its client has disconnected.
const CONCURRENT_RESTORES_MAX: usize = 8;
/// The maximum number of delegated files that this node reads concurrently. A driver counts each delegated
/// file twice towards [`CONCURRENT_FILES_MAX`], so it requests at most half as many. The slack covers the
/// reads of a failed driver, which take a moment to end.
const DELEGATED_FILES_MAX: usize = CONCURRENT_FILES_MAX;

/// The server side of `RestoreService`.
pub struct RestoreHandler {
    context: BackupContext,
    run_permits: Arc<Semaphore>,
    file_permits: Arc<Semaphore>,
}

impl RestoreHandler {
    pub fn new(context: BackupContext) -> Self {
        Self {
            run_permits: Arc::new(Semaphore::new(CONCURRENT_RESTORES_MAX)),
            file_permits: Arc::new(Semaphore::new(
                DELEGATED_FILES_MAX.min(restore_files(&context.options.settings)),
            )),
            context,
        }
    }
}

#[tonic::async_trait]
impl RestoreService for RestoreHandler {
    type RunStream = Pin<Box<dyn Stream<Item = Result<RestoreProgress, Status>> + Send>>;
    type ReadFileStream = Pin<Box<dyn Stream<Item = Result<KeepAlive, Status>> + Send>>;

    async fn run(&self, request: Request<RunRequest>) -> Result<Response<Self::RunStream>, Status> {
        let request = request.into_inner();
        let forced = if request.force { " by force" } else { "" };
        match request.abandon {
            true => flotilla_server::auth::audit::detail(format_args!("abandon the restore{forced}")),
            false if request.promote => {
                flotilla_server::auth::audit::detail(format_args!("promote the standby{forced}"))
            }
            false => flotilla_server::auth::audit::detail(format_args!(
                "restore {}",
                flotilla_node_data::status::redact::url(&request.url)
            )),
        }
        let modes = [request.abandon, request.promote, request.follow, request.at_ms != 0];
        if modes.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(Status::invalid_argument("set at most one of abandon, promote, follow and at_ms"));
        }
        let permit = self.run_permits.clone().try_acquire_owned().ok();
        // Abandoning needs no permit: it does not use the object store, and must work when the node is at its
        // limit.
        if permit.is_none() && !request.abandon {
            let message = format!(
                "this node is already running the maximum of {CONCURRENT_RESTORES_MAX} restores: retry when \
                 one has finished"
            );
            return Err(Status::resource_exhausted(message));
        }
        flotilla_server::auth::audit::outcome("STARTED");
        let progress = request::start(self.context.clone(), request, permit);
        Ok(Response::new(Box::pin(ReceiverStream::new(progress).map(Ok))))
    }

    async fn step(&self, request: Request<StepRequest>) -> Result<Response<StepResponse>, Status> {
        let quota = ClientQuota::of(&request)?;
        let request = request.into_inner();
        let _permit = match request.step {
            Some(Step::Checksum(_)) => Some(quota.permit(Work::Checksum).await),
            _ => None,
        };
        let Some(group) = self.context.replicas.shard_group(GroupId(request.gid)) else {
            let message = "this node hosts no replica of the group: retry on another node";
            return Ok(Response::new(refusal_response(Reply::refused(Code::WrongLeader, message))));
        };
        Ok(Response::new(apply_step(&group, request).await.unwrap_or_else(refusal_response)))
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        let busy = |_| {
            Status::resource_exhausted(format!(
                "this node is already reading the maximum of {} delegated files",
                DELEGATED_FILES_MAX.min(restore_files(&self.context.options.settings))
            ))
        };
        let permit = self.file_permits.clone().try_acquire_owned().map_err(busy)?;
        Ok(Response::new(Box::pin(serve_read_file(self.context.clone(), request.into_inner(), permit))))
    }
}

async fn apply_step(group: &Group<ShardKv>, request: StepRequest) -> Result<StepResponse, Reply> {
    let restore = request.restore;
    let Some(step) = request.step else {
        return Err(Reply::refused(Code::Invalid, "the request has no step"));
    };
    let command = match step {
        Step::FileProgress(position) => {
            return import_position(group, restore, position.file, ShardId(position.shard)).await;
        }
        Step::Checksum(page) => return checksum_page(group, restore, page).await,
        Step::CheckEmpty(_) => return check_empty(group, restore).await,
        Step::Open(config) => {
            Command { kind: Some(command::Kind::OpenRestore(OpenRestore { restore, config })) }
        }
        Step::Rows(bytes) | Step::Follow(bytes) if crc32c::crc32c(&bytes) != request.crc32c => {
            return Err(Reply::refused(
                Code::NotReady,
                "the restore batch failed its CRC32C check: resend it",
            ));
        }
        Step::Follow(bytes) => {
            let follow = decode_follow(bytes)?;
            if let Some(FollowStep::Stage(_)) = follow.step
                && let Some(refusal) = flotilla_node_data::disk::bulk_refusal(group)
            {
                return Err(refusal);
            }
            Command { kind: Some(command::Kind::FollowRestore(follow)) }
        }
        Step::Rows(rows) => {
            if let Some(refusal) = flotilla_node_data::disk::bulk_refusal(group) {
                return Err(refusal);
            }
            decode_batch(restore, rows)?
        }
    };
    let reply = propose(group, command).await;
    if reply.code() == Code::Ok {
        Ok(StepResponse { batches: reply.version, ..ok_response() })
    } else {
        Err(reply)
    }
}

async fn import_position(
    group: &Group<ShardKv>,
    restore: u64,
    file: u32,
    shard: ShardId,
) -> Result<StepResponse, Reply> {
    let response = group.read(Query::Restore { restore, file, shard }).await;
    match response.map_err(|error| read_refusal(group.id().gid, error))? {
        QueryResult::Restore(RestoreState::Published) => {
            Ok(StepResponse { published: true, ..ok_response() })
        }
        QueryResult::Restore(RestoreState::Open { batches, complete: is_complete }) => {
            Ok(StepResponse { batches, complete: is_complete, ..ok_response() })
        }
        _ => Err(Reply::refused(Code::OutDated, "this restore is not open in this group")),
    }
}

// Checks, without changing anything, that the group is empty and can accept a restore.
async fn check_empty(group: &Group<ShardKv>, restore: u64) -> Result<StepResponse, Reply> {
    group.read(Query::Status).await.map_err(|error| read_refusal(group.id().gid, error))?;
    let machine = group.machine();
    // The restore that is open here may just have been abandoned. If not, the controller refuses this one.
    match machine.not_empty_reason().filter(|_| machine.open_restore_id() == 0) {
        // Data from this same restore is allowed: a driver that has just started may not know yet that it was
        // published (completed, with its data visible).
        Some(reason) if !machine.has_restore(restore) => Err(Reply::refused(Code::Invalid, reason)),
        _ => Ok(ok_response()),
    }
}

// Starts with a linearizable read, so that the scan sees every batch that was committed before the request.
async fn checksum_page(
    group: &Group<ShardKv>,
    restore: u64,
    page: ChecksumCursor,
) -> Result<StepResponse, Reply> {
    let gid = group.id().gid;
    group.read(Query::Status).await.map_err(|error| read_refusal(gid, error))?;
    let group = group.clone();
    let checksum = dumper::run_blocking(move || {
        group.with_scan_view(|machine, rows| {
            if machine.open_restore_id() != restore {
                return Err(Reply::refused(Code::OutDated, "this restore is not open in this group"));
            }
            checksum_rows(machine, rows, page)
                .map_err(|error| Reply::refused(Code::NotReady, error_chain(&error)))
        })
    });
    let (sums, next) = checksum.await?;
    let sums = bytes::Bytes::copy_from_slice(&sums.to_bytes());
    Ok(StepResponse { sums, next, ..ok_response() })
}

fn ok_response() -> StepResponse {
    StepResponse { code: Code::Ok.into(), ..StepResponse::default() }
}

fn refusal_response(reply: Reply) -> StepResponse {
    StepResponse { code: reply.code, hint: reply.hint, message: reply.message, ..StepResponse::default() }
}
