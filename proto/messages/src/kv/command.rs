//! The commands in a shard group's Raft log.

use super::Reply;
pub use super::generated::command::Kind;
pub use super::generated::response::Txn as TxnResult;
pub use super::generated::{Command, MoveId, Response, Seal, SettledReported, Tick, Write};

impl From<Reply> for Response {
    fn from(reply: Reply) -> Self {
        Self { reply: Some(reply), txn: None }
    }
}
