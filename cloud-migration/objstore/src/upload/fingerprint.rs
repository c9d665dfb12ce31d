//! Hashes a local file in one pass, concurrently with its upload.
//!
//! The MD5 of each part gives the `Content-MD5` header and the expected ETags. The BLAKE3 digest of the whole
//! file shows whether the file has changed on disk since it was dumped.

use std::path::PathBuf;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use flotilla_dump::{Digest as Blake3, FileHasher};
use futures::FutureExt;
use md5::{Digest, Md5};
use tokio::sync::watch;

use super::UploadJob;
use super::file_system::{LocalFile, run_blocking};
use crate::cpu_limit::with_cpu_permit;
use crate::error::ObjstoreError;

const BUFFER_BYTES: usize = 256 << 10;

/// A handle to the background hashing of one file. The part MD5s become available in order, followed by the
/// [`Fingerprint`]. Clones share the results.
#[derive(Clone, Debug)]
pub struct BackgroundHasher {
    path: PathBuf,
    progress: watch::Receiver<HashProgress>,
}

/// The part MD5s computed so far, and the final result once hashing has ended.
#[derive(Default, Debug)]
struct HashProgress {
    parts: Vec<[u8; 16]>,
    result: Option<Result<Arc<Fingerprint>, Arc<std::io::Error>>>,
}

/// The BLAKE3 digest of a file and the MD5 of each of its parts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fingerprint {
    blake3: Blake3,
    parts: Vec<[u8; 16]>,
}

impl BackgroundHasher {
    /// Checks the file's size and starts to hash it on a blocking thread. Hashing stops early if all handles
    /// are dropped.
    pub fn start(file: Arc<dyn LocalFile>, job: &UploadJob, part_bytes: u64) -> Result<Self, ObjstoreError> {
        let size = file.size().map_err(|source| ObjstoreError::Local { path: job.path.clone(), source })?;
        if size != job.length {
            let detail = format!("the size is {size} bytes, expected {}", job.length);
            return Err(ObjstoreError::LocalCorrupt { path: job.path.clone(), detail });
        }
        let (tx, progress) = watch::channel(HashProgress::default());
        let read = run_blocking(move || {
            let read = with_cpu_permit(|| Fingerprint::compute(&*file, size, part_bytes, &tx));
            if let Some(whole) = read.transpose() {
                tx.send_modify(|progress| progress.result = Some(whole.map(Arc::new).map_err(Arc::new)));
            }
        });
        // One poll spawns the blocking task, which keeps running after the future is dropped. On a
        // current-thread runtime, that poll hashes the whole file inline.
        let _ = read.now_or_never();
        Ok(Self { path: job.path.clone(), progress })
    }

    /// Waits for the MD5 of part `number`, counted from 1.
    pub async fn part_md5(&self, number: u32) -> Result<[u8; 16], ObjstoreError> {
        let index = (number as usize).saturating_sub(1);
        let found = |progress: &HashProgress| match (progress.parts.get(index), &progress.result) {
            (Some(part), _) => Some(Ok(*part)),
            (None, Some(Err(source))) => Some(Err(Some(source.clone()))),
            (None, Some(Ok(_))) => Some(Err(None)),
            (None, None) => None,
        };
        self.wait_for(found).await?.map_err(|source| match source {
            Some(source) => self.read_error(&source),
            None => ObjstoreError::LocalCorrupt {
                path: self.path.clone(),
                detail: format!("the file ends before part {number}"),
            },
        })
    }

    /// Waits until the whole file has been hashed.
    pub async fn fingerprint(&self) -> Result<Arc<Fingerprint>, ObjstoreError> {
        self.wait_for(|progress| progress.result.clone()).await?.map_err(|source| self.read_error(&source))
    }

    /// Returns true if `etag` equals the MD5 of part `number`.
    pub async fn matches_part_etag(&self, number: u32, etag: &str) -> Result<bool, ObjstoreError> {
        Ok(unquote_etag(etag) == hex::encode(self.part_md5(number).await?))
    }

    async fn wait_for<T>(&self, extract: impl Fn(&HashProgress) -> Option<T>) -> Result<T, ObjstoreError> {
        let mut progress = self.progress.clone();
        let ready = progress.wait_for(|progress| extract(progress).is_some()).await;
        // The sender is dropped without a result only when the process is shutting down.
        ready.ok().and_then(|progress| extract(&progress)).ok_or(ObjstoreError::Cancelled)
    }

    fn read_error(&self, source: &std::io::Error) -> ObjstoreError {
        let source = std::io::Error::new(source.kind(), source.to_string());
        ObjstoreError::Local { path: self.path.clone(), source }
    }
}

