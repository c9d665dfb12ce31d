//! Sends steps to other nodes. The steps that become ready together share a message, whichever transactions
//! and groups they belong to. Their results are streamed, so a step that waits delays no other.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::identity::with_identity;
use flotilla_proto::kv_v1::txn_service_client::TxnServiceClient;
use flotilla_proto::kv_v1::{Code, Reply, TxnStep, TxnStepsRequest, TxnStepsResponse};
use flotilla_types::ClusterId;
use flotilla_types::limits::{MESSAGE_BYTES_MAX, MESSAGE_COMMANDS_MAX};
use futures::future::join_all;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::StepResult;

/// The maximum size of a message with several steps. It keeps the message within the limit on fields.
const SHARED_MESSAGE_BYTES_MAX: usize = 128 * 1024;

/// The steps that are about to be sent, by peer address. Cheap to clone.
#[derive(Clone)]
pub(super) struct Outbox(Arc<Shared>);

struct Shared {
    env: Environment,
    cluster: ClusterId,
    queued: Mutex<BTreeMap<String, Vec<Batch>>>,
}

/// The steps of one message.
struct Batch {
    steps: Vec<TxnStep>,
    /// One for each step, until its result has arrived.
    senders: Vec<Option<oneshot::Sender<StepResult>>>,
    bytes: usize,
    deadline: Instant,
}

impl Outbox {
    pub fn new(env: Environment, cluster: ClusterId) -> Self {
        Self(Arc::new(Shared { env, cluster, queued: Mutex::default() }))
    }

    /// Sends `step` once to the node at `address`. The caller stops waiting by `deadline`.
    pub async fn send(&self, address: &str, step: TxnStep, deadline: Instant) -> StepResult {
        let (sender, receiver) = oneshot::channel();
        if self.enqueue(address, step, sender, deadline) {
            self.0.env.spawner.spawn(self.clone().flush(address.to_owned()));
        }
        receiver.await.unwrap_or_else(|_| Err(unanswered(address, "the call ended without a result")))
    }

    // Returns whether the step is the first that waits for `address`.
    fn enqueue(
        &self,
        address: &str,
        step: TxnStep,
        sender: oneshot::Sender<StepResult>,
        deadline: Instant,
    ) -> bool {
        let bytes = step.encoded_len();
        let mut queued = self.0.queued.lock();
        let batches = queued.entry(address.to_owned()).or_default();
        let is_first = batches.is_empty();
        let has_space = |batch: &&mut Batch| {
            batch.steps.len() < MESSAGE_COMMANDS_MAX && batch.bytes + bytes <= SHARED_MESSAGE_BYTES_MAX
        };
        match batches.last_mut().filter(has_space) {
            Some(batch) => {
                batch.steps.push(step);
                batch.senders.push(Some(sender));
                batch.bytes += bytes;
                batch.deadline = batch.deadline.max(deadline);
            }
            None => batches.push(Batch { steps: vec![step], senders: vec![Some(sender)], bytes, deadline }),
        }
        is_first
    }

    async fn flush(self, address: String) {
        // One apply or one client message wakes many coordinators. This lets them all add their steps.
        tokio::task::yield_now().await;
        let batches = self.0.queued.lock().remove(&address).unwrap_or_default();
        join_all(batches.into_iter().map(|batch| self.send_batch(&address, batch))).await;
    }

    async fn send_batch(&self, address: &str, batch: Batch) {
        let Batch { steps, mut senders, deadline, .. } = batch;
        assert_eq!(steps.len(), senders.len(), "results find their senders by index");
        assert!(steps.len() <= MESSAGE_COMMANDS_MAX, "the peer would refuse the whole message");
        if let Ok(Err(status)) = timeout_at(deadline, self.call(address, steps, &mut senders)).await {
            for sender in senders.into_iter().flatten() {
                // The caller may have stopped waiting.
                let _ = sender.send(Err(unanswered(address, status.message())));
            }
        }
    }

    async fn call(
        &self,
        address: &str,
        steps: Vec<TxnStep>,
        senders: &mut [Option<oneshot::Sender<StepResult>>],
    ) -> Result<(), Status> {
        let service = self.0.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = TxnServiceClient::new(service)
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let request = with_identity(TxnStepsRequest { steps }, Some(self.0.cluster));
        let mut responses = client.steps(request).await?.into_inner();
        while let Some(response) = responses.message().await? {
            if let Some(sender) = senders.get_mut(response.index as usize).and_then(Option::take) {
                let _ = sender.send(into_result(response));
            }
        }
        Ok(())
    }
}

fn into_result(mut response: TxnStepsResponse) -> StepResult {
    match response.reply.take().unwrap_or_default() {
        reply if reply.code() == Code::Ok => Ok(response),
        refusal => Err(refusal),
    }
}

// The address is left out of the reply, which may reach a user who may not know the peer addresses.
fn unanswered(address: &str, reason: &str) -> Reply {
    tracing::debug!(address, reason, "a step of a transaction got no answer");
    Reply::refused(Code::Timeout, "its node did not answer")
}
