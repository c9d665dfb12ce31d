//! Streams dump files from a target, verifying them on the fly, without a copy on disk.
//!
//! ```text
//!   fetch task -- bytes --> decoder thread -- DumpItems --> DumpStream
//! ```
//!
//! Both channels are bounded, so a slow consumer slows down the download.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use flotilla_dump::{Block, DumpError, DumpReader, FileHeader, FileSummary, ManifestFile};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::encryption::{DecryptingReader, HEADER_BYTES, Keyring};
use crate::error::ObjstoreError;
use crate::target::Target;

/// The number of HTTP body chunks (up to 400 KiB each) queued for the decoder, so that downloading and
/// decoding overlap.
const BYTE_QUEUE_CAPACITY: usize = 2;
/// The number of decoded blocks (about 1 MiB each) queued for the consumer while the next one is decoded.
const BLOCK_QUEUE_CAPACITY: usize = 1;

/// An item of a [`DumpStream`]: one `Header`, any number of `Rows`, then one `End`.
#[derive(Debug)]
pub enum DumpItem {
    /// The file header.
    Header(Box<FileHeader>),
    /// The next block of rows. Its checksum has been verified.
    Rows(Block),
    /// The end of the file. Its length, digest and row checksums match the manifest.
    End(FileSummary),
}

/// A dump file that is being downloaded and decoded. Dropping the stream cancels the download.
#[derive(Debug)]
pub struct DumpStream {
    items: mpsc::Receiver<Result<DumpItem, ObjstoreError>>,
    // Cancels the fetch task on drop.
    _stop: tokio_util::sync::DropGuard,
}

impl DumpStream {
    /// Returns the next item, or `None` after [`DumpItem::End`] or an error.
    ///
    /// # Errors
    /// * [`ObjstoreError::NotFound`] if the object does not exist.
    /// * [`ObjstoreError::Key`] or [`ObjstoreError::NotAuthentic`] if it cannot be decrypted.
    /// * [`ObjstoreError::Dump`] if the file is corrupt or has an unsupported format.
    /// * [`ObjstoreError::ManifestMismatch`] if the file differs from its manifest entry.
    /// * [`ObjstoreError::Mismatch`] if the download keeps ending before the expected length.
    /// * [`ObjstoreError::Local`] if the decoder thread cannot be spawned.
    /// * Any error of [`Backend::download`](crate::Backend::download) that retries did not resolve.
    pub async fn next(&mut self) -> Result<Option<DumpItem>, ObjstoreError> {
        self.items.recv().await.transpose()
    }
}

impl Target {
    /// Starts to download and decode one dump file. Must be called within a Tokio runtime.
    ///
    /// Each block is verified before it is returned, but the digest of the whole file can be checked only at
    /// the end. A caller that uses rows before [`DumpItem::End`] must be able to roll them back.
    ///
    /// An interrupted download resumes from the last byte received.
    pub fn read_file(&self, file: &ManifestFile) -> DumpStream {
        let stop = CancellationToken::new();
        let (bytes_tx, mut bytes_rx) = mpsc::channel(BYTE_QUEUE_CAPACITY);
        let (items_tx, items) = mpsc::channel(BLOCK_QUEUE_CAPACITY);
        let fetch = fetch(self.clone(), file.clone(), bytes_tx);
        tokio::spawn(stop.clone().run_until_cancelled_owned(fetch));
        let file = file.clone();
        let keys = self.keys().clone();
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            let decoding = decode_in_memory(bytes_rx, keys, file, items_tx);
            tokio::spawn(stop.clone().run_until_cancelled_owned(decoding));
        } else {
            // Decode on a dedicated thread. Tokio's threads are shared by all kinds of work, so each of them
            // would end up retaining allocator memory for the decoder's buffers.
            let error_tx = items_tx.clone();
            let key = file.key.clone();
            let started = std::thread::Builder::new().name("flotilla-dump".to_owned()).spawn(move || {
                let chunks = std::iter::from_fn(move || bytes_rx.blocking_recv());
                let mut emit = |item| items_tx.blocking_send(Ok(item)).map_err(|_| ObjstoreError::Cancelled);
                if let Err(error) = decode(chunks, &keys, &file, &mut emit) {
                    // The send fails only if the stream was dropped, and then the error is of no interest.
                    let _ = items_tx.blocking_send(Err(error));
                }
            });
            if let Err(source) = started {
                let _ = error_tx.try_send(Err(ObjstoreError::Local { path: key.into(), source }));
            }
        }
        DumpStream { items, _stop: stop.drop_guard() }
    }
}

/// Buffers the whole file in memory and then decodes it. Used on a current-thread runtime (the simulator),
/// where a decoder thread would make the order of events nondeterministic.
async fn decode_in_memory(
    mut bytes: mpsc::Receiver<Result<Bytes, ObjstoreError>>,
    keys: Keyring,
    file: ManifestFile,
    tx: mpsc::Sender<Result<DumpItem, ObjstoreError>>,
) {
    let mut chunks = Vec::new();
    while let Some(chunk) = bytes.recv().await {
        chunks.push(chunk);
    }
    let mut items = Vec::new();
    let decoded = decode(chunks.into_iter(), &keys, &file, &mut |item| {
        items.push(Ok(item));
        Ok(())
    });
    items.extend(decoded.err().map(Err));
    for item in items {
        if tx.send(item).await.is_err() {
            return;
        }
    }
}

