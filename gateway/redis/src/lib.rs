//! The Redis protocol: RESP2 and RESP3, translated to the operations and transactions of the store.
//!
//! ```text
//!   connection, parser, output      one task per connection; bytes to requests, and replies to bytes
//!             |
//!         dispatch, command         the command table; authentication, permissions and MULTI's queue
//!             |
//!          pipeline                 commits the requests that have arrived together, and in their order
//!         /        \
//!      executor   server, multi     commands that need the connection's state
//!         |
//!     forwarding                    sends the work on a contended key to one node's executor
//!      /     \
//!   direct   overlay                strings, keys and script run on an overlay; group_commit shares it
//!      \     /
//!      Gateway
//! ```
//!
//! Every command on keys, every `EXEC` and every script is strictly serializable, on keys of any shards. An
//! error reply means that the command was not carried out. If that is not known, the connection is closed.
//! `wiki/Redis.md` describes the behavior for users, and the `executor` module explains how it is achieved.

mod arguments;
mod batch;
mod bitmaps;
mod blocking;
mod collection;
mod command;
mod connection;
mod connection_state;
mod dispatch;
mod error;
mod executor;
mod expiry;
mod float;
mod forecast;
mod forwarding;
mod group_commit;
mod hashes;
mod keys;
mod large;
mod limits;
mod lister;
mod lists;
mod members;
mod metrics;
mod multi;
mod optimistic;
mod output;
mod overlay;
mod page_cache;
pub mod parser;
mod peers;
mod pipeline;
mod preview;
mod pubsub;
mod readahead;
mod retry;
mod script;
mod server;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;
#[cfg(test)]
mod tests;
mod tree;
mod value;
mod working_memory;

pub use connection::RedisServer;
pub use metrics::RedisMetrics;
pub use preview::Preview;
pub use server::NodeInfo;
pub use value::{Protocol, Value};
