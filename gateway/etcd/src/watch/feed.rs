//! The task that reads a keyspace's new events for all streams of a node. It runs while there are any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use flotilla_etcd_messages::keyspace::Keyspace;
use flotilla_gateway::Call;
use flotilla_proto::kv_v1::PollKeyRequest;
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_types::shares::UNMETERED;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::outbox::Responses;
use super::read::{End, Reader};
use super::table::{Lineage, StreamId, Table};
use crate::server::EtcdServer;
use crate::tenant::Tenant;

/// How long a poll waits for a change. The leader then confirms that it still leads.
const POLL_WAIT: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_secs(6);
/// The pause after a poll or a read has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The pause after a read of several revisions. More are likely to come, and can share the next read.
const BUSY_PAUSE: Duration = Duration::from_millis(1);
/// The largest revision that the feed reads. The sessions read a larger one, each within its own quota.
const REVISION_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The number of names without a feed whose [`Lineage`] a node keeps.
const LINEAGES_MAX: usize = 16 * 1024;

type Waiter = oneshot::Sender<Result<(), End>>;

/// The feeds of a node.
#[derive(Default)]
pub(crate) struct Feeds {
    names: Mutex<Names>,
    /// Held by the one read whose incomplete revision does not count against its connection.
    pub(super) uncounted_read: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
struct Names {
    feeds: BTreeMap<Arc<str>, Arc<Feed>>,
    lineages: BTreeMap<Arc<str>, Lineage>,
}

#[derive(Default)]
pub(super) struct Feed {
    pub table: Mutex<Table>,
    /// The sessions that wait for a read to begin and end. Each has at most one entry.
    waiters: Mutex<Vec<Waiter>>,
    /// Wakes the feed's task after a change of the waiters, the streams or the scope.
    pub wake: Notify,
}

/// A stream's place in a table. Dropping it removes the stream's watchers.
pub(super) struct Subscription {
    pub feed: Arc<Feed>,
    pub id: StreamId,
    /// Wakes the stream's session.
    pub wake: Arc<Notify>,
}

impl Feeds {
    /// Adds a stream to the feed of the tenant's keyspace, and starts that feed if there is none.
    pub(super) fn subscribe(&self, server: &EtcdServer, tenant: &Tenant) -> Subscription {
        let Names { feeds, lineages } = &mut *self.names.lock();
        let feed = feeds.entry(tenant.name.clone()).or_insert_with(|| {
            let feed = Arc::<Feed>::default();
            feed.table.lock().lineage = lineages.remove(&tenant.name).unwrap_or_default();
            // The feed outlives this caller, and must not wait for the quota of its connection.
            let quota = ClientQuota::standalone();
            let call = Call { caller: Caller::unrestricted(), quota, deadline: None, holder: None };
            let reader =
                Reader::new(server.clone(), Tenant::new(call, tenant.name.clone(), true), REVISION_BYTES_MAX);
            server.gateway().env().spawner.spawn(feed.clone().run(reader));
            feed
        });
        let wake = Arc::<Notify>::default();
        let id = feed.table.lock().open(tenant.call.quota.clone(), wake.clone());
        Subscription { feed: feed.clone(), id, wake }
    }

    /// Removes `feed` if it has no streams, and returns whether it did.
    fn remove_if_unused(&self, name: &Arc<str>, feed: &Feed) -> bool {
        if !feed.table.lock().streams.is_empty() {
            return false;
        }
        let mut names = self.names.lock();
        let table = feed.table.lock();
        if table.streams.is_empty() {
            names.feeds.remove(name);
            if names.lineages.len() >= LINEAGES_MAX {
                names.lineages.pop_first();
            }
            names.lineages.insert(name.clone(), table.lineage);
        }
        table.streams.is_empty()
    }
}

impl Subscription {
    pub fn poll_take(&self, cx: &Context<'_>) -> Poll<Responses> {
        let mut table = self.feed.table.lock();
        let Some(stream) = table.streams.get_mut(&self.id) else { return Poll::Pending };
        if stream.outbox.is_full() || stream.is_behind() && !stream.outbox.is_empty() {
            self.wake.notify_one();
        }
        stream.outbox.poll_take(cx)
    }

