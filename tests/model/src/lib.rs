//! Explores every interleaving of two protocols within small bounds. The searches run the real `shardkv` and
//! the real migration job, and model the rest by hand. `wiki/Testing.md` has the properties and bounds.
//!
//! - [`search`] visits every reachable state of a model and checks its properties.
//! - [`moves`] moves a shard between groups of `shardkv` while clients write to it.
//! - [`migration`] runs the cloud migration job while its owner crashes and its freezes expire.

pub mod migration;
pub mod moves;
pub mod search;
