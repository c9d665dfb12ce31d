//! Passes one peer node's appends to the local replicas, and batches their replies.

use flotilla_proto::raft_v1 as pb;
use flotilla_types::limits::GROUPS_MAX;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use tokio::task::unconstrained;
use tonic::{Status, Streaming};

use super::fragments;
use crate::transport::server::IncomingStream;

/// The most appends in one message. A longer message ends the stream.
pub(super) const MESSAGE_APPENDS_MAX: usize = GROUPS_MAX + 1;
/// The stream is not read while more appends than this await their replies, or while their entries exceed
/// `PENDING_BYTES_MAX`. The count is large, so that a few stuck replicas do not block the other groups.
const PENDING_APPENDS_MAX: usize = 8 * GROUPS_MAX;
const PENDING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The receiving side of one `StreamAppends` call.
pub(crate) struct AppendReceiver {
    incoming: IncomingStream,
    messages: Streaming<pb::Appends>,
    /// The appends that local replicas are still handling. Each yields its reply and its size.
    pending: FuturesUnordered<BoxFuture<'static, (pb::TaggedAppendReply, usize)>>,
    pending_bytes: usize,
    fragments: fragments::Incoming,
}

impl AppendReceiver {
    pub fn new(incoming: IncomingStream, messages: Streaming<pb::Appends>) -> Self {
        Self {
            incoming,
            messages,
            pending: FuturesUnordered::new(),
            pending_bytes: 0,
            fragments: Default::default(),
        }
    }

    /// Returns the stream of reply batches. It ends when the peer's stream does.
    pub fn replies(self) -> impl Stream<Item = Result<pb::AppendReplies, Status>> + Send + 'static {
        stream::unfold(self, |mut receiver| async move {
            let replies = receiver.next_replies().await?;
            Some((Ok(replies), receiver))
        })
    }

    async fn next_replies(&mut self) -> Option<pb::AppendReplies> {
        let first = loop {
            let has_capacity =
                self.pending.len() <= PENDING_APPENDS_MAX && self.pending_bytes <= PENDING_BYTES_MAX;
            tokio::select! {
                biased;
                Some(first) = self.pending.next() => break first,
                message = self.incoming.next(&mut self.messages), if has_capacity => {
                    let pb::Appends { appends, fragment } = message?;
                    if let Some(fragment) = fragment {
                        return self.accept_fragment(&fragment);
                    }
                    self.dispatch(appends)?;
                }
            }
        };
        if !self.pending.is_empty() {
            // The fsync that completed this append has probably completed others too.
            tokio::task::yield_now().await;
        }
        let others = std::iter::from_fn(|| unconstrained(self.pending.next()).now_or_never().flatten());
        let (replies, sizes): (Vec<_>, Vec<_>) = std::iter::once(first).chain(others).unzip();
        self.pending_bytes -= sizes.iter().sum::<usize>();
        Some(pb::AppendReplies { replies, fragment: 0 })
    }

    /// Returns the acknowledgement of `fragment`, or `None` if it is invalid.
    fn accept_fragment(&mut self, fragment: &pb::Fragment) -> Option<pb::AppendReplies> {
        let appends = self.fragments.push(fragment)?;
        if !fragment.is_last {
            self.incoming.extend_hello_deadline();
        }
        self.dispatch(appends)?;
        Some(pb::AppendReplies { replies: Vec::new(), fragment: fragment.number })
    }

    /// Passes each append to its replica. One that cannot be routed or handled gets an empty reply. Returns
    /// `None` if the message is too long.
    fn dispatch(&mut self, appends: Vec<pb::TaggedAppend>) -> Option<()> {
        if appends.len() > MESSAGE_APPENDS_MAX {
            return None;
        }
        for pb::TaggedAppend { id, request } in appends {
            let request = request.unwrap_or_default();
            let bytes = entry_bytes(&request);
            let routed = self.incoming.route_append(request);
            let mut handled: BoxFuture<'static, _> = Box::pin(async move {
                let reply = match routed {
                    Ok((handler, request)) => handler.append(request).await,
                    Err(_) => None,
                };
                (pb::TaggedAppendReply { id, reply }, bytes)
            });
            // The first poll puts the append into Raft's queue, which keeps a group's appends in order.
            if let Some(reply) = unconstrained(&mut handled).now_or_never() {
                handled = Box::pin(ready(reply));
            }
            self.pending.push(handled);
            self.pending_bytes += bytes;
        }
        Some(())
    }
}

/// Returns the size of the request's entries.
fn entry_bytes(request: &pb::AppendRequest) -> usize {
    request.entries.iter().map(prost::Message::encoded_len).sum()
}