    /// Removes the stream, and returns its last responses.
    pub fn close(&self) -> Responses {
        let outbox = self.feed.table.lock().close(self.id);
        self.feed.wake.notify_one();
        outbox.map(|mut outbox| outbox.take()).unwrap_or_default()
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.close();
    }
}

impl Feed {
    /// Waits until the table has the state of the keyspace from a read that began after this call.
    pub async fn refresh(&self) -> Result<(), End> {
        let (waiter, result) = oneshot::channel();
        self.waiters.lock().push(waiter);
        self.wake.notify_one();
        result.await.unwrap_or_else(|_| Err(End::Unreachable("the node is shutting down".to_owned())))
    }

    async fn run(self: Arc<Self>, mut reader: Reader) {
        let mut poll = None;
        // The version of the header before the latest read.
        let mut version = None;
        while !reader.server.feeds().remove_if_unused(&reader.tenant.name, &self) {
            let (has_watchers, is_current) = {
                let table = self.table.lock();
                (table.scope.is_some(), table.is_current())
            };
            if (is_current || !has_watchers) && self.waiters.lock().is_empty() {
                poll = has_watchers.then(|| poll.unwrap_or_else(|| poll_header(&reader, version)));
                let latest = tokio::select! {
                    biased;
                    Some(latest) = OptionFuture::from(poll.as_mut()) => latest,
                    () = self.wake.notified() => continue,
                };
                poll = None;
                // Only 0, the version of a missing header, can return after a change.
                if std::mem::replace(&mut version, latest) == latest && latest.is_some_and(|it| it != 0) {
                    continue;
                }
            }
            let waiters = std::mem::take(&mut *self.waiters.lock());
            let result = self.read(&mut reader, !waiters.is_empty()).await;
            for waiter in waiters {
                let _ = waiter.send(result.clone().map(drop));
            }
            match result {
                Ok(revisions) if revisions > 1 && self.table.lock().is_current() => sleep(BUSY_PAUSE).await,
                Ok(_) => {}
                Err(end) => {
                    self.table.lock().fail(&end);
                    (poll, version) = (None, None);
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Reads and publishes one batch, and returns the number of its revisions. Without watchers, it reads
    /// only the state of the keyspace, and only if it `has_waiters`.
    async fn read(&self, reader: &mut Reader, has_waiters: bool) -> Result<i64, End> {
        let (from, scope) = {
            let table = self.table.lock();
            (table.next, table.scope.clone())
        };
        let observe = |table: &mut Table, reader: &Reader, keyspace: &Keyspace| {
            let Reader { server, tenant, .. } = reader;
            table.observe(keyspace, server.header(keyspace), || server.counters(tenant));
        };
        if let Some(scope) = scope {
            let read = reader.read(from, &scope).await?;
            let mut table = self.table.lock();
            if let Some((keyspace, history)) = read {
                observe(&mut table, reader, &keyspace);
                table.publish(&scope, history);
                return Ok(table.next - from);
            }
            table.end_all();
        }
        if has_waiters {
            let keyspace = reader.describe().await?;
            observe(&mut self.table.lock(), reader, &keyspace);
        }
        Ok(0)
    }
}

/// Returns the version of the keyspace's header once it differs from `version`, or after [`POLL_WAIT`].
fn poll_header(reader: &Reader, version: Option<u64>) -> BoxFuture<'static, Option<u64>> {
    let gateway = reader.server.gateway().clone();
    let request = PollKeyRequest { key: reader.tenant.key.clone(), version, ..PollKeyRequest::default() };
    async move {
        match timeout(POLL_TIMEOUT, gateway.poll_key(UNMETERED, request, POLL_WAIT)).await {
            Ok(Some(response)) => Some(response.version),
            Ok(None) | Err(_) => sleep(RETRY_DELAY).map(|()| None).await,
        }
    }
    .boxed()
}
