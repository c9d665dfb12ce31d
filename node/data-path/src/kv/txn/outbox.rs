//! Sends steps to other nodes, on one stream for each. The steps that become ready together share a message,
//! whichever transactions and groups they belong to. Results carry the tag of their step, so a step that
//! waits delays no other.
//!
//! A stream is *retired* when it is idle or silent, or when the path to its node changes. It then takes no
//! new steps, and closes once no caller waits for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::identity::with_identity;
use flotilla_proto::kv_v1::txn_service_client::TxnServiceClient;
use flotilla_proto::kv_v1::{TxnStep, TxnStepResult, TxnStepsRequest};
use flotilla_types::ClusterId;
use flotilla_types::limits::{LARGE_COMMAND_BYTES_MAX, MESSAGE_COMMANDS_MAX};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// The maximum size of a message with several steps. It keeps the message within the limit on fields. A
/// larger step gets a stream of its own, so that small ones need not wait for its transfer.
const SHARED_MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// A stream that has had no step for this long is idle.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A stream is silent if no result at all has arrived for this long after a step.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// The streams of one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Outbox(Arc<Shared>);

struct Shared {
    env: Environment,
    cluster: ClusterId,
    /// The streams that take new steps, by peer address.
    streams: Mutex<BTreeMap<String, Arc<StepStream>>>,
}

#[derive(Default)]
struct StepStream {
    state: Mutex<StreamState>,
    has_unsent: Notify,
    has_no_callers: Notify,
}

/// The steps of a stream, by tag. Each has a waiting caller, whose memory permit covers it.
#[derive(Default)]
struct StreamState {
    last_tag: u64,
    unsent: BTreeMap<u64, (TxnStep, usize)>,
    callers: BTreeMap<u64, oneshot::Sender<TxnStepResult>>,
    /// When the first step after the latest result was queued.
    silent_since: Option<Instant>,
}

/// A step on a stream. Dropping it withdraws the step, unless that has been sent.
struct PendingStep {
    stream: Arc<StepStream>,
    tag: u64,
    result: oneshot::Receiver<TxnStepResult>,
}

impl Outbox {
    pub fn new(env: Environment, cluster: ClusterId) -> Self {
        Self(Arc::new(Shared { env, cluster, streams: Mutex::default() }))
    }

    /// Sends `step` once to the node at `address`. Returns `None` if the stream ends without its result.
    pub async fn send(&self, address: &str, step: TxnStep) -> Option<TxnStepResult> {
        let mut pending = self.enqueue(address, step);
        (&mut pending.result).await.ok()
    }

    fn enqueue(&self, address: &str, step: TxnStep) -> PendingStep {
        let bytes = step.encoded_len();
        let is_shared = bytes <= SHARED_MESSAGE_BYTES_MAX;
        // The lock keeps the stream from being retired before it has the step.
        let mut streams = self.0.streams.lock();
        if is_shared && let Some(stream) = streams.get(address) {
            return stream.push(step, bytes);
        }
        let stream = Arc::new(StepStream::default());
        let pending = stream.push(step, bytes);
        if is_shared {
            streams.insert(address.to_owned(), stream.clone());
        }
        drop(streams);
        self.0.env.spawner.spawn(self.clone().run(address.to_owned(), stream));
        pending
    }

    async fn run(self, address: String, stream: Arc<StepStream>) {
        let (sender, messages) = mpsc::channel(1);
        tokio::select! {
            biased;
            result = self.receive(&address, &stream, messages) => if let Err(status) = result {
                tracing::debug!(%address, reason = status.message(), "a stream of transaction steps failed");
            },
            () = stream.send_messages(sender) => {}
            () = self.wait_until_unused(&address, &stream) => {}
        }
        self.retire(&address, &stream);
        stream.state.lock().callers.clear();
    }

    async fn receive(
        &self,
        address: &str,
        stream: &StepStream,
        messages: mpsc::Receiver<TxnStepsRequest>,
    ) -> Result<(), Status> {
        let service = self.0.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client = TxnServiceClient::new(service)
            .max_decoding_message_size(LARGE_COMMAND_BYTES_MAX)
            .max_encoding_message_size(LARGE_COMMAND_BYTES_MAX);
        let request = with_identity(ReceiverStream::new(messages), Some(self.0.cluster));
        let opening: BoxFuture<'static, _> = Box::pin(async move { client.steps(request).await });
        let mut responses = opening.await?.into_inner();
        while let Some(response) = responses.message().await? {
            stream.dispatch(response.results);
        }
        Ok(())
    }

