//! The RPCs of a cutover. All are idempotent, so they need no request ids.

use std::time::Duration;

use flotilla_client::rpc::{LeaderCall, RpcClient};
use flotilla_client::{Admin, ClientError};
use flotilla_proto::migration_v1::{
    ChangeCode, ChangeCutoverRequest, CutoverState, GetBackupsRequest, GetBackupsResponse,
};
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use tonic::Status;

use super::CutoverError;

/// How long the source's leader may work on a cancellation, for which it looks for a promotion in the bucket.
const CANCEL_WORK_TIME: Duration = Duration::from_secs(4);

/// Reads a cluster's records of backups, cutover and restore linearizably.
pub(super) async fn get_backups(admin: &Admin) -> Result<GetBackupsResponse, ClientError> {
    let request = GetBackupsRequest { stale: false };
    LeaderCall::read("the query for the state of backups", request).run(admin.client()).await
}

/// Changes the source's record. Returns the message of a refusal after which to read the record again.
pub(super) async fn change(
    source: &Admin,
    request: ChangeCutoverRequest,
) -> Result<Option<String>, CutoverError> {
    let state = request.state();
    let mut call = LeaderCall::write(format!("the change of the cutover to {}", state.name()), request);
    if state == CutoverState::Cancelling {
        call.work_time = CANCEL_WORK_TIME;
    }
    let response = call.run(source.client()).await.map_err(CutoverError::Source)?;
    match response.code() {
        ChangeCode::Accepted => Ok(None),
        ChangeCode::Fenced | ChangeCode::Refused => Ok(Some(response.message)),
        _ => Err(CutoverError::Refused(response.message)),
    }
}

/// Opens the standby and waits until it serves clients. Returns the message of a failure that may pass.
pub(super) async fn promote(standby: &Admin, request: RunRequest) -> Result<Option<String>, CutoverError> {
    let call = LeaderCall::write_with("opening the standby", move |node, _| {
        Box::pin(run_restore(node, request.clone()))
    });
    match call.run(standby.client()).await.map_err(CutoverError::Standby)? {
        last if last.done => Ok(None),
        last if last.retryable => Ok(Some(last.failure)),
        last => Err(CutoverError::Refused(format!("cannot open the standby: {}", last.failure))),
    }
}

/// Returns the message with which the restore succeeds or fails.
async fn run_restore(node: RpcClient, request: RunRequest) -> Result<RestoreProgress, Status> {
    let mut stream = node.open(request).await?;
    while let Some(progress) = stream.message().await? {
        if progress.done || !progress.failure_code.is_empty() {
            return Ok(progress);
        }
    }
    Err(Status::unavailable("the node ended the call without a result"))
}
