//! The Redis protocol: RESP2 and RESP3, translated to the operations and transactions of the store.
//!
//! The folders stand in the order of a request, and each uses only those below it.
//!
//! ```text
//!   server/       connections: parses requests, admits them to a pipeline, and writes the replies
//!   execution/    runs a pipeline's commands, and commits them with those of other connections
//!   commands/     the command table, and what each command on keys does to an overlay
//!   overlay/      a private view of the keys, which records reads and writes and does no I/O
//!   tree/         the B+tree in which a collection is stored
//!   resp/         requests and replies as bytes
//! ```
//!
//! The one exception is the command table, which also lists the commands that `server` implements.
//!
//! Every command on keys, every `EXEC` and every script is strictly serializable, on keys of any shards. An
//! error reply means that the command was not carried out. If that is not known, the connection is closed.
//! `wiki/Redis.md` describes the behavior for users, and the `execution` module explains how it is achieved.

mod commands;
mod execution;
mod overlay;
mod resp;
mod server;
#[cfg(test)]
mod tests;
mod tree;

pub use commands::export;
pub use commands::script::run_script;
pub use execution::forwarding::reencode_outcome;
pub use execution::local_replicas::{LocalRead, LocalReplicas};
pub use resp::parser;
pub use resp::value::Value;
pub use server::NodeInfo;
pub use server::connection::RedisServer;
pub use server::metrics::RedisMetrics;
pub use server::preview::Preview;
