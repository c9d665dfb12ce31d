//! The task of one stream. It answers the requests, and reads for the watchers that are behind.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use flotilla_etcd_messages::rpc::WatchRequest;
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tonic::{Code, Status};

use super::feed::{Feed, Subscription};
use super::read::{End, History, Reader};
use super::table::StreamId;
use crate::error;
use crate::server::EtcdServer;
use crate::tenant::Tenant;

/// The interval of the progress that a watcher without events gets, if it has asked for that.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The most requests that share one read of the keyspace's revision, and the size at which they end early.
const REQUESTS_MAX: usize = 128;
const REQUESTS_BYTES_MAX: usize = 64 * 1024;
/// The largest revision that a watcher can get. A larger one cancels it.
const REVISION_BYTES_MAX: usize = 64 * 1024 * 1024;

type Requests = futures::stream::Fuse<BoxStream<'static, Result<WatchRequest, Status>>>;

pub(super) struct Session {
    reader: Reader,
    feed: Arc<Feed>,
    id: StreamId,
    wake: Arc<Notify>,
    /// Whether the watchers read one at a time, because a revision was too large for them together.
    reads_singly: bool,
}

impl Session {
    pub fn new(server: EtcdServer, tenant: Tenant, subscription: &Subscription) -> Self {
        Self {
            reader: Reader::new(server, tenant, REVISION_BYTES_MAX),
            feed: subscription.feed.clone(),
            id: subscription.id,
            wake: subscription.wake.clone(),
            reads_singly: false,
        }
    }

    /// Serves the stream until it must end with the returned status.
    pub async fn run(mut self, requests: BoxStream<'static, Result<WatchRequest, Status>>) -> Status {
        let Err(end) = self.serve(requests.fuse()).await;
        // The client may not be reading, and the feed must not go on for its watchers until it does.
        self.feed.table.lock().remove_watchers(self.id);
        self.feed.wake.notify_one();
        let Tenant { name, requires_leader, .. } = &self.reader.tenant;
        match end {
            End::Failed(status) => status,
            End::Unreachable(_) if *requires_leader => {
                error::refused(Code::Unavailable, "etcdserver: no leader")
            }
            // After any other text, the Go client resumes its watchers by itself.
            End::Unreachable(reason) => error::refused(
                Code::Unavailable,
                format!(
                    "this node cannot read the keyspace {name}: resume the watch at another node ({reason})"
                ),
            ),
        }
    }

    async fn serve(&mut self, mut requests: Requests) -> Result<Infallible, End> {
        let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let (may_answer, accepts_read, is_behind) = match self.feed.table.lock().streams.get_mut(&self.id)
            {
                Some(stream) => match stream.end.take() {
                    Some(end) => return Err(end),
                    None => (!stream.outbox.is_full(), stream.outbox.accepts_read(), stream.is_behind()),
                },
                None => return Err(End::Failed(Status::cancelled("etcdserver: watch canceled"))),
            };
            self.reads_singly &= is_behind;
            let may_catch_up = accepts_read && is_behind;
            tokio::select! {
                biased;
                _ = ticks.tick() => self.feed.table.lock().notify_progress(self.id),
                Some(request) = requests.next(), if may_answer => self.answer(request, &mut requests).await?,
                () = std::future::ready(()), if may_catch_up => {}
                () = self.wake.notified() => {}
            }
            if may_catch_up {
                self.catch_up().await?;
            }
        }
    }

    /// Answers `first`, and those of `requests` that have arrived with it.
    async fn answer(&self, first: Result<WatchRequest, Status>, requests: &mut Requests) -> Result<(), End> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(request) = next.take() {
            let request = request.map_err(End::Failed)?;
            bytes += request.encoded_len();
            batch.push(request.request_union);
            if batch.len() < REQUESTS_MAX && bytes < REQUESTS_BYTES_MAX {
                next = futures::FutureExt::now_or_never(requests.next()).flatten();
            }
        }
        if batch.iter().flatten().any(|request| !matches!(request, RequestUnion::CancelRequest(_))) {
            self.feed.refresh().await?;
        }
        let mut table = self.feed.table.lock();
        for request in batch.iter().flatten() {
            match request {
                RequestUnion::CreateRequest(create) => table.create(self.id, create),
                RequestUnion::CancelRequest(cancel) => table.cancel(self.id, cancel.watch_id),
                RequestUnion::ProgressRequest(_) => table.request_progress(self.id),
            }
        }
        self.feed.wake.notify_one();
        Ok(())
    }

    async fn catch_up(&mut self) -> Result<(), End> {
        let watchers_max = if self.reads_singly { 1 } else { usize::MAX };
        let Some(plan) = self.feed.table.lock().plan(self.id, watchers_max) else { return Ok(()) };
        let read = self.reader.read(plan.from, &plan.scope).await?;
        if plan.ids.len() > 1 && matches!(read, Some((_, History::TooLarge(_)))) {
            self.reads_singly = true;
        } else {
            self.feed.table.lock().catch_up(self.id, &plan, read);
        }
        Ok(())
    }
}
