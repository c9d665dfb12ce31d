//! A local file that yields only the bytes that were dumped.
//!
//! A part at the store cannot be read back, and its ETag is opaque. Resuming an upload is safe only because
//! no node ever sends a wrong part.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_dump::{Digest, FileHasher};

use super::UploadJob;
use super::body::{CHUNK_BYTES, read};
use super::file_system::{LocalFile, run_blocking};
use crate::cpu_limit::with_cpu_permit;
use crate::error::ObjstoreError;

/// A file whose size and digest were those of its job, and the digests that its parts had at that time.
pub struct CheckedFile<'a> {
    job: &'a UploadJob,
    file: Arc<dyn LocalFile>,
    part_bytes: u64,
    parts: Vec<Digest>,
}

impl<'a> CheckedFile<'a> {
    /// Reads the whole file and compares it with `job`.
    pub async fn open(
        file: Arc<dyn LocalFile>,
        job: &'a UploadJob,
        part_bytes: u64,
    ) -> Result<Self, ObjstoreError> {
        let size = file.size().map_err(|source| read_error(job, source))?;
        if size != job.length {
            let detail = format!("the size is {size} bytes, expected {}", job.length);
            return Err(ObjstoreError::LocalCorrupt { path: job.path.clone(), detail });
        }
        let hashed = file.clone();
        let digests = run_blocking(move || with_cpu_permit(|| hash(&*hashed, size, part_bytes))).await;
        let (whole, parts) =
            digests.ok_or(ObjstoreError::Cancelled)?.map_err(|source| read_error(job, source))?;
        check_digest(job, whole, job.blake3)?;
        Ok(Self { job, file, part_bytes, parts })
    }

    /// Returns the number of parts. An empty file has one.
    pub fn part_count(&self) -> u32 {
        u32::try_from(self.parts.len()).unwrap_or(u32::MAX)
    }

    /// Returns the size in bytes of part `number`, counted from 1.
    pub fn part_length(&self, number: u32) -> u64 {
        self.job.length.saturating_sub(self.part_offset(number)).min(self.part_bytes)
    }

    fn part_offset(&self, number: u32) -> u64 {
        self.part_bytes.saturating_mul(u64::from(number.saturating_sub(1)))
    }

    /// Reads part `number`, and checks that it has not changed.
    pub async fn read_part(&self, number: u32) -> Result<Bytes, ObjstoreError> {
        let bytes =
            read(self.file.clone(), self.part_offset(number), self.part_length(number) as usize).await;
        let bytes = bytes.map_err(|source| read_error(self.job, source))?;
        let hashed = bytes.clone();
        let digest = run_blocking(move || Digest::of(&hashed)).await.ok_or(ObjstoreError::Cancelled)?;
        check_digest(self.job, digest, self.parts[number as usize - 1])?;
        Ok(bytes)
    }
}

/// Returns the digests of the file and of its parts.
fn hash(file: &dyn LocalFile, size: u64, part_bytes: u64) -> io::Result<(Digest, Vec<Digest>)> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut whole = FileHasher::default();
    let mut parts = Vec::new();
    for start in (0..size.max(1)).step_by(part_bytes as usize) {
        let end = size.min(start.saturating_add(part_bytes));
        let mut part = FileHasher::default();
        for offset in (start..end).step_by(CHUNK_BYTES) {
            let chunk = &mut buffer[..CHUNK_BYTES.min((end - offset) as usize)];
            file.read_exact_at(chunk, offset)?;
            whole.update(chunk);
            part.update(chunk);
        }
        parts.push(part.digest());
    }
    Ok((whole.digest(), parts))
}

fn read_error(job: &UploadJob, source: io::Error) -> ObjstoreError {
    ObjstoreError::Local { path: job.path.clone(), source }
}

/// Reports the job's file as corrupt unless the digests are equal.
pub fn check_digest(job: &UploadJob, actual: Digest, expected: Digest) -> Result<(), ObjstoreError> {
    if actual == expected {
        return Ok(());
    }
    let detail = "the BLAKE3 digest has changed since the file was written".to_owned();
    Err(ObjstoreError::LocalCorrupt { path: job.path.clone(), detail })
}
