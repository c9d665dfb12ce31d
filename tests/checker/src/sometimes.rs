//! Sometimes-assertions: situations that a soak test must hit at least once, or it has not tested them.
//!
//! Each run counts events in [`RunEnd::counts`](crate::history::RunEnd::counts). An assertion holds if its
//! counter, summed over all runs, is not zero. The term comes from Antithesis.

use std::collections::BTreeMap;

/// A situation that must occur at least once.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SometimesAssertion {
    /// The name of the counter.
    pub name: &'static str,
    /// A description of the situation.
    pub description: &'static str,
}

const fn sometimes(name: &'static str, description: &'static str) -> SometimesAssertion {
    SometimesAssertion { name, description }
}

/// All sometimes-assertions.
pub const ALL: [SometimesAssertion; 92] = [
    sometimes("elections", "a group elected a leader after its first one"),
    sometimes("group_woken", "a group hibernated and was woken"),
    sometimes("hibernation_lost_quorum", "a hibernating leader lost contact with its quorum"),
    sometimes("snapshots_built", "a replica built a snapshot"),
    sometimes("snapshots_installed", "a replica installed a snapshot from its leader"),
    sometimes("snapshot_resumed", "an interrupted snapshot transfer was resumed"),
    sometimes("moves", "a shard moved to another group"),
    sometimes("space_move", "a replica left a disk that was short of space"),
    sometimes("auto_rebalanced", "the controller moved shards by itself"),
    sometimes("auto_rebalanced_under_faults", "the controller moved shards by itself during the faults"),
    sometimes("ssts_ingested", "a replica ingested rows of a moving shard as an SST"),
    sometimes("steps_pipelined", "a chunk was proposed while the previous one was being committed"),
    sometimes("seals", "the source of a move sealed the shard"),
    sometimes("dedup_hits", "a duplicate write received the reply cached in its session"),
    sometimes("session_expired_refused", "a write was refused because its session had expired"),
    sometimes("increments", "a counter was incremented"),
    sometimes("lengths_checked", "the length in the reply to an append was compared with a read"),
    sometimes("expiry_times_checked", "a read returned a value that was written with a Unix expiry time"),
    sometimes("repeats", "a write was repeated with its idempotency key and got the first result"),
    sometimes("late_writes", "a completed write was replayed later by another sender"),
    sometimes("txns_committed", "a transaction of the list-append or bank workload committed"),
    sometimes("txns_else", "a transaction took its else branch"),
    sometimes("txns_unknown_committed", "a transaction with an unknown outcome turned out to be committed"),
    sometimes("txns_pipelined", "the order of the requests in a Redis pipeline was checked"),
    sometimes("txns_closure", "a closure committed"),
    sometimes("txn_conflict", "a coordinator released its locks and began another attempt"),
    sometimes("txn_lock_wait", "a request waited for the lock of a transaction"),
    sometimes("txn_inquiry_aborted", "a participant's inquiry aborted an attempt"),
    sometimes("txn_recovered", "a transaction was resolved without its coordinator"),
    sometimes("txn_read_retried", "a key changed between the two rounds of a read"),
    sometimes("bank_reads", "the bank's total was checked"),
    sometimes("watch_events", "a watcher received an event"),
    sometimes("watch_events_of_gateway", "a watcher received an event through the gateway"),
    sometimes("watch_expired", "a watcher saw a key expire"),
    sometimes("watch_resumes", "a watcher resumed from its cursor"),
    sometimes("watch_compacted", "a watcher fell behind the retention"),
    sometimes("watch_resets", "a cache listed a shard again"),
    sometimes("watch_final_states", "a watcher's state was compared with the cluster's"),
    sometimes("feed_ended", "a change feed ended because no client watched it"),
    sometimes("etcd_writes", "a write to an etcd keyspace was compared with its events"),
    sometimes("etcd_old_ranges", "an etcd client read an old revision"),
    sometimes("etcd_lease_ends", "the end of an etcd lease deleted its keys"),
    sometimes("etcd_locks", "an etcd client got a lock"),
    sometimes("etcd_progress", "an etcd watcher got a progress notification"),
    sometimes("wrong_group", "a group refused a key of a shard that it does not own"),
    sometimes("stale_config", "a request with a stale config was refused"),
    sometimes("unknown_outcomes", "a write ended with an unknown outcome"),
    sometimes("crashes", "a node crashed"),
    sometimes("restarts", "a node restarted"),
    sometimes("partitions", "nodes were partitioned from each other"),
    sometimes("lost_replies", "a reply was lost after its request was executed"),
    sometimes("torn_writes", "a crash persisted only part of the unsynced data"),
    sometimes("freezes", "a group became read-only for a cloud migration"),
    sometimes("migrations_done", "a cloud migration completed, and its dump was checked"),
    sometimes("migrations_cancelled", "a cloud migration was cancelled"),
    sometimes("freeze_timeouts", "a group did not become read-only in time"),
    sometimes("takeovers", "another node took over a cloud migration"),
    sometimes("restored", "a dump was restored into a fresh cluster and verified"),
    sometimes("restores_interrupted", "the node driving a restore crashed, and another one took over"),
    sometimes("impostors_refused", "a cluster with the id of a backup's writer was refused its prefix"),
    sometimes("prefixes_taken_over", "another cluster took a backup's prefix over, and ran its retention"),
    sometimes("resumed_uploads", "an interrupted upload was resumed"),
    sometimes("admin_replace_replica", "an administrator moved a replica to another node"),
    sometimes("admin_transfer_leader", "an administrator transferred a group's leadership"),
    sometimes("fault_kill", "a process was killed"),
    sometimes("fault_power_loss", "a host lost power"),
    sometimes("fault_rolling_restart", "nodes were restarted gracefully, one at a time"),
    sometimes("fault_pause", "a process was paused while messages queued up for it"),
    sometimes("fault_bad_links", "some links were slower than all others"),
    sometimes("fault_slow_link", "the bandwidth between two nodes was limited"),
    sometimes("fault_broken_link", "the link between two nodes was blocked"),
    sometimes("fault_stalled_data", "one replica's writes to its data blocked"),
    sometimes("event_disk_rolled_back", "a node restarted with an old copy of its disk"),
    sometimes("healthy_before_partial_failure", "a converged cluster was reported as healthy"),
    sometimes("partial_failures_served", "a quorum served while the other nodes stayed faulty"),
    sometimes("outages_reported", "a shard accepted no write, and the cluster was not reported as healthy"),
    sometimes("fault_swapped_names", "two nodes swapped addresses, and calls reached the wrong one"),
    sometimes("fault_clock", "a clock jumped"),
    sometimes("fault_slow_disk", "a disk was slow"),
    sometimes("fault_stalled_disk", "writes blocked on a stalled disk"),
    sometimes("fault_full_disk", "a write hit a full disk"),
    sometimes("fault_filling_disk", "a node found little free space on its disk"),
    sometimes("fault_failing_writes", "disk writes failed"),
    sometimes("fault_failing_syncs", "fsyncs failed"),
    sometimes("fault_corruption", "a file on a disk was corrupted"),
    sometimes("fault_wipe", "a node restarted with an empty disk"),
    sometimes("fault_store_outage", "a request hit an object store outage"),
    sometimes("log_purged", "a replica purged the log entries that a snapshot covers"),
    sometimes("net_lost_request", "a request was lost"),
    sometimes("net_duplicated", "a request arrived twice"),
    sometimes("net_relayed_stream", "a client reached a node through another one"),
    sometimes("net_reset", "a connection was reset"),
];

/// Returns the assertions whose counter is zero or absent.
pub fn missing(counts: &BTreeMap<String, u64>) -> Vec<SometimesAssertion> {
    let happened =
        |assertion: &SometimesAssertion| counts.get(assertion.name).is_some_and(|count| *count > 0);
    ALL.into_iter().filter(|assertion| !happened(assertion)).collect()
}
