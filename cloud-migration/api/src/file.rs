//! The files of a dump and their multipart uploads.

/// One file of a dump, which holds a range of one shard's rows. The controller stores it separately from the
/// job.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct DumpFile {
    /// The file's index in the job, from 0, in planning order.
    #[prost(uint32, tag = "1")]
    pub index: u32,
    /// The group that the file is read from.
    #[prost(uint64, tag = "2")]
    pub gid: u64,
    /// The shard that the rows belong to.
    #[prost(uint32, tag = "3")]
    pub shard: u32,
    /// The file's number within the shard, from 0.
    #[prost(uint32, tag = "4")]
    pub file_number: u32,
    /// The inclusive start position, in the dump's own encoding. Empty means the start of the shard.
    #[prost(bytes = "bytes", tag = "5")]
    pub begin: bytes::Bytes,
    /// The exclusive end position. Empty means the end of the shard.
    #[prost(bytes = "bytes", tag = "6")]
    pub end: bytes::Bytes,
    /// The planner's estimate of the uncompressed size of the rows.
    #[prost(uint64, tag = "7")]
    pub planned_bytes: u64,
    /// The file's progress.
    #[prost(enumeration = "FileStage", tag = "8")]
    pub stage: i32,
    /// The object key, relative to the target's prefix.
    #[prost(string, tag = "9")]
    pub key: String,
    /// The file's size and checksums. Absent until it is dumped. Dumping it again, on any replica, must give
    /// the same values.
    #[prost(message, optional, tag = "10")]
    pub meta: Option<FileMeta>,
    /// The multipart upload. Absent until it starts, and for a file that is uploaded in a single request.
    #[prost(message, optional, tag = "11")]
    pub upload: Option<MultipartUpload>,
    /// The ETag that the object store returned for the complete object. Empty until then.
    #[prost(string, tag = "12")]
    pub etag: String,
    /// The assignment under which the file was last dumped, or 0 if it never was. Only that worker has it on
    /// disk.
    #[prost(uint32, tag = "13")]
    pub dump_assignment: u32,
}

/// The progress of a dump file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum FileStage {
    /// The file's range is fixed.
    Planned = 0,
    /// The file has been dumped at least once, so its size and checksums are known.
    Dumped = 1,
    /// The file is in the object store with the expected ETag.
    Done = 2,
}

/// The size and checksums of a dumped file.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct FileMeta {
    /// The file size in bytes.
    #[prost(uint64, tag = "1")]
    pub length: u64,
    /// The number of rows.
    #[prost(uint64, tag = "2")]
    pub rows: u64,
    /// The uncompressed size of the rows.
    #[prost(uint64, tag = "3")]
    pub raw_bytes: u64,
    /// The 16-byte MD5 of the whole file, used only to check ETags. May be empty.
    #[prost(bytes = "bytes", tag = "4")]
    pub md5: bytes::Bytes,
    /// The 32-byte BLAKE3 hash of the whole file.
    #[prost(bytes = "bytes", tag = "5")]
    pub blake3: bytes::Bytes,
    /// The order-independent checksum of the rows, as stored in the file's footer.
    #[prost(bytes = "bytes", tag = "6")]
    pub row_checksum: bytes::Bytes,
}

/// The S3 multipart upload of one file.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct MultipartUpload {
    /// The upload id that the object store assigned.
    #[prost(string, tag = "1")]
    pub id: String,
    /// The size of every part except the last.
    #[prost(uint64, tag = "2")]
    pub part_bytes: u64,
    /// The total number of parts.
    #[prost(uint32, tag = "3")]
    pub parts: u32,
    /// The number of parts recorded as uploaded.
    #[prost(uint32, tag = "4")]
    pub parts_done: u32,
}

/// One uploaded part. The controller stores it separately from the file.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct UploadedPart {
    /// The part number, from 1.
    #[prost(uint32, tag = "1")]
    pub number: u32,
    /// The ETag that the object store returned for the part, verbatim.
    #[prost(string, tag = "2")]
    pub etag: String,
}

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
