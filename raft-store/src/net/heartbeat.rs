//! Heartbeats to one member, one at a time. They go with those of the node's other groups ([`super::exchange`]), or, to a node of an
//! earlier version, on a stream of their own that stays open.

use flotilla_env::net::Lane;
use flotilla_proto::raft_v1 as pb;
use futures::channel::mpsc;
use futures::{SinkExt, StreamExt, stream};
use openraft::errors::RPCError;
use tonic::{Code, Status, Streaming};

use super::exchange;
use super::link::{Link, rpc_error};
use crate::raft_types::C;

/// An open stream without a request under way.
pub(crate) struct Heartbeats {
    requests: mpsc::Sender<pb::AppendRequest>,
    replies: Streaming<pb::AppendReply>,
}

impl Heartbeats {
    async fn open(link: &Link) -> Result<Self, RPCError<C>> {
        let (requests, queue) = mpsc::channel(1);
        // The first message says who speaks to whom, and has no reply.
        let hello = pb::AppendRequest { route: Some(link.route().into()), ..pb::AppendRequest::default() };
        let outbound = stream::iter([hello]).chain(queue);
        let opened = link.client(Lane::Heartbeat)?.stream_append(outbound).await;
        Ok(Self { requests, replies: opened.map_err(|status| rpc_error(&status))?.into_inner() })
    }

    async fn ask(&mut self, request: pb::AppendRequest) -> Result<pb::AppendReply, Status> {
        let ended = || Status::unavailable("the stream of heartbeats has ended");
        self.requests.send(request).await.map_err(|_| ended())?;
        self.replies.message().await?.ok_or_else(ended)
    }
}

/// Sends one heartbeat and waits for its answer. Whoever drops this drops a stream of its own: no answer can be taken for another's.
pub(crate) async fn send(
    link: &mut Link,
    request: pb::AppendRequest,
) -> Result<pb::AppendReply, RPCError<C>> {
    if !link.alone {
        match exchange::ask(link, &request).await {
            Err(status) if status.code() == Code::Unimplemented => link.alone = true,
            answer => return answer.map_err(|status| rpc_error(&status)),
        }
    }
    // A stream that was open may have broken since: that says nothing of the member as it is now.
    if let Some(mut open) = link.heartbeats.take()
        && let Ok(reply) = open.ask(request.clone()).await
    {
        link.heartbeats = Some(open);
        return Ok(reply);
    }
    let mut new = Heartbeats::open(link).await?;
    let reply = new.ask(request).await.map_err(|status| rpc_error(&status))?;
    link.heartbeats = Some(new);
    Ok(reply)
}
