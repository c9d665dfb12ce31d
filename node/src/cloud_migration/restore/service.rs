//! The gRPC service `RestoreService`: it runs whole restores, and applies single steps to a local group.

use std::pin::Pin;
use std::sync::Arc;

use flotilla_dump::Sums;
use flotilla_proto::kv_v1::{Code, Command, Reply, command};
use flotilla_proto::restore_v1::restore_service_server::RestoreService;
use flotilla_proto::restore_v1::step_request::Step;
use flotilla_proto::restore_v1::{
    Beat, Page, Progress, ReadFileRequest, RunRequest, StepRequest, StepResponse,
};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::restore::{OpenRestore, RestoreState};
use flotilla_shardkv::api::{Answer, Query};
use flotilla_types::{EngineError, GroupId, Reader, ShardId};
use futures::{Stream, StreamExt};
use tokio::sync::Semaphore;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::importer::command_of;
use super::readers::{FILES_AT_A_TIME, read_file};
use super::{Restorer, driver};
use crate::cloud_migration::dumper;
use crate::error::error_chain;
use crate::kv::reply::{applied_reply, read_refusal};

/// How many bytes of rows are counted in one answer.
const PAGE_BYTES: usize = 16 << 20;
/// To read a row takes as long as to read so many bytes more. An answer must come in time, also while all groups count.
const ROW_BYTES: usize = 256;
/// How many restores this node drives at a time. Each has its own way to a store and a manifest in memory, goes on if nobody listens,
/// and anybody may ask for one.
const RUNS_MAX: usize = 8;
/// How many files it reads for others. Twice as many as a driver asks for, since they are large: those of one that died take a moment to end.
const FILES_MAX: usize = FILES_AT_A_TIME;

/// The service.
pub struct RestoreHandler {
    restorer: Restorer,
    runs: Arc<Semaphore>,
    files: Arc<Semaphore>,
}

impl RestoreHandler {
    pub fn new(restorer: Restorer) -> Self {
        Self {
            restorer,
            runs: Arc::new(Semaphore::new(RUNS_MAX)),
            files: Arc::new(Semaphore::new(FILES_MAX)),
        }
    }
}

#[tonic::async_trait]
impl RestoreService for RestoreHandler {
    type RunStream = Pin<Box<dyn Stream<Item = Result<Progress, Status>> + Send>>;
    type ReadFileStream = Pin<Box<dyn Stream<Item = Result<Beat, Status>> + Send>>;

    async fn run(&self, request: Request<RunRequest>) -> Result<Response<Self::RunStream>, Status> {
        let request = request.into_inner();
        let turn = self.runs.clone().try_acquire_owned().ok();
        // Giving up is the way out: it needs no store, and no turn.
        if turn.is_none() && !request.abandon {
            let message = format!("this node drives {RUNS_MAX} restores already: retry when one has ended");
            return Err(Status::resource_exhausted(message));
        }
        let progress = driver::start(self.restorer.clone(), request, turn);
        Ok(Response::new(Box::pin(ReceiverStream::new(progress).map(Ok))))
    }

    async fn step(&self, request: Request<StepRequest>) -> Result<Response<StepResponse>, Status> {
        let request = request.into_inner();
        let Some(group) = self.restorer.replicas.shards(GroupId(request.gid)) else {
            let message = "this node hosts no replica of the group: ask another";
            return Ok(Response::new(refused(Reply::refused(Code::WrongLeader, message))));
        };
        Ok(Response::new(take(&group, request).await.unwrap_or_else(refused)))
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        let busy = |_| Status::resource_exhausted(format!("this node reads {FILES_MAX} files already"));
        let turn = self.files.clone().try_acquire_owned().map_err(busy)?;
        Ok(Response::new(Box::pin(read_file(self.restorer.clone(), request.into_inner(), turn))))
    }
}

