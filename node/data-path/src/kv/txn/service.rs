//! Serves `TxnService`: the receiving end of another node's [`Outbox`](super::outbox::Outbox).

use std::collections::VecDeque;
use std::pin::pin;

use flotilla_proto::kv_v1::txn_service_server::TxnService;
use flotilla_proto::kv_v1::{
    CommandResponse, LargeCommandRequest, TxnStep, TxnStepResult, TxnStepsRequest, TxnStepsResponse,
};
use flotilla_resources::blocking::poll_blocking_if;
use flotilla_server::quota::MemoryPermit;
use flotilla_types::limits::{COMMAND_BYTES_MAX, LARGE_COMMAND_BYTES_MAX, MESSAGE_COMMANDS_MAX};
use futures::stream::{FuturesUnordered, StreamExt};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::participant::large_part;
use super::{refused_step, results_too_large};
use crate::kv::command_handler::CommandHandler;
use crate::kv::stream::too_many_commands;

/// The number of unanswered steps at which a stream is no longer read. It is well above the number that can
/// wait for locks, so that they cannot keep out the `Finish` that they wait for.
const IN_FLIGHT_MAX: usize = 8192;
/// The maximum size of a message with several results.
const SHARED_MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// The space that a result leaves in a message for its tag and length.
const RESULT_FRAME_BYTES: usize = 32;

/// Implements `TxnService`.
pub struct TxnHandler(pub CommandHandler);

/// A result that has not been sent, and its memory in the quota of the connection.
struct Unsent {
    result: TxnStepResult,
    bytes: usize,
    _memory: Option<MemoryPermit>,
}

#[tonic::async_trait]
impl TxnService for TxnHandler {
    type StepsStream = ReceiverStream<Result<TxnStepsResponse, Status>>;

    async fn steps(
        &self,
        request: Request<Streaming<TxnStepsRequest>>,
    ) -> Result<Response<Self::StepsStream>, Status> {
        let handler = self.0.for_request(&request)?;
        let (sender, receiver) = mpsc::channel(1);
        let serving = serve(handler, request.into_inner(), sender);
        self.0.context.env.spawner.spawn(self.0.context.replicas.in_flight_calls().track_future(serving));
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn large_command(
        &self,
        request: Request<LargeCommandRequest>,
    ) -> Result<Response<CommandResponse>, Status> {
        let request = request.map(|request| request.command);
        poll_blocking_if(true, Box::pin(self.0.serve_command(request))).await
    }
}

// The steps keep running while the peer does not read, because other requests wait for their tickets.
async fn serve(
    handler: CommandHandler,
    mut requests: Streaming<TxnStepsRequest>,
    responses: mpsc::Sender<Result<TxnStepsResponse, Status>>,
) {
    let mut running = FuturesUnordered::new();
    let mut unsent = VecDeque::new();
    let mut is_open = true;
    let mut stopped = pin!(handler.context.replicas.shutdown_token().cancelled());
    let mut closed = pin!(responses.closed());
    while is_open || !running.is_empty() || !unsent.is_empty() {
        tokio::select! {
            biased;
            Some(result) = running.next() => {
                unsent.push_back(result);
                if unsent.len() == 1 && !running.is_empty() {
                    // The node's groups apply their entries together, so their results can share a message.
                    tokio::task::yield_now().await;
                }
            }
            Ok(permit) = responses.reserve(), if !unsent.is_empty() => {
                permit.send(Ok(take_message(&mut unsent)));
            }
            () = &mut closed => return,
            () = &mut stopped, if is_open => is_open = false,
            message = requests.message(), if is_open && running.len() + unsent.len() < IN_FLIGHT_MAX => {
                match message {
                    Ok(Some(message)) if message.steps.len() > MESSAGE_COMMANDS_MAX => {
                        // If the channel is full, the stream ends without the reason.
                        let _ = responses.try_send(Err(too_many_commands(message.steps.len())));
                        return;
                    }
                    Ok(Some(message)) => {
                        for step in message.steps {
                            running.push(execute(&handler, step));
                        }
                    }
                    Ok(None) => is_open = false,
                    Err(status) => {
                        let _ = responses.try_send(Err(status));
                        return;
                    }
                }
            }
        }
    }
}

async fn execute(handler: &CommandHandler, step: TxnStep) -> Unsent {
    let mut result = handler.execute_step(&step).await;
    let bytes = result.encoded_len();
    let bytes_max = if large_part(&step).is_some() { LARGE_COMMAND_BYTES_MAX } else { COMMAND_BYTES_MAX };
    if bytes + RESULT_FRAME_BYTES > bytes_max {
        result = refused_step(results_too_large());
    }
    result.tag = step.tag;
    Unsent { result, bytes, _memory: handler.quota.acquire_memory(bytes) }
}

fn take_message(unsent: &mut VecDeque<Unsent>) -> TxnStepsResponse {
    let mut bytes = 0;
    let fitting = unsent.iter().take_while(|next| {
        bytes += next.bytes;
        bytes <= SHARED_MESSAGE_BYTES_MAX
    });
    let count = fitting.count().max(1);
    TxnStepsResponse { results: unsent.drain(..count).map(|next| next.result).collect() }
}
