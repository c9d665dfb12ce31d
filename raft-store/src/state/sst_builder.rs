//! Builds the SST of a sideloaded command. The leader builds it once, and every replica
//! [ingests](super::ingest_queue) it unchanged.

use std::{fs, io};

use bytes::Bytes;
use flotilla_resources::platform::ScratchFile;
use flotilla_types::EngineError;
use flotilla_types::engine::KvPair;
use rocksdb::SstFileWriter;

use super::tuning;
use crate::rocks::rocks_error_context;

/// Builds an SST from `pairs`, which must be non-empty and in ascending key order.
pub(crate) fn build(pairs: &[KvPair]) -> Result<Bytes, EngineError> {
    // `SstFileWriter` can only write to a path, and fsyncs the file. On Linux, this one is in memory.
    let failed = |error: io::Error| EngineError::new("access the temporary file for an SST", error);
    let file = ScratchFile::create("flotilla-sst").map_err(failed)?;
    let build_error = rocks_error_context("build an SST");
    let options = tuning::sst_writer_options();
    let mut writer = SstFileWriter::create(&options);
    writer.open(file.path()).map_err(&build_error)?;
    pairs.iter().try_for_each(|(key, value)| writer.put(key, value)).map_err(&build_error)?;
    writer.finish().map_err(&build_error)?;
    Ok(fs::read(file.path()).map_err(failed)?.into())
}
