//! The files of a dump and their multipart uploads.

pub use super::generated::dump_file::FileStage;
pub use super::generated::{DumpFile, FileMeta, MultipartUpload, UploadedPart};

impl DumpFile {
    /// Returns the object key of a file, relative to the target's prefix.
    pub fn object_key(directory: &str, gid: u64, shard: u32, file_number: u32) -> String {
        format!("{directory}/g{gid}/s{shard:05}-{file_number:04}.kvd")
    }
}

impl MultipartUpload {
    /// Returns the size of part `number` of a file of `length` bytes.
    pub fn part_length(&self, number: u32, length: u64) -> u64 {
        let before = self.part_bytes.saturating_mul(u64::from(number.saturating_sub(1)));
        length.saturating_sub(before).min(self.part_bytes)
    }
}
