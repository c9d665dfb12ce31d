//! Executes commands on the store.

pub(crate) mod batch;
pub(crate) mod blocking;
pub(crate) mod executor;
pub(crate) mod forwarding;
pub(crate) mod group_commit;
pub(crate) mod large;
pub(crate) mod lister;
pub(crate) mod optimistic;
pub(crate) mod peers;
pub(crate) mod pubsub;
pub(crate) mod retry;
