//! The nodes' part in `flotilla export`, which reads the keys of all groups at one instant.
//!
//! ```text
//!   client --Begin--> leader of shard 0 --Step--> leader of each group: takes a checkpoint    (cut, step)
//!   client --Read, Renew--> each node that has a checkpoint                            (page, checkpoints)
//! ```
//!
//! Nothing is replicated or stored, so an export needs no cluster version. A checkpoint outlasts elections
//! and shard moves, but not a restart of its node, which fails the export. The client takes no part in the
//! cut, so it cannot prolong the write pause.

mod checkpoints;
mod cut;
mod page;
mod step;

use std::sync::Arc;

use flotilla_node_data::NodeContext;
use flotilla_node_data::kv::reply::{complete_for_client, denied, invalid, wrong_leader};
use flotilla_proto::export_v1::export_service_server::ExportService;
use flotilla_proto::export_v1::{
    BeginRequest, BeginResponse, ReadRequest, ReadResponse, RenewRequest, RenewResponse, StepRequest,
    StepResponse,
};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_resources::blocking::blocking;
use flotilla_server::auth::{Caller, Permission};
use flotilla_server::quota::ClientQuota;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{DATABASES, RESERVED_MESSAGE, database_key, is_reserved};
use flotilla_types::limits::KEY_BYTES_MAX;
use flotilla_types::{Bytes, GroupId, ShardId};
use tonic::{Request, Response, Status};

use self::checkpoints::Checkpoints;
use self::cut::Cutter;

/// The server side of `ExportService`.
pub struct ExportHandler {
    context: Arc<NodeContext>,
    cutter: Cutter,
    checkpoints: Checkpoints,
}

#[tonic::async_trait]
impl ExportService for ExportHandler {
    async fn begin(&self, request: Request<BeginRequest>) -> Result<Response<BeginResponse>, Status> {
        let caller = Caller::of(&request)?;
        let begun = Box::pin(self.begin_export(&caller, request.into_inner())).await;
        Ok(Response::new(begun.unwrap_or_else(|mut refusal| {
            complete_for_client(&mut refusal, &self.context.topology, &self.context.replicas);
            BeginResponse { refusal: Some(refusal), ..BeginResponse::default() }
        })))
    }

    async fn read(&self, request: Request<ReadRequest>) -> Result<Response<ReadResponse>, Status> {
        let caller = Caller::of(&request)?;
        let quota = ClientQuota::of(&request)?;
        let page = Box::pin(self.read_page(&caller, &quota, request.into_inner())).await;
        let refused = |refusal| ReadResponse { refusal: Some(refusal), ..ReadResponse::default() };
        Ok(Response::new(page.unwrap_or_else(refused)))
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewResponse>, Status> {
        let account = Caller::of(&request)?.account();
        let RenewRequest { checkpoint, release } = request.into_inner();
        self.checkpoints.renew(checkpoint, account, release)?;
        Ok(Response::new(RenewResponse {}))
    }

    async fn step(&self, request: Request<StepRequest>) -> Result<Response<StepResponse>, Status> {
        let result = Box::pin(step::run(&self.context, &self.checkpoints, request.into_inner())).await;
        Ok(Response::new(result.unwrap_or_else(step::refused)))
    }
}

impl ExportHandler {
    pub fn new(context: &Arc<NodeContext>) -> Self {
        Self { context: context.clone(), cutter: Cutter::new(context), checkpoints: Checkpoints::default() }
    }

    async fn begin_export(&self, caller: &Caller, request: BeginRequest) -> Result<BeginResponse, Reply> {
        let gid = GroupId(request.gid);
        let readable_databases = readable_databases(caller, gid, &request.prefix)?;
        let group = self.context.replicas.shard_group(gid).ok_or_else(|| wrong_leader(gid, None))?;
        if !group.is_leader() {
            return Err(wrong_leader(gid, group.leader()));
        }
        if let Some(refusal) = group.machine().refuse_unless_serving(ShardId(0)) {
            return Err(refusal);
        }
        let checkpoints = self.cutter.take_cut(caller.account()).await;
        let checkpoints = checkpoints.map_err(|refusal| Reply { gid: gid.get(), ..refusal })?;
        Ok(BeginResponse { refusal: None, checkpoints, readable_databases })
    }

    async fn read_page(
        &self,
        caller: &Caller,
        quota: &ClientQuota,
        request: ReadRequest,
    ) -> Result<ReadResponse, Reply> {
        let checkpoint = self.checkpoints.get(request.checkpoint).ok_or_else(|| {
            let message = format!(
                "node {} no longer has the export's checkpoint: export again. Unless the node has restarted, \
                 the event export_aborted in its log has the cause",
                self.context.identity.node
            );
            Reply::refused(Code::OutDated, message)
        })?;
        let gid = checkpoint.replica().gid;
        let database = u8::try_from(request.database).ok().filter(|database| *database < DATABASES);
        let database = database.ok_or_else(|| invalid(gid, "the database must be 0 to 15"))?;
        check_prefix(caller, gid, database, &request.prefix)?;
        let busy = || Reply::refused(Code::Overloaded, "the node has no memory for the next page: retry");
        if !quota.wait_for_memory(page::PAGE_BYTES).await {
            return Err(busy());
        }
        let _permit = quota.read_permit(&self.context.env.spawner, gid).await.ok_or_else(busy)?;
        let shards = self.context.topology.shard_count();
        // If the lease ends meanwhile, this closure deletes the checkpoint.
        let page =
            blocking(move || checkpoint.read(|kv, rows| page::read(kv, rows, shards, database, &request)));
        page.map_err(|refusal| Reply { gid: gid.get(), ..refusal })
    }
}

/// Checks that `caller` may read all keys with `prefix` in `database`.
fn check_prefix(caller: &Caller, gid: GroupId, database: u8, prefix: &Bytes) -> Result<(), Reply> {
    if is_reserved(prefix) {
        return Err(invalid(gid, RESERVED_MESSAGE));
    }
    if prefix.len() > KEY_BYTES_MAX {
        let message = format!("the prefix has {} bytes, but a key has at most {KEY_BYTES_MAX}", prefix.len());
        return Err(invalid(gid, &message));
    }
    let start = database_key(database, prefix);
    caller.check_range(Permission::Read, &start, &prefix_end(&start)).map_err(|status| denied(gid, &status))
}

/// Returns the databases in which `caller` may read all keys with `prefix`, as one bit for each. There must
/// be one, and without a prefix it must be database 0.
fn readable_databases(caller: &Caller, gid: GroupId, prefix: &Bytes) -> Result<u32, Reply> {
    let mut databases = 0;
    for database in 0..DATABASES {
        let stored = database_key(database, prefix);
        let granted = caller.readable_prefixes(database).map_err(|status| denied(gid, &status))?;
        databases |= u32::from(granted.iter().any(|granted| stored.starts_with(granted))) << database;
    }
    let first = if prefix.is_empty() || databases == 0 { 0 } else { databases.trailing_zeros() as u8 };
    check_prefix(caller, gid, first, prefix)?;
    Ok(databases | (1 << first))
}
