//! Builds the SST of a sideloaded command. The leader builds it once, and every replica
//! [ingests](super::ingest_queue) it unchanged.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;

use bytes::Bytes;
use flotilla_types::EngineError;
use flotilla_types::engine::KvPair;
use rocksdb::SstFileWriter;
use rustix::fs::{MemfdFlags, memfd_create};

use super::tuning;
use crate::rocks::rocks_error_context;

/// Builds an SST from `pairs`, which must be non-empty and in ascending key order.
pub(crate) fn build(pairs: &[KvPair]) -> Result<Bytes, EngineError> {
    // `SstFileWriter` can only write to a path, and fsyncs the file. A memfd keeps that off the disk.
    let failed = |error: io::Error| EngineError::new("access the in-memory file for an SST", error);
    let mut file =
        File::from(memfd_create("flotilla-sst", MemfdFlags::CLOEXEC).map_err(|error| failed(error.into()))?);
    let build_error = rocks_error_context("build an SST");
    let options = tuning::sst_writer_options();
    let mut writer = SstFileWriter::create(&options);
    writer.open(format!("/proc/self/fd/{}", file.as_raw_fd())).map_err(&build_error)?;
    pairs.iter().try_for_each(|(key, value)| writer.put(key, value)).map_err(&build_error)?;
    writer.finish().map_err(&build_error)?;
    let mut sst = Vec::with_capacity(usize::try_from(writer.file_size()).unwrap_or_default());
    file.read_to_end(&mut sst).map_err(failed)?;
    Ok(sst.into())
}
