//! The `CheckLeaders` RPC, with which the leaders on one node ask another node whether they were replaced.
//!
//! A linearizable read must know that no later leader had been elected when it began. That holds if a quorum,
//! asked after that moment, knows of no later term (ReadIndex, section 6.4 of Ongaro's dissertation). A
//! member can tell its term from memory, so neither side involves openraft, the disk or a clock.
//!
//! All groups of a node that wait for a peer node share the next exchange with it, so the cost of a round
//! trip does not grow with the number of groups. The [`pacer`] decides when that exchange starts. It also
//! carries the heartbeats of [hibernating](crate::group::hibernation) groups.

pub(crate) mod pacer;
pub(crate) mod receiver;
pub(crate) mod sender;
