//! Copies keys of any Redis type through the Redis protocol, for `flotilla import`.
//!
//! A [`Reader`] turns each key into the ordinary commands that rebuild it, and passes them to a [`Sink`]: the
//! cluster, or the digests of a comparison. The first command replaces the key, so a copy can always be
//! repeated, and the last sets its expiry. An export holds the same commands.

mod compare;
mod connection;
mod digest;
mod held_key;
pub mod import;
mod reader;
mod source;
mod stream;
mod writer;

use anyhow::Result;
use bytes::Bytes;
use flotilla_dump::escape;

pub use self::connection::Connection;
use self::reader::Reader;
pub use self::source::parse_source_reply;
pub use self::writer::Writer;
use crate::lines::RedisCommand;

/// The receiver of a [`Reader`]'s commands.
pub trait Sink {
    /// Takes the next command on `key`.
    async fn write(&mut self, key: &Bytes, command: RedisCommand) -> Result<()>;
}

/// Names a key in a message.
fn describe(database: u8, key: &[u8]) -> String {
    format!("key '{}' of database {database}", String::from_utf8_lossy(&escape::escape(key)))
}

fn now_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as i64
}

fn text(value: impl ToString) -> Bytes {
    value.to_string().into()
}
