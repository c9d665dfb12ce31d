//! Executes the work that another node forwards, as if its clients had connected to this node.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::redis_v1::{ForwardRequest, ForwardResponse, Outcome, Window};
use flotilla_server::auth::{Access, Caller};
use flotilla_server::quota::ClientQuota;
use flotilla_types::GroupId;
use flotilla_types::keys::is_receipt;
use futures::StreamExt;
use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::{Forwarded, HEARTBEAT_INTERVAL, SUSPICION_TIMEOUT, window_bytes, wire};
use crate::commands::script::Scripts;
use crate::execution::batch::BatchOutcome;
use crate::execution::blocking::{self, Wait};
use crate::execution::executor::Executor;
use crate::execution::group_commit::Place;

/// The number of connections whose contexts a stream keeps for their next requests.
const CONNECTIONS_MAX: usize = 1024;

type Responses = UnboundedReceiver<Result<ForwardResponse, Status>>;

/// What a node needs to execute forwarded work.
#[derive(Clone)]
pub(crate) struct Home {
    pub executor: Executor,
    pub scripts: Scripts,
    pub access: Access,
}

impl Home {
    /// Serves the stream of `requests` that the node `sender` has opened on a connection with `quota`.
    pub fn serve(self, sender: Caller, quota: ClientQuota, requests: Streaming<ForwardRequest>) -> Responses {
        let (responses, stream) = unbounded();
        let spawner = self.executor.gateway().node_spawner().clone();
        let receiver = Receiver { home: self, sender, quota, calls: HashMap::new(), responses };
        spawner.spawn(Box::pin(receiver.run(requests)));
        stream
    }
}

struct Receiver {
    home: Home,
    sender: Caller,
    quota: ClientQuota,
    /// The context of each client connection, by its credential and address.
    calls: HashMap<(String, String), Call>,
    /// It has at most one response for each request, of which each client connection has one in flight.
    responses: UnboundedSender<Result<ForwardResponse, Status>>,
}

impl Receiver {
    /// Ends with the stream, which cancels all its requests, or once they are answered during a shutdown.
    async fn run(mut self, mut requests: Streaming<ForwardRequest>) {
        let home = self.home.clone();
        let mut draining = pin!(home.executor.gateway().draining());
        let mut is_draining = false;
        let mut running = FuturesUnordered::new();
        let mut cancellations = BTreeMap::new();
        // Cancelling it returns the blocked clients to their node.
        let mut waits = CancellationToken::new();
        let mut heard_at = Instant::now();
        let mut silence_check = pin!(sleep(HEARTBEAT_INTERVAL));
        while !(is_draining && running.is_empty()) {
            tokio::select! {
                biased;
                () = &mut draining, if !is_draining => {
                    is_draining = true;
                    waits.cancel();
                }
                request = requests.next() => {
                    let Some(Ok(ForwardRequest { tag, window })) = request else { return };
                    heard_at = Instant::now();
                    match window {
                        Some(window) if !is_draining => {
                            let token = window.waited_ms.map_or_else(Default::default, |_| waits.child_token());
                            cancellations.insert(tag, token.clone());
                            running.push(execute(&home, tag, self.call_of(&window), window, token));
                        }
                        None if tag != 0 => cancellations.get(&tag).into_iter().for_each(|it| it.cancel()),
                        _ => self.respond(ForwardResponse { tag, ..ForwardResponse::default() }),
                    }
                }
                Some(response) = running.next() => {
                    cancellations.remove(&response.tag);
                    self.respond(response);
                }
                () = &mut silence_check => {
                    if heard_at.elapsed() >= SUSPICION_TIMEOUT {
                        take(&mut waits).cancel();
                    }
                    silence_check.as_mut().reset(Instant::now() + HEARTBEAT_INTERVAL);
                }
            }
        }
        self.respond(ForwardResponse { is_last: true, ..ForwardResponse::default() });
    }

    fn respond(&self, response: ForwardResponse) {
        // A failure shows as the end of the requests.
        let _ = self.responses.unbounded_send(Ok(response));
    }

    /// Returns the context of the connection that has sent `window`, unless this node refuses its user.
    fn call_of(&mut self, window: &Window) -> Option<Call> {
        let connection = (window.credential.clone(), window.address.clone());
        if let Some(call) = self.calls.get(&connection).filter(|call| !call.quota.is_evicted()) {
            return Some(call.clone());
        }
        let address = window.address.parse().ok();
        let caller = self.home.access.forwarded(&self.sender, &window.credential, address).ok()?;
        let quota = self.quota.forwarded(&caller).ok()?;
        if self.calls.len() == CONNECTIONS_MAX {
            self.calls.clear();
        }
        let call = Call { caller, quota, deadline: None, holder: None };
        self.calls.insert(connection, call.clone());
        Some(call)
    }
}

async fn execute(
    home: &Home,
    tag: u64,
    call: Option<Call>,
    mut window: Window,
    cancelled: CancellationToken,
) -> ForwardResponse {
    let declined = ForwardResponse { tag, ..ForwardResponse::default() };
    let Some(call) = call else { return declined };
    // A sender without a receipt could not tell what has become of its window if this node failed.
    let Some(receipt) = window.receipt.take().filter(|it| is_receipt(&it.key)) else { return declined };
    // A shutdown would otherwise stop a script or its commit halfway, with an unknown outcome.
    let Ok(_in_flight) = home.executor.gateway().begin(call.deadline()).await else { return declined };
    let bytes = window_bytes(&window);
    if !call.quota.has_memory(bytes) {
        return declined;
    }
    let _memory = call.quota.acquire_memory(bytes);
    let forwarded = Arc::new(Forwarded::new(receipt, window.waited_ms.map(|_| cancelled.clone())));
    let Some(batches) = wire::decode_batches(window.batches, &call, &home.scripts, &forwarded) else {
        return ForwardResponse { needs_scripts: true, ..declined };
    };
    let executor = &home.executor;
    let outcomes = match (window.waited_ms, batches.first()) {
        (Some(waited_ms), Some(batch)) => {
            let started = Instant::now().checked_sub(Duration::from_millis(waited_ms.into()));
            let wait = Wait { started: started.unwrap_or_else(Instant::now), interrupted: cancelled };
            Vec::from_iter(Box::pin(blocking::run_forwarded(executor, batch.clone(), &wait)).await)
        }
        _ => {
            let outcomes =
                cancelled.run_until_cancelled(executor.execute_at(Place::Here, &batches, None)).await;
            let unknown = || Error::new(Reason::OutcomeUnknown, "the sender has cancelled the request");
            outcomes.unwrap_or_else(|| vec![BatchOutcome::Failed(unknown())])
        }
    };
    // The replies count against the connection until they have been sent.
    let track = |outcome: Outcome| Outcome { value: call.quota.track(outcome.value), ..outcome };
    ForwardResponse {
        outcomes: outcomes.into_iter().map(wire::encode_outcome).map(track).collect(),
        receipt_version: forwarded.new_version(),
        leader: executor.forwarding().leader(GroupId(window.gid)).unwrap_or(0),
        blocked_node: executor.forwarding().contention(&batches).1.unwrap_or(0),
        ..declined
    }
}
