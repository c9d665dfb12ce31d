//! Property tests and golden stories of the shard controller.

mod load_balance;
mod placement;
mod properties;
mod rebalance;
mod stories;
