//! Tests that run three nodes in this process. They are inside the crate because they drive private modules.

mod access;
mod address_change;
mod batch;
mod cluster;
mod cut;
mod dump;
mod freeze;
mod restore;
