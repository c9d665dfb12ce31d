//! Captures acknowledged client writes so that `stale_replay` can send them again. Clients write over
//! streams, on which the network itself never duplicates a message.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf as _, Bytes};
use flotilla_proto::kv_v1::{Code, CommandRequest, CommandStreamRequest, CommandStreamResponse};
use flotilla_types::Wire as _;
use parking_lot::Mutex;

use flotilla_env::Rng;

use super::HostId;
use super::call::Direction;

/// The number of most recent acknowledged writes that are kept, a few seconds' worth.
const ACKED_MAX: usize = 300;
/// The number of writes that may await a reply. Without a bound, the writes of reset calls would accumulate.
const PENDING_MAX: usize = 3_000;

/// The recent acknowledged writes of all clients. Disabled by default.
#[derive(Default)]
pub struct WriteCapture(Mutex<Option<CaptureState>>);

#[derive(Default)]
struct CaptureState {
    /// The lowest host whose writes are captured.
    first_host: HostId,
    /// Writes that await a reply, by call id and tag.
    pending: BTreeMap<(u64, u64), CommandRequest>,
    acked: VecDeque<(HostId, CommandRequest)>,
}

impl WriteCapture {
    /// Starts capturing the writes that are sent by `first_host` or a higher host.
    pub fn enable(&self, first_host: HostId) {
        *self.0.lock() = Some(CaptureState { first_host, ..CaptureState::default() });
    }

    /// Removes and returns a random captured write with its sender, if there is one.
    pub fn take_random(&self, rng: &Rng) -> Option<(HostId, CommandRequest)> {
        let mut state = self.0.lock();
        let acked = &mut state.as_mut()?.acked;
        let last = (acked.len() as u64).checked_sub(1)?;
        acked.remove(usize::try_from(rng.range(0, last)).ok()?)
    }

    /// Inspects a delivered frame of a `CommandStream` call that `client` has made.
    pub(super) fn on_frame(&self, client: HostId, call: u64, direction: Direction, frame: &[u8]) {
        let mut state = self.0.lock();
        let Some(state) = state.as_mut().filter(|state| client >= state.first_host) else { return };
        for message in split_messages(frame) {
            match direction {
                Direction::ToServer => state.on_request(call, message),
                Direction::ToClient => state.on_response(client, call, message),
            }
        }
    }
}

impl CaptureState {
    fn on_request(&mut self, call: u64, message: Bytes) {
        for tagged in CommandStreamRequest::decode_from(message).unwrap_or_default().commands {
            // Reads have no id.
            if let Some(write) = tagged.command.filter(|command| command.id.is_some()) {
                self.pending.insert((call, tagged.tag), write);
            }
        }
        while self.pending.len() > PENDING_MAX {
            self.pending.pop_first();
        }
    }

    fn on_response(&mut self, client: HostId, call: u64, message: Bytes) {
        for tagged in CommandStreamResponse::decode_from(message).unwrap_or_default().replies {
            let request = self.pending.remove(&(call, tagged.tag));
            // Sessions do not record refused writes, so a replay of one would legitimately be applied.
            let acked = tagged.reply.is_some_and(|reply| reply.code() == Code::Ok);
            self.acked.extend(request.filter(|_| acked).map(|write| (client, write)));
        }
        let excess = self.acked.len().saturating_sub(ACKED_MAX);
        self.acked.drain(..excess);
    }
}

/// Splits a frame into gRPC messages, each prefixed by a compression flag and a length. A message spans
/// frames only on a link with limited bandwidth, and is not captured then.
fn split_messages(frame: &[u8]) -> impl Iterator<Item = Bytes> {
    let mut rest = Bytes::copy_from_slice(frame);
    std::iter::from_fn(move || {
        rest.try_get_u8().ok()?;
        let length = usize::try_from(rest.try_get_u32().ok()?).ok()?;
        (length <= rest.remaining()).then(|| rest.split_to(length))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::{Reply, TaggedCommand, TaggedReply, WriteId};

    use super::*;

    fn frame(message: &Bytes) -> Vec<u8> {
        let length = u32::try_from(message.len()).expect("a short message");
        [&[0u8][..], &length.to_be_bytes()[..], &message[..]].concat()
    }

    #[test]
    fn only_acked_writes_are_captured() {
        let writes = WriteCapture::default();
        let rng = Rng::new(1);
        let command = |tag: u64, is_write: bool| {
            let id = is_write.then_some(WriteId { seq: tag, ..WriteId::default() });
            TaggedCommand { tag, command: Some(CommandRequest { id, ..CommandRequest::default() }) }
        };
        let reply = |tag: u64, code: Code| TaggedReply {
            tag,
            reply: Some(Reply { code: code.into(), ..Reply::default() }),
        };
        let commands = vec![command(1, true), command(2, false), command(3, true), command(4, true)];
        let request = frame(&CommandStreamRequest { commands }.to_bytes());
        let replies = vec![reply(1, Code::Ok), reply(2, Code::Ok), reply(3, Code::NotReady)];
        let response = frame(&CommandStreamResponse { replies }.to_bytes());
        writes.on_frame(1, 9, Direction::ToServer, &request);
        writes.on_frame(1, 9, Direction::ToClient, &response);
        assert_eq!(writes.take_random(&rng), None, "capturing is disabled");
        writes.enable(1);
        writes.on_frame(1, 9, Direction::ToServer, b"open");
        writes.on_frame(1, 9, Direction::ToServer, &request);
        writes.on_frame(1, 8, Direction::ToClient, &response);
        assert_eq!(writes.take_random(&rng), None, "the replies belong to another call");
        writes.on_frame(1, 9, Direction::ToClient, &[response.clone(), response].concat());
        let seq = |(sender, write): (HostId, CommandRequest)| write.id.map(|id| (sender, id.seq));
        assert_eq!(writes.take_random(&rng).and_then(seq), Some((1, 1)));
        assert_eq!(writes.take_random(&rng), None);
    }
}
