//! RocksDB options for data databases.
//!
//! Flushes write uncompressed SSTs, and compaction compresses them later. During a restore, compaction was
//! most of the work although only reads benefit from it, so it is [deferred](defer_compaction) until the bulk
//! load ends.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBufferManager,
};

use super::manual_compaction::SLICE_SSTS;
use crate::rocks::{common_options, property};

/// The size of a memtable, if the node's budget allows it.
pub(super) const WRITE_BUFFER_BYTES: usize = 32 * 1024 * 1024;
/// RocksDB stops writes when this many memtables are full. With four or more it would first throttle writes,
/// to 16 MB/s and then progressively less, which costs more time than waiting for the flush that ends a stop.
const WRITE_BUFFERS_MAX: i32 = 3;
/// A memtable grows in blocks of this size. With RocksDB's default, one write would take 1 MiB of the budget.
const ARENA_BLOCK_BYTES: usize = 64 * 1024;
const BLOCK_BYTES: usize = 16 * 1024;
/// Twice RocksDB's default. The keys of an incoming shard arrive in order and overlap no older data, yet each
/// compaction still rewrites existing SSTs. Fewer, larger compactions reduce that write amplification.
const L0_COMPACTION_TRIGGER: i32 = 8;
/// The L0 compaction trigger during a bulk load. When a restored shard takes keys from several shards of the
/// dump, their SSTs overlap and stay in L0, but those SSTs are small.
const L0_BULK_LOAD_COMPACTION_TRIGGER: i32 = 96;
/// The L0 file counts at which RocksDB slows and stops writes. Both are above the bulk-load trigger, so that
/// the files left by a restore do not stall clients.
const L0_SLOWDOWN_TRIGGER: i32 = 128;
const L0_STOP_TRIGGER: i32 = 160;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// The zstd options: window bits (RocksDB's default), level, strategy and dictionary size. The default level
/// 3 produced no smaller blocks and took two to three times as long. Compression is most of the CPU cost of a
/// restore or a shard move.
const BOTTOMMOST_ZSTD: [i32; 4] = [-14, 1, 0, 0];
/// The size of the memtable's bloom filter in a node's first database, as a fraction of the memtable's size.
const MEMTABLE_BLOOM_RATIO: f64 = 0.05;

/// Returns the SST format options. SSTs are sent between nodes, so the previous release must be able to read
/// this format.
fn block_based_options() -> BlockBasedOptions {
    let mut block_based = BlockBasedOptions::default();
    block_based.set_format_version(6);
    block_based.set_block_size(BLOCK_BYTES);
    block_based.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    // The filter of one SST with small values takes megabytes. Unpartitioned, it would be read from the disk
    // in full by every get that does not find it in the block cache.
    block_based.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
    block_based.set_partition_filters(true);
    block_based
}

/// Returns the options for building a sideloaded SST, which every replica ingests unchanged.
pub(crate) fn sst_writer_options() -> Options {
    let mut block_based = block_based_options();
    block_based.disable_cache();
    let mut options = Options::default();
    options.set_block_based_table_factory(&block_based);
    // The SST is ingested into the last level and normally not rewritten, so it gets that level's
    // compression.
    options.set_compression_type(DBCompressionType::Zstd);
    let [window_bits, level, strategy, dictionary_bytes] = BOTTOMMOST_ZSTD;
    options.set_compression_options(window_bits, level, strategy, dictionary_bytes);
    options
}