/// Downloads `file` into `tx`, resuming at the current offset after each retryable error.
async fn fetch(target: Target, file: ManifestFile, tx: mpsc::Sender<Result<Bytes, ObjstoreError>>) {
    let mut retries = target.retries().start();
    let mut offset = 0;
    loop {
        let before = offset;
        let Err(error) = fetch_from(&target, &file, &mut offset, &tx).await else { return };
        if offset > before {
            retries = target.retries().start();
        }
        let Some(delay) = retries.next_delay(&error) else {
            let _ = tx.send(Err(error)).await;
            return;
        };
        tokio::time::sleep(delay).await;
    }
}

/// Makes one download attempt, starting at `offset` and advancing it.
async fn fetch_from(
    target: &Target,
    file: &ManifestFile,
    offset: &mut u64,
    tx: &mpsc::Sender<Result<Bytes, ObjstoreError>>,
) -> Result<(), ObjstoreError> {
    if *offset >= file.length && *offset > 0 {
        return Ok(());
    }
    let mut download = target.download(&file.key, *offset).await?;
    let length_matches = download.length() == file.length.saturating_sub(*offset);
    ensure_matches(file, length_matches, "the object size does not match the manifest")?;
    while let Some(bytes) = download.next().await? {
        *offset += bytes.len() as u64;
        if tx.send(Ok(bytes)).await.is_err() {
            return Ok(());
        }
    }
    if *offset < file.length {
        let detail = format!("the download ended after {} of {} bytes", offset, file.length);
        return Err(ObjstoreError::Mismatch { key: file.key.clone(), detail });
    }
    Ok(())
}

fn decode(
    chunks: impl Iterator<Item = Result<Bytes, ObjstoreError>>,
    keys: &Keyring,
    file: &ManifestFile,
    emit: &mut impl FnMut(DumpItem) -> Result<(), ObjstoreError>,
) -> Result<(), ObjstoreError> {
    let read_error = |source: io::Error| ObjstoreError::from_io(&file.key, source);
    let mut bytes = ChunkReader { chunks, pending: Bytes::new() };
    let mut header = Vec::new();
    bytes.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header).map_err(read_error)?;
    let stored = Read::chain(header.as_slice(), bytes);
    if let Err(error) = DecryptingReader::new(header.as_slice(), keys, &file.key) {
        // A node that reads a file for another has not decrypted the manifest, and may really lack the key.
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(stored).map_err(read_error)?;
        let is_intact = *hasher.finalize().as_bytes() == file.blake3.0;
        ensure_matches(file, is_intact, "the header is damaged, and the digest does not match the manifest")?;
        return Err(read_error(error));
    }
    let mut content = DecryptingReader::new(stored, keys, &file.key).map_err(read_error)?;
    let mut reader = DumpReader::new(&mut content, &file.key).map_err(unwrap_download_error)?;
    check_header(file, reader.header())?;
    emit(DumpItem::Header(Box::new(reader.header().clone())))?;
    while let Some(block) = reader.next_block().map_err(unwrap_download_error)? {
        emit(DumpItem::Rows(block))?;
    }
    let summary = reader.summary().cloned().ok_or(ObjstoreError::Cancelled)?;
    drop(reader);
    let summary = content.finish(summary);
    check_summary(file, &summary)?;
    emit(DumpItem::End(summary))
}

/// Recovers the download error that [`Read`] wrapped in an I/O error, so that callers see the root cause.
fn unwrap_download_error(error: DumpError) -> ObjstoreError {
    match error {
        DumpError::Io { source, file } => ObjstoreError::from_io(&file, source),
        other => ObjstoreError::Dump(other),
    }
}

fn check_header(file: &ManifestFile, header: &FileHeader) -> Result<(), ObjstoreError> {
    let same = (header.gid, header.shard) == (file.gid, file.shard)
        && header.start == file.start
        && header.end == file.end;
    ensure_matches(file, same, "the group, shard or key range in the header does not match the manifest")
}

fn check_summary(file: &ManifestFile, summary: &FileSummary) -> Result<(), ObjstoreError> {
    let same = summary.blake3 == file.blake3 && summary.length == file.length;
    ensure_matches(file, same, "the file size or digest does not match the manifest")?;
    ensure_matches(file, summary.sums == file.sums, "the row counts or checksums do not match the manifest")
}

fn ensure_matches(file: &ManifestFile, same: bool, detail: &str) -> Result<(), ObjstoreError> {
    if same {
        return Ok(());
    }
    Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail: detail.to_owned() })
}

/// Adapts the chunks of a download, and the error that may end them, to [`Read`].
struct ChunkReader<I> {
    chunks: I,
    pending: Bytes,
}

impl<I: Iterator<Item = Result<Bytes, ObjstoreError>>> Read for ChunkReader<I> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.pending.is_empty() {
            match self.chunks.next() {
                None => return Ok(0),
                Some(Ok(bytes)) => self.pending = bytes,
                Some(Err(error)) => return Err(io::Error::other(error)),
            }
        }
        let bytes = self.pending.len().min(out.len());
        self.pending.copy_to_slice(&mut out[..bytes]);
        Ok(bytes)
    }
}
