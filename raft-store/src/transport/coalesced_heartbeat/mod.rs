//! Coalesced heartbeats: one stream per pair of nodes carries the heartbeats of all their groups.
//!
//! All leaders on a node send their heartbeats at the same instant, in one message per peer node. A message
//! per group would wake both nodes once per group.
//!
//! ```text
//!   group --> HeartbeatSender (a task per peer node) ==Heartbeats======> HeartbeatReceiver --> replica
//!         <--                                        <=HeartbeatReplies=                   <--
//! ```
//!
//! Each heartbeat has an id that its reply repeats. Replies can therefore arrive out of order, and a slow
//! replica does not delay the others.

pub(crate) mod receiver;
pub(crate) mod sender;
