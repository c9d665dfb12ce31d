//! The `StreamAppends` RPC, which carries the appends of all groups between two nodes.
//!
//! Whatever the groups have queued when the node runs out of other work goes into one message, and the
//! replies come back in the same way. A system call, an HTTP/2 frame and a wake-up are then shared by all of
//! them, as in the multi-Raft transports of TiKV and CockroachDB.
//!
//! ```text
//!   group --> AppendSender (per peer node and kind) ==Appends=======> AppendReceiver --> replica
//!         <--                                       <=AppendReplies==                <--
//! ```
//!
//! Each append has an id that its reply repeats. Replies can therefore arrive out of order, and a slow
//! replica does not delay the others. A long message is sent in [`fragments`].

mod fragments;
pub(crate) mod receiver;
pub(crate) mod sender;

/// An append with more bytes than this is large. It gets a stream of its own, so that the small appends of
/// other groups do not wait while it is sent and checked.
pub(crate) const LARGE_APPEND_BYTES: usize = 256 * 1024;
