//! A client for `MigrationService` that finds the controller leader and retries until the timeout.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::Environment;
use flotilla_env::leader::{FailedAttempt, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, Redirect};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tokio::sync::OnceCell;
use tonic::{Response, Status};

use crate::GlobalArgs;
use crate::{duration, exit};

/// The timeout of one RPC. It is long because preflight checks contact the object store.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between two passes over the endpoints.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);
const NO_LEADER_MESSAGE: &str = "the controller has no leader";

/// The generated gRPC client of `MigrationService`.
pub type MigrationGrpc = MigrationServiceClient<GrpcService>;

/// Sends migration requests to the controller leader.
pub struct MigrationClient {
    environment: Environment,
    endpoints: Vec<String>,
    /// `endpoints`, with those that responded to the first request in front.
    checked_endpoints: OnceCell<Vec<String>>,
    timeout: Duration,
}

impl MigrationClient {
    /// Creates a client that uses `--endpoints` and `--timeout`.
    pub fn new(global: &GlobalArgs) -> Self {
        let endpoints = global.endpoints.0.clone();
        let checked_endpoints = OnceCell::new();
        Self { environment: global.environment(), endpoints, checked_endpoints, timeout: global.timeout }
    }

    /// Returns the endpoints, with those that respond in front.
    ///
    /// # Errors
    /// Fails if the endpoints belong to different clusters or have another protocol version.
    pub async fn endpoints(&self) -> Result<&[String]> {
        let check = || async {
            let found = flotilla_client::discover(&self.endpoints, None, self.timeout, &self.environment);
            Box::pin(found).await.map(|found| found.endpoints)
        };
        Ok(self.checked_endpoints.get_or_try_init(check).await?)
    }

    /// Returns the environment whose network this client uses.
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the value of `--timeout`.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a random nonzero request id, by which the controller deduplicates retries.
    pub fn request_id(&self) -> u64 {
        self.environment.random.next_u64().max(1)
    }

    /// Returns a gRPC client for the node at `address`.
    ///
    /// # Errors
    /// Returns a message if `address` is invalid.
    pub fn grpc(&self, address: &str) -> Result<MigrationGrpc, String> {
        let service = self
            .environment
            .network
            .connect(address, ConnectionClass::Client)
            .map_err(|error| error.to_string())?;
        let grpc = MigrationGrpc::new(service);
        Ok(grpc.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Runs `call` on the controller leader, following redirects and retrying on errors.
    ///
    /// # Errors
    /// Fails with exit code 3 if no leader responds within the timeout. The request may still have taken
    /// effect.
    pub async fn call_leader<T, F, Fut>(&self, call: F) -> Result<T>
    where
        T: Redirect,
        F: Fn(MigrationGrpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let call = &call;
        let endpoints = self.endpoints().await?;
        let attempt = |address: String| async move {
            let timeout = deadline.saturating_duration_since(Instant::now()).min(ATTEMPT_TIMEOUT);
            let response = self.call_node(&address, call, timeout).await;
            if let Some(Err(denied)) = response.as_ref().err().map(|reason| exit::stop_if_denied(reason)) {
                return Ok(Err(denied));
            }
            let advice = match self.endpoints.contains(&address) {
                true => "",
                false => {
                    " (an endpoint answered and named this advertised address; if that node is running, set \
                     its --advertise to an address that this client can reach)"
                }
            };
            let response = response.map_err(|reason| {
                FailedAttempt::new(Some((false, format!("{address}: {reason}{advice}"))))
            })?;
            let Some(leader) = response.redirect() else { return Ok(Ok(response)) };
            // If there is a leader, the attempt to reach it has the more useful error.
            let error = match leader.no_quorum.as_str() {
                "" => leader.address.is_empty().then(|| (false, NO_LEADER_MESSAGE.to_owned())),
                no_quorum => Some((true, no_quorum.to_owned())),
            };
            Err(FailedAttempt::redirect(error, &leader.address))
        };
        let mut last_error = (false, NO_LEADER_MESSAGE.to_owned());
        loop {
            match find_leader(endpoints.to_vec(), attempt).await {
                Ok((_, result)) => return result,
                Err(errors) => {
                    // A missing quorum explains the other errors, including those of a pass that the deadline
                    // has cut short. Otherwise the last one is reported.
                    let earlier = (Instant::now() >= deadline).then(|| last_error.clone());
                    let errors = earlier.into_iter().chain(errors.into_iter().flatten());
                    last_error = errors.max_by_key(|(is_no_quorum, _)| *is_no_quorum).unwrap_or(last_error);
                }
            }
            if Instant::now() + RETRY_INTERVAL >= deadline {
                let waited = duration::format(self.timeout);
                let (_, last_error) = last_error;
                return Err(exit::unreachable(format!("no response within {waited}: {last_error}")));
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
            Err(_) => Err(format!("no response within {}", duration::format(timeout))),
        }
    }
}

/// Returns `response` if the controller accepted the job change.
///
/// # Errors
/// Returns the refusal, with exit code 2 if the request was invalid and 1 otherwise.
pub fn ensure_accepted(response: ChangeResponse) -> Result<ChangeResponse> {
    let code = response.code();
    let mut message = response.message.clone();
    if let Some(failure) = &response.failure {
        let retry_hint = if failure.retryable { "; a retry may succeed" } else { "" };
        message = format!("{message} ({}, in {}{retry_hint})", failure.code, failure.phase());
    }
    match code {
        ChangeCode::Accepted => Ok(response),
        ChangeCode::Unspecified => Err(exit::failure(format!(
            "the node responded with unrecognized code {}, so the outcome is unknown",
            response.code
        ))),
        ChangeCode::Invalid => Err(exit::usage_error(message)),
        _ => Err(exit::failure(message)),
    }
}
