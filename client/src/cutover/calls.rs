//! The RPCs of a cutover. All are idempotent, so they need no request ids.

use flotilla_proto::ctrl_v1;
use flotilla_proto::kv_v1::Consistency;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{
    ChangeCode, ChangeCutoverRequest, ChangeResponse, GetBackupsRequest, GetBackupsResponse, LeaderHint,
    Redirect,
};
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use futures::future::BoxFuture;
use tonic::{Response, Status};

use super::CutoverError;
use crate::attempt::{AttemptOutcome, redirect_to_leader};
use crate::context::ClientContext;
use crate::retry::{AttemptTarget, CallOptions};
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};
use crate::{Admin, ClientError, EndpointError, controller};

/// Reads a cluster's records of backups, cutover and restore linearizably.
pub(super) fn get_backups(admin: &Admin) -> BoxFuture<'_, Result<GetBackupsResponse, ClientError>> {
    Box::pin(call_with_retry(
        admin.client.context(),
        &GetBackupsRequest { stale: false },
        read_options(admin),
    ))
}

/// Changes the source's record. Returns the message of a refusal after which to read the record again.
pub(super) async fn change(
    source: &Admin,
    request: ChangeCutoverRequest,
) -> Result<Option<String>, CutoverError> {
    let options = CallOptions { is_write: true, ..read_options(source) };
    let call = Box::pin(call_with_retry(source.client.context(), &request, options));
    let response = call.await.map_err(CutoverError::Source)?;
    match response.code() {
        ChangeCode::Accepted => Ok(None),
        ChangeCode::Fenced | ChangeCode::Refused => Ok(Some(response.message)),
        _ => Err(CutoverError::Refused(response.message)),
    }
}

/// Opens the standby and waits until it serves clients. Returns the message of a failure that may pass.
pub(super) async fn promote(standby: &Admin, request: RunRequest) -> Result<Option<String>, CutoverError> {
    let options = CallOptions { is_write: true, ..read_options(standby) };
    let call = Box::pin(call_with_retry(standby.client.context(), &request, options));
    match call.await.map_err(CutoverError::Standby)? {
        last if last.done => Ok(None),
        last if last.retryable => Ok(Some(last.failure)),
        last => Err(CutoverError::Refused(format!("cannot open the standby: {}", last.failure))),
    }
}

fn read_options(admin: &Admin) -> CallOptions {
    controller::call_options(Consistency::Linearizable, admin.client.deadline())
}

fn classify<T: Redirect>(result: Result<T, EndpointError>) -> AttemptOutcome<T> {
    let response = match result {
        Ok(response) => response,
        Err(failure) => return AttemptOutcome::Failed(failure),
    };
    let Some(LeaderHint { node, address, no_quorum }) = response.redirect().cloned() else {
        return AttemptOutcome::Done(response);
    };
    redirect_to_leader(ctrl_v1::LeaderHint { node, address, no_quorum, ..Default::default() })
}

impl RetryableRequest for GetBackupsRequest {
    type Response = GetBackupsResponse;

    fn describe(&self) -> String {
        "the query for the state of backups".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Self::Response> {
        let send = async {
            let mut client = MigrationServiceClient::new(context.connections.service(&target.address)?);
            rpc(target, client.get_backups(context.connections.request(*self, target.remaining()))).await
        };
        classify(send.await)
    }
}

impl RetryableRequest for ChangeCutoverRequest {
    type Response = ChangeResponse;

    fn describe(&self) -> String {
        format!("the change of the cutover to {}", self.state().name())
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Self::Response> {
        let send = async {
            let mut client = MigrationServiceClient::new(context.connections.service(&target.address)?);
            let request = context.connections.request(self.clone(), target.remaining());
            rpc(target, client.change_cutover(request)).await
        };
        classify(send.await)
    }
}

impl RetryableRequest for RunRequest {
    type Response = RestoreProgress;

    fn describe(&self) -> String {
        "opening the standby".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Self::Response> {
        let mut client = match context.connections.service(&target.address) {
            Ok(service) => RestoreServiceClient::new(service),
            Err(failure) => return AttemptOutcome::Failed(failure),
        };
        let last_message = async {
            let mut stream =
                client.run(context.connections.streaming_request(self.clone())).await?.into_inner();
            while let Some(progress) = stream.message().await? {
                if progress.done || !progress.failure_code.is_empty() {
                    return Ok(Response::new(progress));
                }
            }
            Err(Status::unavailable("the node ended the call without a result"))
        };
        rpc(target, last_message).await.map_or_else(AttemptOutcome::Failed, AttemptOutcome::Done)
    }
}