async fn take(group: &Group<ShardKv>, request: StepRequest) -> Result<StepResponse, Reply> {
    let restore = request.restore;
    let Some(step) = request.step else {
        return Err(Reply::refused(Code::Invalid, "a request without a step"));
    };
    let command = match step {
        Step::Place(place) => return locate(group, restore, place.file, ShardId(place.shard)).await,
        Step::Sum(page) => return sum(group, restore, page).await,
        Step::Look(_) => return look(group, restore).await,
        Step::Open(config) => {
            Command { kind: Some(command::Kind::OpenRestore(OpenRestore { restore, config })) }
        }
        Step::Rows(rows) => {
            if crc32c::crc32c(&rows) != request.crc32c {
                return Err(Reply::refused(
                    Code::NotReady,
                    "rows of a restore arrived damaged: send them again",
                ));
            }
            command_of(restore, rows)?
        }
    };
    let reply = applied_reply(group.id().gid, group.propose_rows(command).await);
    if reply.code() == Code::Ok { Ok(done()) } else { Err(reply) }
}

async fn locate(
    group: &Group<ShardKv>,
    restore: u64,
    file: u32,
    shard: ShardId,
) -> Result<StepResponse, Reply> {
    let answer = group.read(Query::Restore { restore, file, shard }).await;
    match answer.map_err(|error| read_refusal(group.id().gid, error))? {
        Answer::Restore(RestoreState::Published) => Ok(StepResponse { published: true, ..done() }),
        Answer::Restore(RestoreState::Open { pieces, whole }) => Ok(StepResponse { pieces, whole, ..done() }),
        _ => Err(Reply::refused(Code::OutDated, "this restore is not open here")),
    }
}

// Whether the group could take a dump, asked before anything is changed.
async fn look(group: &Group<ShardKv>, restore: u64) -> Result<StepResponse, Reply> {
    group.read(Query::Status).await.map_err(|error| read_refusal(group.id().gid, error))?;
    let machine = group.machine();
    match machine.used() {
        // Published, it is no obstacle: a node that has just started does not know of it yet, and asks.
        Some(shard) if !machine.has_restore(restore) => {
            let message = format!("shard {shard} was written to: restore into an empty cluster");
            Err(Reply::refused(Code::Invalid, message))
        }
        _ => Ok(done()),
    }
}

// A linearizable read first: what is seen after it holds all that was committed before.
async fn sum(group: &Group<ShardKv>, restore: u64, page: Page) -> Result<StepResponse, Reply> {
    let gid = group.id().gid;
    group.read(Query::Status).await.map_err(|error| read_refusal(gid, error))?;
    let group = group.clone();
    let counted = dumper::blocking(move || {
        group.view(|machine, rows| {
            if machine.restoring_id() != restore {
                return Err(Reply::refused(Code::OutDated, "this restore is not open here"));
            }
            count(machine, rows, page).map_err(|error| Reply::refused(Code::NotReady, error_chain(&error)))
        })
    });
    let (sums, next) = counted.await?;
    let sums = bytes::Bytes::copy_from_slice(&sums.to_bytes());
    Ok(StepResponse { sums, next, ..done() })
}

fn count(machine: &ShardKv, rows: &dyn Reader, page: Page) -> Result<(Sums, Option<Page>), EngineError> {
    let (mut sums, mut bytes) = (Sums::default(), 0);
    for exported in machine.exports().into_iter().filter(|exported| exported.shard.get() >= page.shard) {
        let shard = exported.shard.get();
        let from = if shard == page.shard { &page.from[..] } else { b"" };
        for row in machine.export(rows, exported.shard, from, b"") {
            let row = row?;
            if bytes >= PAGE_BYTES {
                return Ok((sums, Some(Page { shard, from: row.position().into() })));
            }
            bytes += ROW_BYTES + row.key.len() + row.value.len();
            sums.add_row(dumper::borrowed(&row));
        }
    }
    Ok((sums, None))
}

fn done() -> StepResponse {
    StepResponse { code: Code::Ok.into(), ..StepResponse::default() }
}

fn refused(reply: Reply) -> StepResponse {
    StepResponse { code: reply.code, hint: reply.hint, message: reply.message, ..StepResponse::default() }
}
