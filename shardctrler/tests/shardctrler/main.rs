//! Property tests and golden stories of the shard controller.

mod access;
mod backup_schedule;
mod clock_and_request_ids;
mod cluster_version;
mod cutover;
mod growth;
mod load_balance;
mod placement;
mod properties;
mod rebalance;
mod redundancy;
mod space;
mod standby;
mod stories;
