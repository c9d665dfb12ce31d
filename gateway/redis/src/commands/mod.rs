//! The commands on keys, which run on an [`Overlay`](crate::overlay::Overlay), and the [`table`] of all
//! commands.

pub(crate) mod arguments;
mod bitmaps;
pub mod export;
mod float;
mod hashes;
mod keys;
mod lists;
mod members;
pub(crate) mod publish;
pub(crate) mod script;
mod sets;
mod sort;
mod sorted_sets;
mod streams;
mod strings;
pub(crate) mod table;
