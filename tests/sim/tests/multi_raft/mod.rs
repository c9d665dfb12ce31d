//! Scripted tests of what the Raft groups of a node share: streams, fsyncs, leader checks and the heartbeats
//! of hibernating groups.
//!
//! They run raft-store alone on the simulated network and disk, so every message that they count is Raft's.
//! A message takes 1 ms and an fsync 2 ms, and the timings are the defaults.

mod cluster;
mod distant_writes;
mod hibernation;
mod leader_checks;
mod membership;
mod one_way_links;
mod shared_streams;
mod snapshots;