    async fn wait_until_unused(&self, address: &str, stream: &Arc<StepStream>) {
        let network = &self.0.env.network;
        let mut path_changed = network.path_changed(address);
        let mut is_active = self.0.streams.lock().get(address).is_some_and(|it| Arc::ptr_eq(it, stream));
        while is_active {
            let last_tag = stream.state.lock().last_tag;
            tokio::select! {
                biased;
                _ = &mut path_changed => break,
                () = sleep(CHECK_INTERVAL) => {}
            }
            let is_silent = stream.state.lock().silent_since.is_some_and(|at| at.elapsed() >= SILENCE_MAX);
            let last_progress = network.last_progress(address, ConnectionClass::Client);
            if is_silent && last_progress.is_none_or(|at| at.elapsed() >= SILENCE_MAX) {
                network.suspect(address);
            }
            is_active = !is_silent && (stream.has_callers() || stream.state.lock().last_tag != last_tag);
        }
        self.retire(address, stream);
        while stream.has_callers() {
            stream.has_no_callers.notified().await;
        }
    }

    fn retire(&self, address: &str, stream: &Arc<StepStream>) {
        let mut streams = self.0.streams.lock();
        if streams.get(address).is_some_and(|current| Arc::ptr_eq(current, stream)) {
            streams.remove(address);
        }
    }
}

impl StepStream {
    fn push(self: &Arc<Self>, step: TxnStep, bytes: usize) -> PendingStep {
        let (sender, result) = oneshot::channel();
        let mut state = self.state.lock();
        state.last_tag += 1;
        let tag = state.last_tag;
        state.unsent.insert(tag, (TxnStep { tag, ..step }, bytes));
        state.callers.insert(tag, sender);
        state.silent_since.get_or_insert_with(Instant::now);
        self.has_unsent.notify_one();
        PendingStep { stream: self.clone(), tag, result }
    }

    fn has_callers(&self) -> bool {
        !self.state.lock().callers.is_empty()
    }

    // Never returns, because results may still arrive after the peer has stopped reading.
    async fn send_messages(&self, sender: mpsc::Sender<TxnStepsRequest>) {
        loop {
            self.has_unsent.notified().await;
            let Ok(permit) = sender.reserve().await else { continue };
            // One apply or one client message wakes many coordinators. This lets them all add their steps.
            tokio::task::yield_now().await;
            let steps = self.take_message();
            if !steps.is_empty() {
                permit.send(TxnStepsRequest { steps });
            }
        }
    }

    fn take_message(&self) -> Vec<TxnStep> {
        let mut state = self.state.lock();
        let mut steps = Vec::new();
        let mut bytes = 0;
        while let Some(next) = state.unsent.first_entry() {
            bytes += next.get().1;
            if steps.len() == MESSAGE_COMMANDS_MAX || !steps.is_empty() && bytes > SHARED_MESSAGE_BYTES_MAX {
                self.has_unsent.notify_one();
                break;
            }
            steps.push(next.remove().0);
        }
        steps
    }

    fn dispatch(&self, results: Vec<TxnStepResult>) {
        let mut state = self.state.lock();
        state.silent_since = None;
        for result in results {
            if let Some(caller) = state.callers.remove(&result.tag) {
                // The caller may have stopped waiting.
                let _ = caller.send(result);
            }
        }
    }
}

impl Drop for PendingStep {
    fn drop(&mut self) {
        let mut state = self.stream.state.lock();
        state.unsent.remove(&self.tag);
        state.callers.remove(&self.tag);
        if state.callers.is_empty() {
            self.stream.has_no_callers.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_share_bounded_messages_and_an_abandoned_step_is_not_sent() {
        let stream = Arc::new(StepStream::default());
        let mut pending: Vec<_> =
            (0..4).map(|_| stream.push(TxnStep::default(), SHARED_MESSAGE_BYTES_MAX / 2)).collect();
        pending.remove(1);
        let next_tags = || stream.take_message().iter().map(|step| step.tag).collect::<Vec<_>>();
        assert_eq!([next_tags(), next_tags(), next_tags()], [vec![1, 3], vec![4], vec![]]);
        pending.clear();
        assert!(!stream.has_callers());
    }
}
