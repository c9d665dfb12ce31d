//! What one watcher wants, and how far it has come.

use bytes::Bytes;
use flotilla_client::shared_watch::Selection;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::WatchCreateRequest;
use flotilla_etcd_messages::rpc::watch_create_request::FilterType;

/// The estimated memory of a watcher, besides its range.
const WATCHER_BYTES: usize = 512;
/// The smallest key. As the end of a range, it means all keys from the start on.
pub(super) const ZERO: Bytes = Bytes::from_static(&[0]);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// The feed queues its events.
    Synced,
    /// Its session must read its events.
    Behind,
    /// The server has cancelled it. As in etcd, it keeps its id until the client cancels it too.
    Ended,
}

/// How a watcher wants its events.
#[derive(Clone, Copy)]
pub(super) struct Options {
    pub has_puts: bool,
    pub has_deletes: bool,
    pub has_prev_kv: bool,
    pub may_fragment: bool,
}

pub(super) struct Watcher {
    pub range: Selection,
    pub options: Options,
    /// The requested start revision, or 0. No progress is reported before it.
    pub start: i64,
    /// It needs no event before this revision. While it is synced, the feed's position may be later.
    pub next: i64,
    pub state: State,
    pub wants_progress: bool,
    /// Whether it has had an event since the last periodic progress was due.
    pub has_had_event: bool,
}

impl Options {
    pub fn allows(self, event: &Event) -> bool {
        if event.r#type() == EventType::Put { self.has_puts } else { self.has_deletes }
    }
}

impl Watcher {
    /// Returns a synced watcher for a keyspace at `revision`, or `None` if its range is empty.
    pub fn new(request: &WatchCreateRequest, revision: i64) -> Option<Self> {
        // A slice would keep the request's whole buffer.
        let start = if request.key.is_empty() { ZERO } else { Bytes::copy_from_slice(&request.key) };
        let end = match &request.range_end[..] {
            [] => [&start[..], &[0]].concat().into(),
            [0] => Bytes::new(),
            end if *end <= *start => return None,
            end => Bytes::copy_from_slice(end),
        };
        let lacks = |filter: FilterType| !request.filters.contains(&filter.into());
        Some(Self {
            range: Selection { start, end, shard: None },
            options: Options {
                has_puts: lacks(FilterType::Noput),
                has_deletes: lacks(FilterType::Nodelete),
                has_prev_kv: request.prev_kv,
                may_fragment: request.fragment,
            },
            start: request.start_revision,
            next: if request.start_revision == 0 { revision + 1 } else { request.start_revision },
            state: State::Synced,
            wants_progress: request.progress_notify,
            has_had_event: false,
        })
    }

    pub fn bytes(&self) -> usize {
        WATCHER_BYTES + self.range.start.len() + self.range.end.len()
    }
}

/// What one read must return for several watchers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Scope {
    pub range: Selection,
    pub has_prev_kv: bool,
}

impl Scope {
    /// Returns a scope that covers `scope` and `watcher`. A scope changes at most twice, because it grows
    /// straight from the first range to all keys.
    pub fn with(scope: Option<Self>, watcher: &Watcher) -> Self {
        let mut scope = scope.unwrap_or_else(|| Self { range: watcher.range.clone(), has_prev_kv: false });
        if watcher.range.start < scope.range.start || !watcher.range.ends_by(&scope.range.end) {
            scope.range = Selection { start: ZERO, end: Bytes::new(), shard: None };
        }
        scope.has_prev_kv |= watcher.options.has_prev_kv;
        scope
    }
}
