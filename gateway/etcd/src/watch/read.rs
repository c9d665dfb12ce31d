//! Reads whole revisions from a keyspace's history.

use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_etcd_messages::keyspace::{
    Empty, EventsRequest, Keyspace, Position, Request, Response, request, response,
};
use flotilla_etcd_messages::mvcc::Event;
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::watcher::{Scope, ZERO};
use crate::error;
use crate::server::EtcdServer;
use crate::store::{SMALL_READ_BYTES_MAX, failure, succeeded};
use crate::tenant::Tenant;

/// The size of a page after one that was full.
const LARGE_READ_BYTES: u32 = 1024 * 1024;
/// The part of a revision that always counts against the connection while the rest is read. Beyond it, the
/// read would wait for memory that it holds itself, so one read of a node at a time is not counted.
const COUNTED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// A read fails after three attempts. One timeout is not enough, because the node itself may have paused.
const ATTEMPTS_MAX: usize = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Why a stream ends.
#[derive(Clone)]
pub(super) enum End {
    /// The node cannot read from the keyspace's leader, for this reason.
    Unreachable(String),
    Failed(Status),
}

/// What the history has from some revision on.
pub(super) enum History {
    /// All events of the scope before the revision `next`.
    Events {
        events: Vec<Event>,
        next: i64,
    },
    Compacted,
    /// The events of this revision exceed the reader's limit. The earlier ones had none in the scope.
    TooLarge(i64),
}

/// Returns the memory that `events` take.
pub(super) fn bytes_of(events: &[Event]) -> usize {
    size_of_val(events) + events.iter().map(Event::encoded_len).sum::<usize>()
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Copies the keys and values of `events`. As slices, they would keep their page in the reader's quota for as
/// long as any outbox has them.
pub(super) fn detach(events: &mut [Event]) {
    for kv in events.iter_mut().flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)) {
        kv.key = Bytes::copy_from_slice(&kv.key);
        kv.value = Bytes::copy_from_slice(&kv.value);
    }
}

pub(super) struct Reader {
    pub server: EtcdServer,
    pub tenant: Tenant,
    revision_bytes_max: usize,
    page_bytes: u32,
}

impl Reader {
    pub fn new(server: EtcdServer, tenant: Tenant, revision_bytes_max: usize) -> Self {
        Self { server, tenant, revision_bytes_max, page_bytes: SMALL_READ_BYTES_MAX }
    }

    /// Returns the state of the keyspace.
    pub async fn describe(&mut self) -> Result<Keyspace, End> {
        let response = self.send(request::Kind::Describe(Empty {})).await?;
        Ok(succeeded(&self.tenant, response).map_err(End::Failed)?.keyspace.unwrap_or_default())
    }

    /// Reads about one page from the revision `from` on. Returns `None` if the keyspace has been deleted.
    pub async fn read(&mut self, from: i64, scope: &Scope) -> Result<Option<(Keyspace, History)>, End> {
        let mut position = Position { revision: from, sub: 0 };
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut id = None;
        let mut memory = Vec::new();
        let mut uncounted = None;
        loop {
            let request = EventsRequest {
                from: Some(position),
                key: scope.range.start.clone(),
                range_end: if scope.range.end.is_empty() { ZERO } else { scope.range.end.clone() },
                prev_kv: scope.has_prev_kv,
                bytes_max: self.page_bytes,
            };
            let response = self.send(request::Kind::Events(request)).await?;
            let (keyspace, mut page) = match (failure(&response), response.keyspace.clone()) {
                (Some(Failed::KeyspaceNotFound | Failed::Importing), _) => return Ok(None),
                (Some(Failed::Compacted), Some(keyspace)) => return Ok(Some((keyspace, History::Compacted))),
                _ => match succeeded(&self.tenant, response).map_err(End::Failed)? {
                    Response { keyspace: Some(keyspace), kind: Some(response::Kind::Events(page)) } => {
                        (keyspace, page)
                    }
                    _ => return Err(End::Failed(error::malformed_response())),
                },
            };
            if *id.get_or_insert(keyspace.id) != keyspace.id {
                return Ok(None);
            }
            position = page.next.ok_or_else(|| End::Failed(error::malformed_response()))?;
            detach(&mut page.events);
            let added_bytes = bytes_of(&page.events);
            bytes += added_bytes;
            let is_large = bytes > SMALL_READ_BYTES_MAX as usize;
            let has_filled_small_page = is_large && self.page_bytes == SMALL_READ_BYTES_MAX;
            self.page_bytes = if is_large { LARGE_READ_BYTES } else { SMALL_READ_BYTES_MAX };
            events.extend(page.events);
            let complete = events.partition_point(|event| revision_of(event) < position.revision);
            if position.sub == 0 || complete > 0 {
                // Like etcd, send a backlog of a thousand small events in one response.
                if has_filled_small_page && position.revision <= keyspace.revision {
                    continue;
                }
                events.truncate(complete);
                return Ok(Some((keyspace, History::Events { events, next: position.revision })));
            }
            if bytes > self.revision_bytes_max {
                return Ok(Some((keyspace, History::TooLarge(position.revision))));
            }
            if bytes > COUNTED_BYTES_MAX && uncounted.is_none() {
                uncounted = self.server.feeds().uncounted_read.clone().try_lock_owned().ok();
            }
            if uncounted.is_some() {
                memory.clear();
            } else {
                memory.extend(self.tenant.call.quota.acquire_memory(added_bytes));
            }
        }
    }

    async fn send(&mut self, kind: request::Kind) -> Result<Response, End> {
        let request = Request { kind: Some(kind), is_copy: false };
        let mut attempts = 0;
        loop {
            self.tenant.call.deadline = Some(Instant::now() + ATTEMPT_TIMEOUT);
            let Self { server, tenant, .. } = &*self;
            // The boxes keep the state of an idle watcher small.
            let result = match &request.kind {
                // A new watcher creates a lost `default`, like any request. A read of events must not,
                // because its watchers end with their keyspace.
                Some(kind @ request::Kind::Describe(_)) => {
                    Box::pin(server.try_call(tenant, kind.clone())).await
                }
                _ => Box::pin(server.send_for_client(tenant, &request)).await.map_err(error::of_gateway),
            };
            let status = match result {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            match status.code() {
                // The connection's own quota may be the cause, and that must only slow its watchers down.
                Code::ResourceExhausted => {}
                Code::Unavailable | Code::DeadlineExceeded => attempts += 1,
                _ => return Err(End::Failed(status)),
            }
            if attempts == ATTEMPTS_MAX {
                return Err(End::Unreachable(status.message().to_owned()));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
