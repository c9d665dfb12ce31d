//! The Raft log and the write path, RocksDB, and the disk.

use std::fmt;

use flotilla_node_data::NodeContext;
use flotilla_node_data::replica::HostedReplica;
use flotilla_proto::kv_v1::GetStatusResponse;
use flotilla_raft_store::{DatabaseStats, Store};

use super::page::{Page, label, load, ms_to_seconds, seconds};

pub fn encode(page: &mut Page<'_>, context: &NodeContext, report: &GetStatusResponse) -> fmt::Result {
    encode_raft(page, &context.store)?;
    encode_rocksdb(page, context)?;
    encode_disk(page, report)
}

fn encode_raft(page: &mut Page<'_>, store: &Store) -> fmt::Result {
    let raft = store.metrics();
    page.histogram(
        "flotilla_raft_log_fsync_duration_seconds",
        "Time to write one batch to the Raft log and fsync it.",
        raft.fsync.snapshot(),
    )?;
    page.counter(
        "flotilla_raft_log_written_bytes_total",
        "Bytes written to the Raft log.",
        load(&raft.log_written_bytes),
    )?;
    page.histogram(
        "flotilla_raft_commit_duration_seconds",
        "Time from proposing an entry until the leader has committed and applied it.",
        raft.commit.snapshot(),
    )?;
    page.histogram(
        "flotilla_raft_apply_duration_seconds",
        "Time to apply one batch of committed entries.",
        raft.apply.snapshot(),
    )?;
    page.counter(
        "flotilla_raft_proposals_failed_total",
        "Proposed entries that timed out or whose leader was deposed.",
        load(&raft.proposals_failed),
    )
}

fn encode_rocksdb(page: &mut Page<'_>, context: &NodeContext) -> fmt::Result {
    let mut data = DatabaseStats::default();
    for (_, hosted) in context.replicas.all() {
        let stats = match hosted {
            HostedReplica::Controller(group) => group.database_stats(),
            HostedReplica::Shards(group) => group.database_stats(),
        };
        data.sst_bytes += stats.sst_bytes;
        data.memtable_bytes += stats.memtable_bytes;
        data.pending_compaction_bytes += stats.pending_compaction_bytes;
        // The stall triggers apply to each database on its own.
        data.level0_files = data.level0_files.max(stats.level0_files);
    }
    let databases = [("log", context.store.log_stats()), ("data", data)];
    let by_db =
        |value: fn(DatabaseStats) -> u64| databases.map(|(db, stats)| (label("db", db), value(stats)));
    page.gauges("flotilla_rocksdb_sst_bytes", "Size of the SSTs.", by_db(|db| db.sst_bytes))?;
    page.gauges("flotilla_rocksdb_memtable_bytes", "Size of the memtables.", by_db(|db| db.memtable_bytes))?;
    page.gauges(
        "flotilla_rocksdb_pending_compaction_bytes",
        "Estimated bytes that compactions have left to rewrite.",
        by_db(|db| db.pending_compaction_bytes),
    )?;
    page.gauges(
        "flotilla_rocksdb_level0_files",
        "SSTs in L0 of the database that has the most.",
        by_db(|db| db.level0_files),
    )?;
    let shared = context.store.disk().stats();
    page.counters(
        "flotilla_rocksdb_write_stall_seconds_total",
        "Time for which write stalls have delayed writes.",
        [("log", shared.log_write_stall), ("data", shared.data_write_stall)]
            .map(|(db, stall)| (label("db", db), seconds(stall))),
    )?;
    page.gauge(
        "flotilla_rocksdb_block_cache_bytes",
        "Memory that the block cache uses.",
        shared.block_cache_bytes,
    )?;
    page.gauge(
        "flotilla_rocksdb_write_buffer_bytes",
        "Memory that the write caches and memtables of all replicas use.",
        shared.write_buffer_bytes,
    )?;
    page.counter(
        "flotilla_rocksdb_block_cache_hits_total",
        "Lookups of point reads that found their block in the cache.",
        shared.block_cache_hits,
    )?;
    page.counter(
        "flotilla_rocksdb_block_cache_misses_total",
        "Lookups of point reads that had to read their block from an SST.",
        shared.block_cache_misses,
    )
}

fn encode_disk(page: &mut Page<'_>, report: &GetStatusResponse) -> fmt::Result {
    let disk = report.disk_status.clone().unwrap_or_default();
    page.gauge(
        "flotilla_node_storage_bytes",
        "Size of the data directory, without the ballast.",
        report.storage_bytes,
    )?;
    page.gauge("flotilla_disk_size_bytes", "Size of the data directory's file system.", disk.total_bytes)?;
    page.gauge("flotilla_disk_free_bytes", "Free space on that file system.", disk.free_bytes)?;
    page.gauges(
        "flotilla_disk_state",
        "1 for the current state of the disk. While it is full, writes that add data are refused.",
        ["ok", "low", "full"].map(|state| (label("state", state), u64::from(disk.state == state))),
    )?;
    page.gauge(
        "flotilla_disk_write_age_seconds",
        "Age of the oldest Raft log write or disk probe in flight, or 0. It grows while the disk is stalled.",
        ms_to_seconds(disk.stalled_ms),
    )?;
    page.gauge(
        "flotilla_scrub_corrupt",
        "1 if the scrub found corruption that it did not stop.",
        u64::from(disk.scrub.is_some_and(|scrub| scrub.corrupt)),
    )
}
