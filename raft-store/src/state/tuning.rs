//! How RocksDB is set up for rows.
//!
//! Tables are written as they come and merged later, which compresses them. While a dump comes in, merging was most of the work,
//! and only readers need it: then it begins when clients are served.

use rocksdb::{BlockBasedOptions, Cache, DB, DBCompressionType, Options, WriteBufferManager};

use crate::rocks::common_options;

const WRITE_BUFFER_BYTES: usize = 32 * 1024 * 1024;
/// Writers are stopped when so many are full. With four or more RocksDB slows them down before that, to 16 MB/s and then less and less:
/// that takes longer than the flush which ends a stop.
const WRITE_BUFFERS_MAX: i32 = 3;
const BLOCK_BYTES: usize = 16 * 1024;
/// Rows of a moving shard come in order and meet nothing below them, and still each merge copies what is there: fewer, larger merges
/// copy it less often.
const L0_COMPACTION_TRIGGER: i32 = 8;
/// The same while a dump comes in. Where a shard inherits from several, their tables overlap and stay in level zero: those are
/// small ones.
const L0_BULK_LOAD_COMPACTION_TRIGGER: i32 = 96;
/// Writers are slowed down, and stopped, at so many: later, so that none has to wait for what a restore left.
const L0_SLOWDOWN_TRIGGER: i32 = 128;
const L0_STOP_TRIGGER: i32 = 160;
const BLOOM_BITS_PER_KEY: f64 = 10.0;
/// Window bits (RocksDB's default), level, strategy, no dictionary. Level 3, the default, makes blocks no smaller and takes two to three
/// times as long, which is most of what a restore and a move cost a processor.
const BOTTOMMOST_ZSTD: [i32; 4] = [-14, 1, 0, 0];
/// Of a write buffer.
const MEMTABLE_BLOOM_RATIO: f64 = 0.05;

/// How tables are laid out. Between nodes they travel, so the version before this one must know this format.
fn block_based_options() -> BlockBasedOptions {
    let mut block_based = BlockBasedOptions::default();
    block_based.set_format_version(6);
    block_based.set_block_size(BLOCK_BYTES);
    block_based.set_bloom_filter(BLOOM_BITS_PER_KEY, false);
    block_based
}

/// For a table that every replica of a group takes over as it is.
pub(crate) fn sst_writer_options() -> Options {
    let mut block_based = block_based_options();
    block_based.disable_cache();
    let mut options = Options::default();
    options.set_block_based_table_factory(&block_based);
    // It comes to the last level, and stays there as it is.
    options.set_compression_type(DBCompressionType::Zstd);
    let [window_bits, level, strategy, dictionary_bytes] = BOTTOMMOST_ZSTD;
    options.set_compression_options(window_bits, level, strategy, dictionary_bytes);
    options
}

/// For a data database that shares its memory with others.
pub(crate) fn options(cache: &Cache, buffers: &WriteBufferManager) -> Options {
    let mut block_based = block_based_options();
    block_based.set_block_cache(cache);
    block_based.set_cache_index_and_filter_blocks(true);
    let mut options = common_options();
    options.set_block_based_table_factory(&block_based);
    options.set_write_buffer_manager(buffers);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
    options.set_level_zero_file_num_compaction_trigger(L0_COMPACTION_TRIGGER);
    options.set_level_zero_slowdown_writes_trigger(L0_SLOWDOWN_TRIGGER);
    options.set_level_zero_stop_writes_trigger(L0_STOP_TRIGGER);
    // A row that is not in memory is mostly looked for in vain there: a bloom filter is cheaper than a walk.
    options.set_memtable_whole_key_filtering(true);
    options.set_memtable_prefix_bloom_ratio(MEMTABLE_BLOOM_RATIO);
    options.set_level_compaction_dynamic_level_bytes(true);
    // What is flushed is merged soon, and compressing it first was a fifth of what a restore cost.
    options.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::Lz4]);
    options.set_bottommost_compression_type(DBCompressionType::Zstd);
    let [window_bits, level, strategy, dictionary_bytes] = BOTTOMMOST_ZSTD;
    options.set_bottommost_compression_options(window_bits, level, strategy, dictionary_bytes, true);
    options.set_keep_log_file_num(2);
    options
}

/// Puts merges off while rows come in bulk, or no longer: then what waits is merged in the background.
pub(crate) fn defer_compaction(db: &DB, defer: bool) -> Result<(), rocksdb::Error> {
    let files = if defer { L0_BULK_LOAD_COMPACTION_TRIGGER } else { L0_COMPACTION_TRIGGER };
    db.set_options(&[("level0_file_num_compaction_trigger", &files.to_string())])
}

/// Whether a write would have to wait until background work has caught up.
pub(crate) fn is_write_stopped(db: &DB, bulk_loading: bool) -> bool {
    let property = |name: &str| db.property_int_value(name).ok().flatten().unwrap_or(0);
    let is_stopped = property("rocksdb.is-write-stopped") == 1;
    // After an error nothing ends the stop: a write is not to wait but to hear of it.
    if !is_stopped && !bulk_loading || property("rocksdb.background-errors") > 0 {
        return false;
    }
    if is_stopped {
        return true;
    }
    // Whoever fills the last buffer is held up in the middle of it, and so is a slowed writer. Bulk would always be the one, and waits
    // before.
    let immutable_memtables = property("rocksdb.num-immutable-mem-table");
    immutable_memtables + 1 >= WRITE_BUFFERS_MAX as u64 || property("rocksdb.actual-delayed-write-rate") > 0
}
