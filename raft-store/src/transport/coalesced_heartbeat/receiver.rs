//! Passes one peer node's heartbeats to the local replicas, and batches their replies.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_types::NodeId;
use flotilla_types::limits::GROUPS_MAX;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Status, Streaming};

use crate::ids::ReplicaId;
use crate::transport::server::{HELLO_TIMEOUT, RaftServer, RoutedHeartbeat};

/// The timeout for a local replica to handle a heartbeat. The leader times out well before this.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of pending replies above which the stream is no longer read. It is large, so that replicas with
/// a hung disk do not block the heartbeats of other groups.
const PENDING_REPLIES_MAX: usize = 8 * GROUPS_MAX;
/// When the stream closes, only replicas that got a heartbeat on it this recently are notified. The others
/// follow a leader on another node by now.
const RECENT_HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(1);

/// The receiving side of one peer node's heartbeat stream.
pub(crate) struct HeartbeatReceiver {
    server: RaftServer,
    /// The node that the sender's certificate names, if it has one.
    certified: Option<NodeId>,
    heartbeats: Streaming<pb::Heartbeats>,
    /// The stream is closed unless a heartbeat has been routed to a local replica by this time.
    hello_deadline: Instant,
    /// The heartbeats that local replicas are still handling.
    pending: FuturesUnordered<BoxFuture<'static, pb::HeartbeatReply>>,
    /// Whether the last message held several heartbeats. If so, their replies are ready at about the same
    /// time and are worth batching.
    is_batched: bool,
    /// When each replica last got a heartbeat on this stream.
    last_heartbeat: BTreeMap<ReplicaId, Instant>,
}

impl HeartbeatReceiver {
    pub fn new(server: RaftServer, certified: Option<NodeId>, heartbeats: Streaming<pb::Heartbeats>) -> Self {
        let hello_deadline = Instant::now() + HELLO_TIMEOUT;
        let (pending, last_heartbeat) = (FuturesUnordered::new(), BTreeMap::new());
        Self { server, certified, heartbeats, hello_deadline, pending, is_batched: false, last_heartbeat }
    }

    /// Returns the stream of reply batches. It ends when the peer's stream does.
    pub fn replies(self) -> impl Stream<Item = Result<pb::HeartbeatReplies, Status>> + Send + 'static {
        stream::unfold(self, |mut receiver| async move {
            let replies = receiver.next_replies().await?;
            Some((Ok(pb::HeartbeatReplies { replies }), receiver))
        })
    }

    async fn next_replies(&mut self) -> Option<Vec<pb::HeartbeatReply>> {
        loop {
            let has_capacity = self.pending.len() <= PENDING_REPLIES_MAX;
            tokio::select! {
                biased;
                Some(first) = self.pending.next() => {
                    let mut replies = vec![first];
                    if self.is_batched {
                        tokio::task::yield_now().await;
                        while let Some(Some(reply)) = self.pending.next().now_or_never() {
                            replies.push(reply);
                        }
                    }
                    return Some(replies);
                }
                message = self.heartbeats.message(), if has_capacity => self.dispatch(message.ok()??),
                () = sleep_until(self.hello_deadline), if self.last_heartbeat.is_empty() => return None,
            }
        }
    }

    /// Routes each heartbeat to its replica. A heartbeat that cannot be routed or handled gets an empty
    /// reply.
    fn dispatch(&mut self, message: pb::Heartbeats) {
        self.is_batched = message.heartbeats.len() > 1;
        // A node sends at most one heartbeat per group, plus one for the controller.
        for pb::Heartbeat { id, request } in message.heartbeats.into_iter().take(GROUPS_MAX + 1) {
            let routed =
                request.and_then(|request| self.server.route_heartbeat(request, self.certified).ok());
            if let Some(routed) = &routed {
                self.last_heartbeat.insert(routed.replica, Instant::now());
            }
            self.pending.push(Box::pin(async move {
                let reply = match routed {
                    Some(RoutedHeartbeat { handler, request, .. }) => {
                        timeout(REPLY_TIMEOUT, handler.heartbeat(request)).await.ok().and_then(Result::ok)
                    }
                    None => None,
                };
                pb::HeartbeatReply { id, reply }
            }));
        }
    }
}

/// Notifies the replicas that this stream served. A closed stream may mean that their leader's process has
/// died, which triggers the fast failover check.
impl Drop for HeartbeatReceiver {
    fn drop(&mut self) {
        for (replica, _) in
            self.last_heartbeat.iter().filter(|(_, at)| at.elapsed() <= RECENT_HEARTBEAT_AGE_MAX)
        {
            self.server.on_stream_closed(*replica);
        }
    }
}
