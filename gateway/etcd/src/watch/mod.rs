//! The Watch service. A watcher is a range and its next revision, and only the gateway knows of it.
//!
//! ```text
//!   leader --one poll and one read for the node--> feed ----\
//!                                                            table --> outbox of each stream --> client
//!          --reads for watchers that are behind--> session --/
//! ```
//!
//! A node has one [`feed`] and one [`table`] for each watched keyspace. The feed waits for the keyspace's
//! header to change, reads the new events, and the table queues them for the watchers that are *synced*.
//!
//! The feed never waits for a client. A watcher whose [`outbox`] is full falls *behind*, as does one that
//! starts in the past. It then holds nothing but its next revision. The [`session`] of its stream, which also
//! answers the requests, reads the history for it whenever the outbox is not full, until it is synced.
//!
//! Every [`read`] is linearizable and starts at a revision, so a leader change or a shard move can only delay
//! events.

mod feed;
mod outbox;
mod read;
mod session;
mod table;
#[cfg(test)]
mod tests;
mod watcher;

use std::task::Poll;

use bytes::Bytes;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use flotilla_etcd_messages::rpc::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use flotilla_gateway::Error;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryStreamExt, future};
use tonic::Status;

pub(crate) use self::feed::Feeds;
use self::outbox::Responses;
use self::session::Session;
use crate::error;
use crate::server::EtcdServer;
use crate::tenant::Tenant;

impl EtcdServer {
    /// Serves one stream. Its watchers go on after `requests` has ended. The last item is always an error.
    pub(crate) fn watch(
        &self,
        tenant: Tenant,
        requests: BoxStream<'static, Result<WatchRequest, Status>>,
    ) -> BoxStream<'static, Result<WatchResponse, Status>> {
        let subscription = self.feeds().subscribe(self, &tenant);
        let session = Session::new(self.clone(), tenant, &subscription);
        // The stream is not polled while its client does not read, so it must not run the reads itself.
        let mut task = Some(self.gateway().env().spawner.run(session.run(requests)).boxed());
        let mut responses = Responses::default();
        let mut end = None;
        stream::poll_fn(move |cx| {
            loop {
                if let Some(response) = responses.next() {
                    return Poll::Ready(Some(Ok(response)));
                }
                if let Some(Poll::Ready(status)) = task.as_mut().map(|task| task.poll_unpin(cx)) {
                    end = Some(status.unwrap_or_else(|| error::of_gateway(Error::shutting_down())));
                    task = None;
                    responses = subscription.close();
                } else if task.is_none() {
                    return Poll::Ready(end.take().map(Err));
                } else {
                    responses = std::task::ready!(subscription.poll_take(cx));
                }
            }
        })
        .boxed()
    }

    /// Returns the events of a range that follow the response with `header`, each with the header of its
    /// revision. The stream ends without an error if the caller must read the range again.
    pub(crate) fn events_after(
        &self,
        tenant: &Tenant,
        header: ResponseHeader,
        key: Bytes,
        range_end: Bytes,
    ) -> BoxStream<'static, Result<(ResponseHeader, Event), Status>> {
        let start_revision = header.revision + 1;
        let create = WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let goes_on = move |response: &WatchResponse| {
            future::ready(match response.created && response.canceled {
                true => Err(error::refused(tonic::Code::ResourceExhausted, &response.cancel_reason)),
                false => Ok(!response.canceled
                    && response.header.is_some_and(|latest| latest.cluster_id == header.cluster_id)),
            })
        };
        let with_header = move |event: Event| {
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            Ok((ResponseHeader { revision, ..header }, event))
        };
        self.watch(tenant.clone(), stream::iter([Ok(request)]).boxed())
            .try_take_while(goes_on)
            .map_ok(move |response| stream::iter(response.events).map(with_header))
            .try_flatten()
            .boxed()
    }
}
