//! What all parts of a node build on. Nothing here knows the node's replicas.
//!
//! | module | purpose |
//! |---|---|
//! | [`options`] | the node's identity, options and settings |
//! | [`limits`] | the limits that follow from those settings |
//! | [`error`] | why a node does not start, or stops |
//! | [`controller`] | the client of the controller, and the caches of its state |
//! | [`leader`] | finds the leader of a group on another node |
//! | [`links`] | finds broken links to other nodes, and relays calls around them |

pub mod controller;
pub mod error;
pub mod leader;
pub mod limits;
pub mod links;
pub mod options;
