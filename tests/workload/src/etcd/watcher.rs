//! Watchers that keep reconnecting through other nodes, each from the revision after its last one.

use std::ops::Range;

use flotilla_checker::etcd::{WatchStream, model, revision_of};
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use flotilla_etcd_messages::rpc::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::time::{Instant, timeout_at};

use super::clients::Client;
use super::requests::{ALL_KEYS, random_range};

pub(super) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The ids of the watchers on each client's stream. They are also the indexes of their cursors.
pub(super) const REFERENCE: Range<usize> = 0..1;
pub(super) const OTHERS: Range<usize> = 1..3;

pub(super) fn create(watcher: WatchCreateRequest) -> WatchRequest {
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(watcher)) }
}

impl Client {
    /// Runs the watchers with `ids` on one stream after another.
    pub async fn watch(mut self, ids: Range<usize>) {
        let is_reference = ids == REFERENCE;
        // The others pause for long enough to fall behind compactions.
        while self.think(if is_reference { 50 } else { self.rng.one_of(&[100, 100, 3_000]) }).await {
            if is_reference && self.keyspace.state.lock().cursors[0] == 0 && !self.list_reference().await {
                continue;
            }
            let watchers = ids.clone().map(|id| self.watcher(id)).collect();
            let stop = self.stop.clone();
            stop.run_until_cancelled(self.follow(WatchStream { is_reference, watchers, responses: vec![] }))
                .await;
            self.connection.change_node(1);
        }
    }

    /// Lists the keys from which the reference watcher starts. Returns whether that has succeeded.
    pub async fn list_reference(&mut self) -> bool {
        let Ok(listing) = self.list().await else { return false };
        let mut state = self.keyspace.state.lock();
        state.cursors[0] = revision_of(&listing.header) + 1;
        state.history.listings.push(listing);
        true
    }

    fn watcher(&self, id: usize) -> WatchCreateRequest {
        let state = self.keyspace.state.lock();
        let watches_all = REFERENCE.contains(&id) || state.is_quiet;
        let (key, range_end) = if watches_all { (ALL_KEYS, ALL_KEYS) } else { random_range(&self.rng) };
        WatchCreateRequest {
            key,
            range_end,
            start_revision: state.cursors[id],
            prev_kv: self.rng.permille(500),
            progress_notify: self.rng.permille(500),
            watch_id: id as i64 + 1,
            ..WatchCreateRequest::default()
        }
    }

    /// Records the responses of one stream, until it fails, a watcher is cancelled or a random time is over.
    async fn follow(&mut self, stream: WatchStream) {
        let progress =
            WatchRequest { request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})) };
        let mut first: Vec<_> = stream.watchers.iter().cloned().map(create).collect();
        // This request arrives while the watchers are behind.
        first.extend(self.rng.permille(500).then(|| progress.clone()));
        let Ok((sender, mut responses)) = self.connection.open(WATCH, first).await else { return };
        let index = {
            let streams = &mut self.keyspace.state.lock().history.streams;
            streams.push(stream);
            streams.len() - 1
        };
        let end = Instant::now() + self.rng.millis(100, self.rng.one_of(&[1_000, 6_000]));
        let mut created = Vec::new();
        let mut ask_at = Instant::now() + self.rng.millis(50, 1_000);
        while Instant::now() < end {
            match timeout_at(ask_at.min(end), responses.message()).await {
                Ok(Ok(Some(response))) => {
                    let is_cancelled = self.advance(&mut created, &response);
                    let at_ns = self.now_ns();
                    self.keyspace.state.lock().history.streams[index].responses.push((at_ns, response));
                    if is_cancelled {
                        return;
                    }
                }
                Ok(_) => return,
                Err(_) => {
                    drop(sender.unbounded_send(progress.clone()));
                    ask_at = Instant::now() + self.rng.millis(50, 1_000);
                }
            }
        }
    }

    /// Moves the cursors past `response`, and returns whether it ends a watcher. `created` has the ids of
    /// the stream's watchers so far.
    fn advance(&self, created: &mut Vec<i64>, response: &WatchResponse) -> bool {
        if response.created && response.watch_id > 0 {
            created.push(response.watch_id);
        }
        let revision = revision_of(&response.header);
        let mut state = self.keyspace.state.lock();
        for id in created.iter().filter(|id| [**id, -1].contains(&response.watch_id)) {
            let cursor = &mut state.cursors[*id as usize - 1];
            if response.compact_revision != 0 {
                // The reference watcher lists again. The others start at the oldest revision or at the next.
                *cursor = if *id == 1 || self.rng.permille(500) { 0 } else { response.compact_revision };
            } else if !response.canceled && (!response.created || *cursor == 0) {
                *cursor = (*cursor).max(response.events.last().map_or(revision, model::revision) + 1);
            }
        }
        response.canceled
    }
}
