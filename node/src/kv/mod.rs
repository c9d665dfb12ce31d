//! The data path: the gRPC service `ShardKvService`, from a client's request to the local replica.
//!
//! ```text
//!   service (unary) --+                          +-- read:  ReadIndex, or a stale local read
//!                     +--> commands: route, -----+
//!   stream -----------+    retry, park           +-- write: one proposal for a batch of one or more writes
//! ```
//!
//! This layer decides nothing about data or ownership. It may reject a request early, but only with the
//! answer that the state machine would give. `reply` converts Raft errors into replies.

pub mod commands;
mod parked;
mod read;
pub mod reply;
pub mod service;
mod stream;
mod test_hooks;
mod write;
