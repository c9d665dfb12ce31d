//! Executes commands on the store, with strict serializability.
//!
//! The input is a *window*: consecutive [batches](batch) of one connection, which must take effect in their
//! order. A window is committed as one transaction, or else only a prefix of it is.
//!
//! ```text
//!   blocking         waits until a command such as BLPOP has a result
//!      |
//!   executor         chooses the path of a window
//!      |-- forwarding        a contended key: another node's executor commits it, exactly once
//!      |-- direct            commands that need no earlier read: one request to the store
//!      '-- group_commit      any other write: shares a commit with the windows on the same keys
//!              |
//!          optimistic        loads keys, runs the commands on an overlay, and commits if no key has changed
//!              |
//!           pubsub           delivers what the commit has published
//! ```
//!
//! Whenever a step fails or conflicts, [`retry`] decides what follows.

pub(crate) mod batch;
pub(crate) mod blocking;
mod direct;
pub(crate) mod executor;
pub(crate) mod forwarding;
pub(crate) mod group_commit;
mod large;
pub(crate) mod lister;
pub(crate) mod local_replicas;
pub(crate) mod optimistic;
pub(crate) mod peers;
pub(crate) mod pubsub;
mod retry;
mod runner;
mod stall;
