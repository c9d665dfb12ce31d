//! Integration tests of the shard group's state machine. They run in memory, on `flotilla-shardkv-testkit`.

mod convergence;
mod cost;
mod hostile;
mod restore;
mod rollback;
mod rows;
mod schedules;
mod stories;
