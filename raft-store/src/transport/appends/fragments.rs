//! Sends a long message in fragments that the receiver acknowledges at once.
//!
//! The acknowledgements tell a slow link from a broken one, and drive the link's [`Window`].

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::raft_v1 as pb;
use flotilla_resources::blocking::blocking_if;
use flotilla_types::limits::{COMMAND_BYTES_MAX, LARGE_COMMAND_BYTES_MAX};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::transport::peer_client::RAFT_MESSAGE_BYTES_MAX;
use crate::transport::window::Window;

/// A message with more bytes of entries than this is sent in fragments.
pub(super) const WHOLE_BYTES_MAX: usize = 64 * 1024;
/// The bounds of a fragment's size. The last one of a message may be smaller.
const FRAGMENT_BYTES_MIN: usize = 8 * 1024;
const FRAGMENT_BYTES_MAX: usize = 256 * 1024;

/// What all streams to one node share.
#[derive(Default)]
pub(super) struct Link {
    window: Window,
    in_flight_bytes: usize,
    /// The bytes that were acknowledged since the last measurement of the link's rate.
    pub acked_bytes: usize,
}

/// The fragments of one outgoing stream.
#[derive(Default)]
pub(super) struct Outgoing {
    link: Arc<Mutex<Link>>,
    /// The rest of the current message.
    unsent: Bytes,
    sent_count: u64,
    /// The size of each unacknowledged fragment and when it was sent, oldest first.
    in_flight: VecDeque<(usize, Instant)>,
}

impl Outgoing {
    pub fn new(link: Arc<Mutex<Link>>) -> Self {
        Self { link, ..Self::default() }
    }

    /// Returns whether a part of the current message is still to be sent.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Starts the next message.
    pub fn start(&mut self, message: &pb::Appends) {
        assert!(!self.has_unsent(), "the fragments of two messages must not mix");
        self.unsent =
            blocking_if(message.encoded_len() > COMMAND_BYTES_MAX, || message.encode_to_vec()).into();
    }

    /// Returns the next fragment, unless the window is full. A stream may always have one in flight, so that
    /// a stream that its receiver does not read cannot block the others.
    pub fn next_fragment(&mut self) -> Option<pb::Fragment> {
        let mut link = self.link.lock();
        let window = link.window.bytes();
        if self.unsent.is_empty() || (link.in_flight_bytes >= window && !self.in_flight.is_empty()) {
            return None;
        }
        let bytes = (window / 4).clamp(FRAGMENT_BYTES_MIN, FRAGMENT_BYTES_MAX).min(self.unsent.len());
        let data = self.unsent.split_to(bytes);
        link.in_flight_bytes += bytes;
        self.in_flight.push_back((bytes, Instant::now()));
        self.sent_count += 1;
        Some(pb::Fragment { number: self.sent_count, data, is_last: self.unsent.is_empty() })
    }

    /// Records that the fragments up to `number` have arrived. Returns whether that is news.
    pub fn on_ack(&mut self, number: u64) -> bool {
        let before = self.in_flight.len();
        while self.sent_count - (self.in_flight.len() as u64) < number
            && let Some((bytes, sent_at)) = self.in_flight.pop_front()
        {
            let mut link = self.link.lock();
            link.in_flight_bytes -= bytes;
            link.acked_bytes += bytes;
            link.window.on_ack(bytes, sent_at.elapsed());
        }
        self.in_flight.len() < before
    }

    /// Gives the stream's part of the window back.
    pub fn close(&mut self) {
        self.unsent = Bytes::new();
        self.link.lock().in_flight_bytes -= self.in_flight.drain(..).map(|(bytes, _)| bytes).sum::<usize>();
    }
}

/// The fragments of one incoming stream.
#[derive(Default)]
pub(super) struct Incoming {
    received_count: u64,
    message: Vec<u8>,
}

impl Incoming {
    /// Adds a fragment, and returns the appends of the message that it completes, if any. Returns `None` if
    /// the fragment is out of order or the message is invalid.
    pub fn push(&mut self, fragment: &pb::Fragment) -> Option<Vec<pb::TaggedAppend>> {
        self.received_count += 1;
        if fragment.number != self.received_count
            || self.message.len() + fragment.data.len() > RAFT_MESSAGE_BYTES_MAX + LARGE_COMMAND_BYTES_MAX
            || (fragment.data.len() < FRAGMENT_BYTES_MIN && !fragment.is_last)
        {
            return None;
        }
        let is_large = self.message.len() > COMMAND_BYTES_MAX;
        let is_copied = self.message.len() + fragment.data.len() > self.message.capacity();
        blocking_if(is_large && is_copied, || self.message.extend_from_slice(&fragment.data));
        if !fragment.is_last {
            return Some(Vec::new());
        }
        // The entries keep this buffer alive, so it must have no spare capacity.
        let message =
            Bytes::from(blocking_if(is_large, || std::mem::take(&mut self.message).into_boxed_slice()));
        Some(pb::Appends::decode(message).ok()?.appends)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start() -> (Outgoing, Vec<pb::TaggedAppend>) {
        let entry = pb::Entry { sst: vec![7; 1 << 20].into(), ..Default::default() };
        let request = pb::AppendRequest { entries: vec![entry], ..Default::default() };
        let appends = vec![pb::TaggedAppend { id: 1, request: Some(request) }];
        let mut outgoing = Outgoing::default();
        outgoing.start(&pb::Appends { appends: appends.clone(), fragment: None });
        (outgoing, appends)
    }

    #[tokio::test(start_paused = true)]
    async fn fragments_add_up_to_the_message() {
        let (mut outgoing, appends) = start();
        let mut incoming = Incoming::default();
        let mut received = Vec::new();
        while let Some(fragment) = outgoing.next_fragment() {
            received.extend(incoming.push(&fragment).unwrap());
            assert!(outgoing.on_ack(fragment.number));
            assert!(!outgoing.on_ack(fragment.number), "a repeated acknowledgement is no progress");
        }
        assert!(received == appends);
    }

    #[tokio::test(start_paused = true)]
    async fn sender_waits_for_acknowledgements_and_receiver_refuses_a_gap() {
        let (mut outgoing, _) = start();
        let fragments: Vec<_> = std::iter::from_fn(|| outgoing.next_fragment()).collect();
        assert_eq!(fragments.len(), 4);
        assert!(Incoming::default().push(&fragments[1]).is_none());
        outgoing.close();
        assert_eq!(outgoing.link.lock().in_flight_bytes, 0);
    }
}
