//! Asks any node about migrations, and then the one that leads the controller.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::Environment;
use flotilla_env::leader::{FailedAttempt, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, Redirect};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::{Response, Status};

use crate::GlobalArgs;
use crate::{duration, exit};

/// One attempt: looking at a target takes its time.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Between two rounds over the nodes.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);
const NO_LEADER_MESSAGE: &str = "the controller has no leader at the moment";

/// A generated client.
pub type MigrationGrpc = MigrationServiceClient<GrpcService>;

/// Asks until somebody answers in the controller's name, or the deadline has passed.
pub struct MigrationClient {
    environment: Environment,
    endpoints: Vec<String>,
    timeout: Duration,
}

impl MigrationClient {
    /// Of the cluster that `--endpoints` names, within `--timeout`.
    pub fn new(common: &GlobalArgs) -> Self {
        let endpoints = common.endpoints.0.clone();
        Self { environment: Environment::real(), endpoints, timeout: common.timeout }
    }

    /// What it reaches the nodes through.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// An id for a request that must act once.
    pub fn request_id(&self) -> u64 {
        self.environment.random.next_u64().max(1)
    }

    /// A client of one node.
    pub fn grpc(&self, address: &str) -> Result<MigrationGrpc, String> {
        let service = self
            .environment
            .network
            .connect(address, ConnectionClass::Client)
            .map_err(|error| error.to_string())?;
        let grpc = MigrationGrpc::new(service);
        Ok(grpc.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Calls the leader of the controller, and searches for it again until the timeout.
    pub async fn call_leader<T, F, Fut>(&self, call: F) -> Result<T>
    where
        T: Redirect,
        F: Fn(MigrationGrpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let call = &call;
        let attempt = |address: String| async move {
            let timeout = deadline.saturating_duration_since(Instant::now()).min(ATTEMPT_TIMEOUT);
            let response = self.call_node(&address, call, timeout).await;
            let response =
                response.map_err(|reason| FailedAttempt::new(Some(format!("{address}: {reason}"))))?;
            let Some(leader) = response.redirect() else { return Ok(response) };
            // If there is a leader, the attempt to reach it has the more useful error.
            let error = leader.address.is_empty().then(|| NO_LEADER_MESSAGE.to_owned());
            Err(FailedAttempt::redirect(error, &leader.address))
        };
        let mut last_error = NO_LEADER_MESSAGE.to_owned();
        loop {
            match find_leader(self.endpoints.clone(), attempt).await {
                Ok((_, response)) => return Ok(response),
                Err(errors) => last_error = errors.into_iter().flatten().next_back().unwrap_or(last_error),
            }
            if Instant::now() + RETRY_INTERVAL >= deadline {
                let waited = duration::format(self.timeout);
                return Err(exit::unreachable(format!("no answer within {waited}: {last_error}")));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn call_node<T, F, Fut>(&self, address: &str, call: &F, timeout: Duration) -> Result<T, String>
    where
        F: Fn(MigrationGrpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        match tokio::time::timeout(timeout, call(self.grpc(address)?)).await {
            Ok(response) => response.map(Response::into_inner).map_err(|status| status.message().to_owned()),
            Err(_) => Err(format!("no answer within {}", duration::format(timeout))),
        }
    }
}

/// An accepted change, or the refusal as this command's end.
pub fn ensure_accepted(response: ChangeResponse) -> Result<ChangeResponse> {
    let (verdict, mut message) = (response.code(), response.message.clone());
    if let Some(failure) = &response.failure {
        let retry_hint = if failure.retryable { "; the same may help later" } else { "" };
        message = format!("{message} ({}, in {}{retry_hint})", failure.code, failure.phase());
    }
    match verdict {
        ChangeCode::Accepted => Ok(response),
        ChangeCode::Unspecified => Err(exit::failure(format!(
            "the node answered with the unknown code {}, so the outcome is unknown",
            response.code
        ))),
        ChangeCode::Invalid => Err(exit::usage_error(message)),
        _ => Err(exit::failure(message)),
    }
}