/// Returns the options for a data database that uses the node's shared block cache and memtable budget.
/// `databases` is the number of open databases, including this one.
pub(crate) fn options(
    cache: &Cache,
    buffers: &WriteBufferManager,
    memtable_bytes: usize,
    databases: usize,
) -> Options {
    let mut block_based = block_based_options();
    block_based.set_block_cache(cache);
    block_based.set_cache_index_and_filter_blocks(true);
    let mut options = common_options();
    options.set_block_based_table_factory(&block_based);
    options.set_write_buffer_manager(buffers);
    options.set_write_buffer_size(memtable_bytes);
    options.set_arena_block_size(ARENA_BLOCK_BYTES);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    // Each compaction of L0 rewrites the base level, which therefore must not be much larger than L0.
    options.set_max_bytes_for_level_base(base_level_bytes(memtable_bytes));
    options.set_level_zero_file_num_compaction_trigger(l0_compaction_trigger(memtable_bytes));
    options.set_level_zero_slowdown_writes_trigger(L0_SLOWDOWN_TRIGGER);
    options.set_level_zero_stop_writes_trigger(L0_STOP_TRIGGER);
    // A key that misses the write cache usually misses the memtable too, and a bloom filter check is cheaper
    // than a skip-list search. Even an empty memtable has the whole filter in memory, and the more databases
    // share the budget, the fewer keys a memtable gets before it is flushed.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO / databases as f64);
    options.set_level_compaction_dynamic_level_bytes(true);
    // L0 files are compacted soon, and compressing them took a fifth of the cost of a restore.
    options.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    let [window_bits, level, strategy, dictionary_bytes] = BOTTOMMOST_ZSTD;
    options.set_bottommost_compression_options(window_bits, level, strategy, dictionary_bytes, true);
    options.set_keep_log_file_num(2);
    options
}

/// Limits each compaction to about one slice, for a small disk. With the usual sizes, all data there would be
/// in the base level, and every compaction would need the space for a second copy of it.
pub(crate) fn shrink_compactions(options: &mut Options, memtable_bytes: usize, sst_bytes: u64) {
    let slice_bytes = SLICE_SSTS * sst_bytes;
    options.set_target_file_size_base(sst_bytes);
    options.set_max_bytes_for_level_base(base_level_bytes(memtable_bytes).min(slice_bytes));
    options.set_max_compaction_bytes(slice_bytes);
}

fn base_level_bytes(memtable_bytes: usize) -> u64 {
    memtable_bytes as u64 * l0_compaction_trigger(memtable_bytes) as u64
}

/// Returns the number of L0 files that starts a compaction. It is lower if the node cannot afford a memtable
/// of full size, because a compaction may hold a value of the maximum size from each of those files.
fn l0_compaction_trigger(memtable_bytes: usize) -> i32 {
    if memtable_bytes < WRITE_BUFFER_BYTES { L0_COMPACTION_TRIGGER / 2 } else { L0_COMPACTION_TRIGGER }
}

/// Raises the L0 compaction trigger for a bulk load, or resets it. After a reset, RocksDB compacts the
/// backlog in the background.
pub(crate) fn defer_compaction(db: &DB, memtable_bytes: usize, defer: bool) -> Result<(), rocksdb::Error> {
    let files = if defer { L0_BULK_LOAD_COMPACTION_TRIGGER } else { l0_compaction_trigger(memtable_bytes) };
    db.set_options(&[("level0_file_num_compaction_trigger", &files.to_string())])
}

/// Returns whether a write would stall until flushes or compactions have caught up.
pub(crate) fn is_write_stopped(db: &DB, bulk_loading: bool) -> bool {
    let is_stopped = property(db, "rocksdb.is-write-stopped") == 1;
    // After a background error the stall never ends. Let the write proceed, so that it reports the error.
    if !is_stopped && !bulk_loading || property(db, "rocksdb.background-errors") > 0 {
        return false;
    }
    if is_stopped {
        return true;
    }
    // RocksDB also stalls inside `write()` when the last memtable fills up or writes are delayed. A bulk load
    // would always hit this, so report the stall early and let it wait before it takes the view lock.
    let immutable_memtables = property(db, "rocksdb.num-immutable-mem-table");
    immutable_memtables + 1 >= WRITE_BUFFERS_MAX as u64
        || property(db, "rocksdb.actual-delayed-write-rate") > 0
}