impl Fingerprint {
    /// Hashes the file and publishes each part's MD5 to `tx`. Returns `None` if all receivers were dropped.
    fn compute(
        file: &dyn LocalFile,
        size: u64,
        part_bytes: u64,
        tx: &watch::Sender<HashProgress>,
    ) -> std::io::Result<Option<Self>> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut whole = FileHasher::default();
        let mut part = Md5::new();
        let mut length = 0;
        let mut in_part = 0;
        let publish_part = |part: Md5| tx.send_modify(|progress| progress.parts.push(part.finalize().into()));
        while length < size {
            if tx.is_closed() {
                return Ok(None);
            }
            let remaining = (part_bytes - in_part).min(size - length);
            let read = usize::try_from(remaining).unwrap_or(BUFFER_BYTES).min(BUFFER_BYTES);
            file.read_exact_at(&mut buffer[..read], length)?;
            whole.update(&buffer[..read]);
            part.update(&buffer[..read]);
            length += read as u64;
            in_part += read as u64;
            if in_part == part_bytes {
                publish_part(std::mem::take(&mut part));
                in_part = 0;
            }
        }
        // An empty file is one empty part.
        if in_part > 0 || size == 0 {
            publish_part(part);
        }
        let parts = tx.borrow().parts.clone();
        Ok(Some(Self { blake3: whole.digest(), parts }))
    }

    /// Checks the BLAKE3 digest against the one recorded when the file was dumped.
    pub fn check(&self, job: &UploadJob) -> Result<(), ObjstoreError> {
        if self.blake3 == job.blake3 {
            return Ok(());
        }
        let detail = "the BLAKE3 digest has changed since the file was written".to_owned();
        Err(ObjstoreError::LocalCorrupt { path: job.path.clone(), detail })
    }

    /// Returns true if `etag` is this file's multipart ETag or, for a file of one part, its plain MD5.
    pub fn matches_object_etag(&self, etag: &str) -> bool {
        let etag = unquote_etag(etag);
        etag == self.multipart_etag() || (self.parts.len() == 1 && etag == hex::encode(self.parts[0]))
    }

    /// Returns the ETag that S3 gives a multipart object: the MD5 of the concatenated part MD5s, a hyphen and
    /// the part count.
    pub fn multipart_etag(&self) -> String {
        let mut digest = Md5::new();
        self.parts.iter().for_each(|part| digest.update(part));
        let digest: [u8; 16] = digest.finalize().into();
        format!("{}-{}", hex::encode(digest), self.parts.len())
    }
}

/// Strips the quotes from an ETag. Some stores send them and others do not.
pub fn unquote_etag(etag: &str) -> &str {
    etag.trim_matches('"')
}

/// Returns the value of the `Content-MD5` header for a digest.
pub fn content_md5(digest: &[u8; 16]) -> String {
    BASE64_STANDARD.encode(digest)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::file_system::{LocalFiles, SystemFiles};
    use super::*;

    fn job(path: &Path, content: &[u8]) -> UploadJob {
        std::fs::write(path, content).unwrap();
        let length = content.len() as u64;
        let blake3 = Blake3::of(content);
        UploadJob { key: String::new(), path: path.to_owned(), length, blake3, resume: None }
    }

    async fn assert_known_digests(path: &Path) {
        let begin = |job: &UploadJob, part_bytes| {
            BackgroundHasher::start(SystemFiles.open(&job.path).unwrap(), job, part_bytes)
        };
        let empty = begin(&job(path, b""), 5).unwrap();
        assert!(
            empty.fingerprint().await.unwrap().matches_object_etag("\"d41d8cd98f00b204e9800998ecf8427e\"")
        );
        assert_eq!(content_md5(&empty.part_md5(1).await.unwrap()), "1B2M2Y8AsgTpgAmY7PhCfg==");
        assert_eq!(empty.part_md5(2).await.unwrap_err().code(), "local_damaged");
        // The parts are "hello", " worl" and "d". The expected digests are from md5sum(1).
        let mut hello = job(path, b"hello world");
        let three = begin(&hello, 5).unwrap();
        assert!(three.matches_part_etag(1, "5d41402abc4b2a76b9719d911017c592").await.unwrap());
        assert!(!three.matches_part_etag(2, "5d41402abc4b2a76b9719d911017c592").await.unwrap());
        assert!(three.matches_part_etag(4, "").await.is_err());
        let three = three.fingerprint().await.unwrap();
        assert!(
            three.matches_object_etag(&format!("\"{}\"", three.multipart_etag()))
                && three.multipart_etag().ends_with("-3")
        );
        let whole = begin(&hello, 11).unwrap().fingerprint().await.unwrap();
        assert!(whole.matches_object_etag("5eb63bbbe01eeed093cb22bb8f5acdc3"));
        whole.check(&hello).unwrap();
        hello.blake3 = Blake3::of(b"hello word");
        assert_eq!(whole.check(&hello).unwrap_err().code(), "local_damaged");
        hello.length += 1;
        assert_eq!(begin(&hello, 5).unwrap_err().code(), "local_damaged");
    }

    #[tokio::test]
    async fn digests_match_known_values_on_current_thread() {
        let dir = tempfile::tempdir().unwrap();
        assert_known_digests(&dir.path().join("f")).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn digests_match_known_values_on_multi_thread() {
        let dir = tempfile::tempdir().unwrap();
        assert_known_digests(&dir.path().join("f")).await;
    }
}
