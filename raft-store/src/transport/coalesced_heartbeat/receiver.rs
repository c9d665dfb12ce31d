//! Passes one peer node's heartbeats to the local replicas, and batches their replies.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::raft_v1 as pb;
use flotilla_types::limits::GROUPS_MAX;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Status, Streaming};

use crate::ids::ReplicaId;
use crate::transport::server::{HELLO_TIMEOUT, RaftServer, RoutedHeartbeat};

/// Whoever asked has given up long before.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Past so many open ones no more are read. Replicas whose disk hangs answer late, and must not hold up the others before that.
const PENDING_REPLIES_MAX: usize = 8 * GROUPS_MAX;
/// Whoever has heard nothing for so long follows somebody else.
const RECENT_HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(1);

/// A stream of heartbeats.
pub(crate) struct HeartbeatReceiver {
    server: RaftServer,
    heartbeats: Streaming<pb::Heartbeats>,
    /// By when some replica here must have been meant.
    hello_deadline: Instant,
    /// What is being answered.
    pending: FuturesUnordered<BoxFuture<'static, pb::HeartbeatReply>>,
    /// Whether the last message spoke to several replicas: they answer in the same moment.
    is_batched: bool,
    /// When each replica heard the last one.
    last_heartbeat: BTreeMap<ReplicaId, Instant>,
}

impl HeartbeatReceiver {
    pub fn new(server: RaftServer, heartbeats: Streaming<pb::Heartbeats>) -> Self {
        let hello_deadline = Instant::now() + HELLO_TIMEOUT;
        let (pending, last_heartbeat) = (FuturesUnordered::new(), BTreeMap::new());
        Self { server, heartbeats, hello_deadline, pending, is_batched: false, last_heartbeat }
    }

    /// The answers, until the node says no more.
    pub fn replies(self) -> impl Stream<Item = Result<pb::HeartbeatReplies, Status>> + Send + 'static {
        stream::unfold(self, |mut receiver| async move {
            let replies = receiver.next_replies().await?;
            Some((Ok(pb::HeartbeatReplies { replies }), receiver))
        })
    }

    async fn next_replies(&mut self) -> Option<Vec<pb::HeartbeatReply>> {
        loop {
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
                message = self.heartbeats.message(), if self.pending.len() <= PENDING_REPLIES_MAX => self.dispatch(message.ok()??),
                () = sleep_until(self.hello_deadline), if self.last_heartbeat.is_empty() => return None,
            }
        }
    }

    /// Passes heartbeats on to those that they are for.
    fn dispatch(&mut self, message: pb::Heartbeats) {
        self.is_batched = message.heartbeats.len() > 1;
        // A node has one for each group at most, and one for the controller.
        for pb::Heartbeat { id, request } in message.heartbeats.into_iter().take(GROUPS_MAX + 1) {
            let routed = request.and_then(|request| self.server.route_heartbeat(request).ok());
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

/// With a leader's process all of its streams end.
impl Drop for HeartbeatReceiver {
    fn drop(&mut self) {
        for (replica, _) in
            self.last_heartbeat.iter().filter(|(_, at)| at.elapsed() <= RECENT_HEARTBEAT_AGE_MAX)
        {
            self.server.on_stream_closed(*replica);
        }
    }
}
