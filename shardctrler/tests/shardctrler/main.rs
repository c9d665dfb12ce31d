//! Property tests and golden stories of the shard controller.

mod placement;
mod plan;
mod properties;
mod rebalance;
mod stories;
