//! The contents of a shard: data rows, session rows, the write counter, replicated time and the session
//! floor.

use super::schedule::{Op, OpKind};

/// The number of keys per shard. Each key fills one chunk of the base phase.
pub const KEYS: usize = 2;
/// The number of clients. Each uses a single lane.
pub const CLIENTS: usize = 2;
/// The initial replicated time. It advances at most once, to [`LATER_TIME`].
pub const START_TIME: u8 = 1;
/// The replicated time after it has advanced.
pub const LATER_TIME: u8 = 2;
/// The time for which a session row is retained.
const SESSION_WINDOW: u8 = 1;

/// A value: a sequence of four-bit tokens, each identifying the write that appended it. The newest is in the
/// low bits.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Value(u32);

impl Value {
    /// Returns this value with `token` (1 to 15) appended.
    pub fn append(self, token: u8) -> Self {
        Self(self.0 << 4 | u32::from(token))
    }

    /// Returns the tokens, newest first.
    pub fn tokens(self) -> impl Iterator<Item = u8> {
        (0..8).map(move |i| (self.0 >> (4 * i) & 0xf) as u8).take_while(|token| *token != 0)
    }

    /// Returns the number of occurrences of `token`.
    pub fn count(self, token: u8) -> usize {
        self.tokens().filter(|t| *t == token).count()
    }
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// A data row.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Row {
    /// The tokens written to the key.
    pub value: Value,
    /// The shard's write counter at the last write of this key.
    pub version: u8,
    /// The replicated time at which the row expires, or 0 if it has no TTL.
    pub expires_at: u8,
}

/// The state of a shard that a move must transfer to the target.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ShardData {
    /// The data rows, by key.
    pub rows: [Option<Row>; KEYS],
    /// The session rows: the sequence number of each client's last write, or 0 if the client has no row.
    pub sessions: [u8; CLIENTS],
    /// The write counter, from which versions are assigned.
    pub counter: u8,
    /// The shard's replicated time.
    pub time: u8,
    /// The session floor. Commands issued at or before this time are refused, and their session rows are
    /// treated as absent even if they have not been removed yet.
    pub floor: u8,
}

impl Default for ShardData {
    fn default() -> Self {
        Self { rows: [None; KEYS], sessions: [0; CLIENTS], counter: 0, time: START_TIME, floor: 0 }
    }
}

impl ShardData {
    /// Returns a shard in which every key already has a row.
    pub fn filled() -> Self {
        let mut data = Self::default();
        for key in 0..KEYS {
            data.counter += 1;
            let value = Value::default().append(15 - key as u8);
            data.rows[key] = Some(Row { value, version: data.counter, expires_at: 0 });
        }
        data
    }

    /// Returns the row of `key` as a reader sees it. An expired row is hidden even if it has not been removed
    /// yet.
    pub fn live_row(&self, key: usize) -> Option<Row> {
        self.rows[key].filter(|row| row.expires_at == 0 || row.expires_at > self.time)
    }

    /// Returns whether `op` would change a data row. A failed compare and a delete of an absent key do not.
    /// They leave the write counter unchanged, but still update the session row.
    pub fn is_changed_by(&self, op: Op) -> bool {
        match op.kind {
            OpKind::Append | OpKind::PutWithTtl => true,
            OpKind::Delete => self.live_row(op.key).is_some(),
            OpKind::AppendIfAbsent => self.live_row(op.key).is_none(),
        }
    }

    /// Returns the session floor after a command issued at `issued_at`. The session window is counted back
    /// from the later of `issued_at` and the shard's time.
    pub fn floor_after(&self, issued_at: u8) -> u8 {
        self.floor.max(self.time.max(issued_at) - SESSION_WINDOW)
    }

    /// Removes all data and session rows. The counter, time and floor are kept because they must never
    /// decrease.
    pub fn clear_rows(&mut self) {
        self.rows = [None; KEYS];
        self.sessions = [0; CLIENTS];
    }

    /// Applies `op`. The caller must already have incremented the write counter.
    pub fn write(&mut self, op: Op, token: u8) {
        if !self.is_changed_by(op) {
            return;
        }
        let version = self.counter;
        self.rows[op.key] = match op.kind {
            OpKind::Append | OpKind::AppendIfAbsent => {
                let old = self.live_row(op.key);
                let expires_at = old.map_or(0, |row| row.expires_at);
                let value = old.map_or(Value::default(), |row| row.value).append(token);
                Some(Row { value, version, expires_at })
            }
            OpKind::PutWithTtl => {
                Some(Row { value: Value::default().append(token), version, expires_at: LATER_TIME })
            }
            OpKind::Delete => None,
        };
    }
}
