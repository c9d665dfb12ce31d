//! Sends the requests of `MigrationService` to the controller's leader.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::Client;
use flotilla_client::rpc::{LeaderCall, RpcClient};
use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, PreflightRequest, PreflightResponse};
use flotilla_proto::rpc::{Redirect, Unary};
use tokio::sync::OnceCell;
use tonic::Status;

use crate::{GlobalArgs, connect, exit};

/// How long the leader may work on a change or a preflight check, which may contact the object store.
const WORK_TIME: Duration = Duration::from_secs(30);

/// Sends migration requests. It connects on first use, because some commands need no controller.
pub struct MigrationClient {
    global: GlobalArgs,
    environment: Environment,
    /// The endpoints, with those that responded to the first request in front.
    checked_endpoints: OnceCell<Vec<String>>,
    client: OnceCell<Client>,
}

impl MigrationClient {
    /// Creates a client that uses `--endpoints` and `--timeout`.
    pub fn new(global: &GlobalArgs) -> Self {
        Self {
            global: global.clone(),
            environment: global.environment(),
            checked_endpoints: OnceCell::new(),
            client: OnceCell::new(),
        }
    }

    /// Returns the endpoints, with those that respond in front.
    ///
    /// # Errors
    /// Fails if the endpoints belong to different clusters or have another protocol version.
    pub async fn endpoints(&self) -> Result<&[String]> {
        let check = || async {
            connect::require_local_cluster(&self.global).await?;
            let endpoints = &self.global.endpoints.0;
            let found = flotilla_client::discover(endpoints, None, self.timeout(), &self.environment);
            anyhow::Ok(Box::pin(found).await?.endpoints)
        };
        Ok(self.checked_endpoints.get_or_try_init(check).await?)
    }

    /// Returns the value of `--timeout`.
    pub fn timeout(&self) -> Duration {
        self.global.timeout
    }

    /// Returns a random nonzero request id, by which the controller deduplicates retries.
    pub fn request_id(&self) -> u64 {
        self.environment.random.next_u64().max(1)
    }

    /// Returns a client for one request to the node at `address`.
    ///
    /// # Errors
    /// Fails if `address` is invalid.
    pub fn connect(&self, address: &str) -> Result<RpcClient, Status> {
        RpcClient::connect(&self.environment, address, ConnectionClass::Client, None)
    }

    /// Reads from the controller's leader.
    ///
    /// # Errors
    /// Fails with exit code 3 if no leader responds within the timeout.
    pub async fn read<R: Redirect>(&self, request: impl Unary<Response = R>) -> Result<R> {
        self.run(LeaderCall::read("the query for backups and migrations", request)).await
    }

    /// Runs the checks that precede a backup.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub async fn preflight(&self, request: PreflightRequest) -> Result<PreflightResponse> {
        self.run(LeaderCall { work_time: WORK_TIME, ..LeaderCall::read("the preflight check", request) })
            .await
    }

    /// Sends a change, which `description` names in errors, and returns the response that accepts it.
    ///
    /// `Cancel` and `Forget` have no request id. If their response is lost, the retry finds nothing to do.
    ///
    /// # Errors
    /// Fails like [`Self::read`], after which the change may still take effect, or like [`ensure_accepted`].
    pub async fn change(
        &self,
        description: &str,
        request: impl Unary<Response = ChangeResponse>,
    ) -> Result<ChangeResponse> {
        let call = LeaderCall { work_time: WORK_TIME, ..LeaderCall::write(description, request) };
        ensure_accepted(self.run(call).await?)
    }

    async fn run<R: Redirect>(&self, call: LeaderCall<R>) -> Result<R> {
        let started = Instant::now();
        let connect = || Box::pin(connect::for_admin_operations(&self.global));
        let client = self.client.get_or_try_init(connect).await?;
        Ok(call.run(&connect::with_remaining_timeout(&self.global, client, started)).await?)
    }
}

/// Returns `response` if the controller accepted the job change.
///
/// # Errors
/// Returns the refusal, with exit code 2 if the request was invalid and 1 otherwise.
fn ensure_accepted(response: ChangeResponse) -> Result<ChangeResponse> {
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
