//! Property tests and golden stories of the shard controller.

mod access;
mod backup_claims;
mod backup_schedule;
mod clock_and_request_ids;
mod cluster_version;
mod cutover;
mod demand;
mod growth;
mod load_balance;
mod missing_schedule;
mod placement;
mod properties;
mod rebalance;
mod redundancy;
mod reused_names;
mod space;
mod standby;
mod stories;
