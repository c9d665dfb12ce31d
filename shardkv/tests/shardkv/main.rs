//! Integration tests of the shard group's state machine. They run in memory, on `flotilla-shardkv-testkit`.

mod arbitrary_input;
mod convergence;
mod read_amplification;
mod restore;
mod rollback;
mod rows;
mod schedules;
mod stories;
