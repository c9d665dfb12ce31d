//! `flotilla check`: compares the replicas of a live cluster and checks its key space.

mod key_space;
mod replicas;

pub use replicas::run;

pub const AFTER_HELP: &str = "\
Runs two checks on a live cluster. First, all replicas of a group must hold identical data at the same \
applied index; this reads all data of every replica. Second, each shard must be served by exactly the group \
that the config names, with no leftover copy on another group. The second check fails while shards move, so \
it is retried for a few seconds.

To check the history of a recorded run, use `flotilla-lab check --history`.

Exit codes: 0 if both checks pass, 1 if one fails or is inconclusive, 3 if the cluster is unreachable.";
