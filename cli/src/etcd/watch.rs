//! [`Watch`]: every change of the source, once and in order, across reconnections.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::Result;
use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::rpc::watch_request::RequestUnion;
use flotilla_etcd_messages::rpc::{WatchCreateRequest, WatchRequest, WatchResponse};
use tonic::{Status, Streaming};

use super::source::{Source, UNBOUNDED};
use crate::exit;

/// The source no longer has the changes after a revision, so the copy must start again.
#[derive(Debug, thiserror::Error)]
#[error("the source has compacted the changes after revision {0} before they were copied")]
pub struct Compacted(i64);

/// A watch on all keys. It reads ahead only as far as HTTP/2 flow control allows.
pub struct Watch {
    source: Source,
    stream: Option<Streaming<WatchResponse>>,
    /// Whether events carry the previous state of their key.
    has_prev_kv: bool,
    /// The last revision of which all events have been returned.
    revision: i64,
    /// The number of events of the next revision that have been returned.
    sub: u32,
    /// How many of those the stream is yet to repeat, because it starts at a whole revision.
    repeats: u32,
    received: VecDeque<Event>,
    /// Whether the revision of the last received event may have further events.
    is_fragment: bool,
}

impl Watch {
    /// Returns a watch of the changes after `revision`.
    pub fn new(source: &Source, revision: i64, has_prev_kv: bool) -> Self {
        let mut source = source.clone();
        // With its own connection, unread events cannot hold up other responses.
        source.connector.fail_over();
        let received = VecDeque::new();
        Self { source, stream: None, has_prev_kv, revision, sub: 0, repeats: 0, received, is_fragment: false }
    }

    /// Returns the last revision of which all events have been returned.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the next event and its number within its revision, or `None` once the revision `until` is
    /// complete. The source must have reached that revision.
    ///
    /// # Errors
    /// Fails with [`Compacted`] if events are missing.
    pub async fn next(&mut self, until: i64) -> Result<Option<(u32, Event)>> {
        if self.revision >= until {
            return Ok(None);
        }
        // Only the event after it shows whether the last one of a fragment ends its revision.
        while self.received.len() <= usize::from(self.is_fragment) {
            self.receive().await?;
        }
        let revision_of = |event: &Event| event.kv.as_ref().map(|kv| kv.mod_revision);
        let expected = Some(self.revision + 1);
        let event = self.received.pop_front().filter(|event| revision_of(event) == expected);
        let event = event.ok_or(Compacted(self.revision))?;
        let sub = self.sub;
        self.sub += 1;
        if self.received.front().and_then(revision_of) != expected {
            self.revision += 1;
            self.sub = 0;
        }
        Ok(Some((sub, event)))
    }

    /// Waits for the next response with events. They are due, so silence means that the endpoint has failed.
    async fn receive(&mut self) -> Result<()> {
        let started = Instant::now();
        loop {
            let timeout = self.source.connector.timeout();
            let response = match &mut self.stream {
                Some(stream) => tokio::time::timeout(timeout, stream.message()).await.ok(),
                None => Some(Ok(Some(self.open().await?))),
            };
            match response {
                Some(Ok(Some(response))) if response.compact_revision > 0 => {
                    return Err(Compacted(self.revision).into());
                }
                Some(Ok(Some(response))) if !response.events.is_empty() => {
                    self.source.revision_of(response.header)?;
                    let repeats = self.repeats.min(u32::try_from(response.events.len())?);
                    self.repeats -= repeats;
                    self.received.extend(response.events.into_iter().skip(repeats as usize));
                    self.is_fragment = response.fragment;
                    return Ok(());
                }
                Some(Ok(Some(response))) if !response.canceled => {}
                _ => {
                    self.stream = None;
                    self.source.connector.fail_over();
                }
            }
            if started.elapsed() >= self.source.connector.retry_time + timeout {
                return Err(exit::unreachable(format!(
                    "the source's watch does not deliver revision {}; check the source's health",
                    self.revision + 1
                )));
            }
        }
    }

    /// Opens a stream, and returns its first response.
    async fn open(&mut self) -> Result<WatchResponse> {
        let create = WatchCreateRequest {
            key: UNBOUNDED,
            range_end: UNBOUNDED,
            start_revision: self.revision + 1,
            prev_kv: self.has_prev_kv,
            fragment: true,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let opened = self.source.connector.retry(async |connection| {
            let mut stream = connection.open("/etcdserverpb.Watch/Watch", request.clone()).await?;
            match stream.message().await? {
                Some(WatchResponse { canceled: true, compact_revision: 0, cancel_reason, .. }) => {
                    Err(Status::unavailable(format!("the watch was refused: {cancel_reason}")))
                }
                Some(response) => Ok((stream, response)),
                None => Err(Status::unavailable("the watch has ended")),
            }
        });
        let (stream, response) = opened.await?;
        self.stream = Some(stream);
        self.received.clear();
        self.repeats = self.sub;
        Ok(response)
    }
}
