//! Runs and monitors node processes. Each has its own directory, and optionally its own disk and network
//! namespace.

pub(crate) mod node_set;
pub(crate) mod poller;
pub(crate) mod process;
pub(crate) mod resources;
pub(crate) mod status_client;
