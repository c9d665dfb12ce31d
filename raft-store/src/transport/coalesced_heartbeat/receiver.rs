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
use crate::transport::server::{HELLO_PATIENCE, Listener, RaftServer};

/// Whoever asked has given up long before.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Past so many open ones no more are read. Replicas whose disk hangs answer late, and must not hold up the others before that.
const OPEN_MAX: usize = 8 * GROUPS_MAX;
/// Whoever has heard nothing for so long follows somebody else.
const RECENT: Duration = Duration::from_secs(1);

/// A stream of heartbeats.
pub(crate) struct HeartbeatReceiver {
    server: RaftServer,
    heartbeats: Streaming<pb::Heartbeats>,
    /// By when some replica here must have been meant.
    hello_until: Instant,
    /// What is being answered.
    open: FuturesUnordered<BoxFuture<'static, pb::HeartbeatReply>>,
    /// Whether the last message spoke to several replicas: they answer in the same moment.
    several: bool,
    /// When each replica heard the last one.
    heard: BTreeMap<ReplicaId, Instant>,
}

impl HeartbeatReceiver {
    pub fn new(server: RaftServer, heartbeats: Streaming<pb::Heartbeats>) -> Self {
        let hello_until = Instant::now() + HELLO_PATIENCE;
        let (open, heard) = (FuturesUnordered::new(), BTreeMap::new());
        Self { server, heartbeats, hello_until, open, several: false, heard }
    }

    /// The answers, until the node says no more.
    pub fn replies(self) -> impl Stream<Item = Result<pb::HeartbeatReplies, Status>> + Send + 'static {
        stream::unfold(self, |mut hearing| async move {
            let replies = hearing.next().await?;
            Some((Ok(pb::HeartbeatReplies { replies }), hearing))
        })
    }

    async fn next(&mut self) -> Option<Vec<pb::HeartbeatReply>> {
        loop {
            tokio::select! {
                biased;
                Some(first) = self.open.next() => {
                    let mut replies = vec![first];
                    if self.several {
                        tokio::task::yield_now().await;
                        while let Some(Some(reply)) = self.open.next().now_or_never() {
                            replies.push(reply);
                        }
                    }
                    return Some(replies);
                }
                message = self.heartbeats.message(), if self.open.len() <= OPEN_MAX => self.hear(message.ok()??),
                () = sleep_until(self.hello_until), if self.heard.is_empty() => return None,
            }
        }
    }

    /// Passes heartbeats on to those that they are for.
    fn hear(&mut self, message: pb::Heartbeats) {
        self.several = message.heartbeats.len() > 1;
        // A node has one for each group at most, and one for the controller.
        for pb::Heartbeat { number, request } in message.heartbeats.into_iter().take(GROUPS_MAX + 1) {
            let listener = request.and_then(|request| self.server.listener(request).ok());
            if let Some(listener) = &listener {
                self.heard.insert(listener.replica, Instant::now());
            }
            self.open.push(Box::pin(async move {
                let reply = match listener {
                    Some(Listener { handler, request, .. }) => {
                        timeout(ANSWER_MAX, handler.heartbeat(request)).await.ok().and_then(Result::ok)
                    }
                    None => None,
                };
                pb::HeartbeatReply { number, reply }
            }));
        }
    }
}

/// With a leader's process all of its streams end.
impl Drop for HeartbeatReceiver {
    fn drop(&mut self) {
        for (replica, _) in self.heard.iter().filter(|(_, at)| at.elapsed() <= RECENT) {
            self.server.stream_ended(*replica);
        }
    }
}
