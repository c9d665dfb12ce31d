//! Writes that clients know to be done, kept so that somebody else can send them once more (F23): a stream loses and doubles nothing.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf as _, Bytes};
use flotilla_proto::kv_v1::{Code, CommandRequest, CommandStreamRequest, CommandStreamResponse};
use flotilla_types::Wire as _;
use parking_lot::Mutex;

use flotilla_env::Rng;

/// How many are kept: the last ones, of some seconds.
const DONE_MAX: usize = 300;
/// How many may wait for their answers. Those of calls that broke wait in vain.
const ASKED_MAX: usize = 3_000;

/// What clients wrote.
#[derive(Default)]
pub struct Writes(Mutex<Option<State>>);

#[derive(Default)]
struct State {
    /// By call and tag.
    asked: BTreeMap<(u64, u64), CommandRequest>,
    done: VecDeque<CommandRequest>,
}

impl Writes {
    /// From now on they are kept.
    pub fn keep(&self) {
        *self.0.lock() = Some(State::default());
    }

    /// One of them; none: nothing is left.
    pub fn take(&self, rng: &Rng) -> Option<CommandRequest> {
        let mut state = self.0.lock();
        let done = &mut state.as_mut()?.done;
        let last = (done.len() as u64).checked_sub(1)?;
        done.remove(usize::try_from(rng.range(0, last)).ok()?)
    }

    /// A frame of a stream of operations arrived.
    pub(super) fn arrived(&self, call: u64, to_server: bool, frame: &[u8]) {
        let mut state = self.0.lock();
        let Some(state) = state.as_mut() else { return };
        for message in messages(frame) {
            match to_server {
                true => state.ask(call, message),
                false => state.answer(call, message),
            }
        }
    }
}

impl State {
    fn ask(&mut self, call: u64, message: Bytes) {
        for tagged in CommandStreamRequest::decode_from(message).unwrap_or_default().commands {
            // Reads have no id.
            if let Some(write) = tagged.command.filter(|command| command.id.is_some()) {
                self.asked.insert((call, tagged.tag), write);
            }
        }
        while self.asked.len() > ASKED_MAX {
            self.asked.pop_first();
        }
    }

    fn answer(&mut self, call: u64, message: Bytes) {
        for tagged in CommandStreamResponse::decode_from(message).unwrap_or_default().replies {
            let asked = self.asked.remove(&(call, tagged.tag));
            // What was refused is not remembered: whoever sends it again means it.
            let done = tagged.reply.is_some_and(|reply| reply.code() == Code::Ok);
            self.done.extend(asked.filter(|_| done));
        }
        let over = self.done.len().saturating_sub(DONE_MAX);
        self.done.drain(..over);
    }
}

/// The messages in a frame, which holds whole ones. Before each stand a flag and its length.
fn messages(frame: &[u8]) -> impl Iterator<Item = Bytes> {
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
    fn only_writes_that_were_done_are_kept() {
        let (writes, rng) = (Writes::default(), Rng::new(1));
        let command = |tag: u64, is_write: bool| {
            let id = is_write.then_some(WriteId { seq: tag, ..WriteId::default() });
            TaggedCommand { tag, command: Some(CommandRequest { id, ..CommandRequest::default() }) }
        };
        let reply = |tag: u64, code: Code| TaggedReply {
            tag,
            reply: Some(Reply { code: code.into(), ..Reply::default() }),
        };
        let commands = vec![command(1, true), command(2, false), command(3, true), command(4, true)];
        let asked = frame(&CommandStreamRequest { commands }.to_bytes());
        let replies = vec![reply(1, Code::Ok), reply(2, Code::Ok), reply(3, Code::NotReady)];
        let answered = frame(&CommandStreamResponse { replies }.to_bytes());
        writes.arrived(9, true, &asked);
        writes.arrived(9, false, &answered);
        assert_eq!(writes.take(&rng), None, "nobody asked for them to be kept");
        writes.keep();
        writes.arrived(9, true, b"open");
        writes.arrived(9, true, &asked);
        writes.arrived(8, false, &answered);
        assert_eq!(writes.take(&rng), None, "these were answers to others");
        writes.arrived(9, false, &[answered.clone(), answered].concat());
        let seq = |write: CommandRequest| write.id.map(|id| id.seq);
        assert_eq!(writes.take(&rng).and_then(seq), Some(1));
        assert_eq!(writes.take(&rng), None);
    }
}
