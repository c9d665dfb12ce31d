//! Integration tests of the shard group's state machine. They run in memory, on `flotilla-shardkv-testkit`.

mod arbitrary_input;
mod archive;
mod bounded_work;
mod clock_reset;
mod cluster_version;
mod collections;
mod convergence;
mod coordinator;
mod expiry_times;
mod feed;
mod idempotency;
mod increment_and_expire;
mod keep_alive;
mod keyspaces;
mod large_replies;
mod read_amplification;
mod recovery;
mod restore;
mod rollback;
mod rows;
mod scan;
mod schedules;
mod standby;
mod stories;
mod txn;
mod write_id_reuse;
