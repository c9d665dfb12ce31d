//! The `CheckLeaders` RPC, with which the leaders on one node ask another node whether they were replaced.
//!
//! A linearizable read must know that no later leader had been elected when it began. That holds if a quorum,
//! asked after that moment, knows of no later term (ReadIndex, section 6.4 of Ongaro's dissertation). A
//! member can tell its term from memory, so neither side involves openraft, the disk or a clock.
//!
//! A node has one exchange in flight to each peer node. All groups that ask meanwhile share the next one, so
//! the cost of a round trip does not grow with the number of groups. The same exchange carries the heartbeats
//! of [hibernating](crate::group::hibernation) groups.

pub(crate) mod receiver;
pub(crate) mod sender;
