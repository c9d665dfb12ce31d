//! Asks any node about migrations, and then the one that leads the controller.

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::Environment;
use flotilla_env::leader::{Miss, find_leader};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{ChangeResponse, Redirect, Verdict};
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::{Response, Status};

use crate::Common;
use crate::{duration, exit};

/// One attempt: looking at a target takes its time.
const ATTEMPT_MAX: Duration = Duration::from_secs(30);
/// Between two rounds over the nodes.
const PAUSE: Duration = Duration::from_millis(150);
const NO_LEADER: &str = "the controller has no leader at the moment";

/// A generated client.
pub type Grpc = MigrationServiceClient<GrpcService>;

/// Asks until somebody answers in the controller's name, or the deadline has passed.
pub struct Asker {
    environment: Environment,
    endpoints: Vec<String>,
    timeout: Duration,
}

impl Asker {
    /// Of the cluster that `--endpoints` names, within `--timeout`.
    pub fn new(common: &Common) -> Self {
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
    pub fn grpc(&self, address: &str) -> Result<Grpc, String> {
        let service = self
            .environment
            .network
            .connect(address, ConnectionClass::Client)
            .map_err(|error| error.to_string())?;
        let grpc = Grpc::new(service);
        Ok(grpc.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Calls the leader of the controller, and searches for it again until the timeout.
    pub async fn ask<T, F, Fut>(&self, call: F) -> Result<T>
    where
        T: Redirect,
        F: Fn(Grpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let call = &call;
        let attempt = |address: String| async move {
            let limit = deadline.saturating_duration_since(Instant::now()).min(ATTEMPT_MAX);
            let answer = self.attempt(&address, call, limit).await;
            let answer = answer.map_err(|why| Miss::new(Some(format!("{address}: {why}"))))?;
            let Some(leader) = answer.redirect() else { return Ok(answer) };
            // If there is a leader, the attempt to reach it has the more useful error.
            let error = leader.address.is_empty().then(|| NO_LEADER.to_owned());
            Err(Miss::redirect(error, &leader.address))
        };
        let mut last = NO_LEADER.to_owned();
        loop {
            match find_leader(self.endpoints.clone(), attempt).await {
                Ok((_, answer)) => return Ok(answer),
                Err(errors) => last = errors.into_iter().flatten().next_back().unwrap_or(last),
            }
            if Instant::now() + PAUSE >= deadline {
                let waited = duration::shown(self.timeout);
                return Err(exit::unreachable(format!("no answer within {waited}: {last}")));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn attempt<T, F, Fut>(&self, address: &str, call: &F, patience: Duration) -> Result<T, String>
    where
        F: Fn(Grpc) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        match tokio::time::timeout(patience, call(self.grpc(address)?)).await {
            Ok(answer) => answer.map(Response::into_inner).map_err(|status| status.message().to_owned()),
            Err(_) => Err(format!("no answer within {}", duration::shown(patience))),
        }
    }
}

/// An accepted change, or the refusal as this command's end.
pub fn accepted(answer: ChangeResponse) -> Result<ChangeResponse> {
    let (verdict, mut message) = (answer.verdict(), answer.message.clone());
    if let Some(failure) = &answer.failure {
        let again = if failure.retryable { "; the same may help later" } else { "" };
        message = format!("{message} ({}, in {}{again})", failure.code, failure.phase());
    }
    match verdict {
        Verdict::Accepted => Ok(answer),
        Verdict::Unspecified => Err(exit::no(format!(
            "the node answered with the unknown code {}, so the outcome is unknown",
            answer.verdict
        ))),
        Verdict::Invalid => Err(exit::misuse(message)),
        _ => Err(exit::no(message)),
    }
}
