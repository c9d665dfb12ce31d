//! [`Effects`]: what a batch does besides reading and writing keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::redis_v1::Publication;

use super::{Lookups, Overlay, Type};

/// The memory that a queued message takes besides its channel and its payload.
const MESSAGE_OVERHEAD_BYTES: usize = 128;

/// What a batch does besides reading and writing keys. It may run repeatedly, so this waits for its commit.
#[derive(Default)]
pub(crate) struct Effects {
    /// What a blocking command that has found nothing waits for.
    pub blocked: Option<Block>,
    pub published: Published,
    pub has_written: bool,
    /// `None` if no command has run on an overlay.
    pub lookups: Option<Lookups>,
    /// The message of the [limit](super::Stop::AtLimit) at which the batch was aborted.
    pub exceeded_limit: Option<String>,
}

/// What a command that has found nothing waits for.
pub(crate) struct Block {
    /// The stored keys, with the versions that the command saw if those are known.
    pub keys: Vec<(Bytes, Option<u64>)>,
    pub kind: Type,
    pub timeout: Option<Duration>,
    pub args: Option<Vec<Bytes>>,
}

impl Overlay {
    /// Reports that the command has found nothing in `keys`. Its reply then counts only in a transaction or a
    /// script. A `timeout` of `None` never ends. `args` replaces the arguments in later attempts.
    ///
    /// A repeated attempt must not write `keys` either, or blocked readers would keep waking each other.
    pub fn would_block(
        &mut self,
        keys: &[Bytes],
        kind: Type,
        timeout: Option<Duration>,
        args: Option<Vec<Bytes>>,
    ) {
        let keys = keys.iter().map(|key| (self.stored_key(key), self.loaded_version(key))).collect();
        self.effects().blocked = Some(Block { keys, kind, timeout, args });
    }
}

/// What one run of a batch has published.
#[derive(Default)]
pub(crate) struct Published {
    /// The index of the action that is running.
    pub action: usize,
    /// Whether that action is a script that may use the reply to `PUBLISH`.
    pub needs_count: bool,
    /// The memory of the messages.
    pub bytes: usize,
    /// The messages, each with the index of its action.
    pub messages: Vec<(usize, Publication)>,
}

pub(crate) fn message_bytes(message: &Publication) -> usize {
    MESSAGE_OVERHEAD_BYTES + message.channel.len() + message.payload.as_ref().map_or(0, Bytes::len)
}

/// The replies to `PUBLISH` in scripts, which need them before the commit. A run guesses those that it does
/// not know, and is repeated if the nodes count other numbers.
#[derive(Default)]
pub(crate) struct Receivers {
    /// The numbers that the nodes have counted, by channel and whether it is sharded.
    counted: BTreeMap<(Bytes, bool), usize>,
    /// The numbers that the latest run has used.
    used: BTreeMap<(Bytes, bool), usize>,
    /// The latest count of a new channel, which suits a script whose channel changes with the time.
    guess: usize,
}

impl Receivers {
    pub fn get(&mut self, message: &Publication) -> usize {
        let channel = (message.channel.clone(), message.sharded);
        let count = *self.counted.get(&channel).unwrap_or(&self.guess);
        *self.used.entry(channel).or_insert(count)
    }

    /// Has the nodes `count` the receivers if the latest run has guessed any. Returns whether its numbers
    /// were right.
    pub async fn validate<F: Future<Output = Vec<usize>>>(
        &mut self,
        count: impl FnOnce(Vec<Publication>) -> F,
    ) -> bool {
        let used = std::mem::take(&mut self.used);
        let Some(new) = used.keys().position(|channel| !self.counted.contains_key(channel)) else {
            return true;
        };
        let message =
            |(channel, sharded)| Publication { channel, sharded, count_only: true, ..Publication::default() };
        let messages = used.keys().cloned().map(message).collect();
        let counts = count(messages).await;
        self.guess = counts[new];
        self.counted = used.keys().cloned().zip(counts).collect();
        self.counted == used
    }
}
