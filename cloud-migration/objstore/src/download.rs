//! Reads dump files out of a target, checked, without a copy on disk and without the whole in memory.

use std::io::{self, Read};

use bytes::{Buf, Bytes, BytesMut};
use flotilla_dump::{Block, DumpError, DumpReader, FileHeader, FileSummary, ManifestFile};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::error::ObjstoreError;
use crate::target::Target;

/// Chunks that wait for the reader, so that neither side waits for the other. Where they come fast each has up to 400 KiB.
const BYTE_QUEUE_CAPACITY: usize = 2;
/// Blocks that wait for whoever takes them: about one megabyte each, and one more is being read meanwhile.
const BLOCK_QUEUE_CAPACITY: usize = 1;

/// What comes out of a file, in order.
#[derive(Debug)]
pub enum DumpItem {
    /// What the file says of itself; always first.
    Header(Box<FileHeader>),
    /// The next rows.
    Rows(Block),
    /// The file is whole and is the one that the manifest names; always last.
    End(FileSummary),
}

/// A file on its way in. Dropping it stops the download.
#[derive(Debug)]
pub struct DumpStream {
    items: mpsc::Receiver<Result<DumpItem, ObjstoreError>>,
    // Ends the task that fetches.
    _stop: tokio_util::sync::DropGuard,
}

impl DumpStream {
    /// The next chunk; none: all has come, and the last one was [`DumpItem::End`]. After an error nothing more comes.
    pub async fn next(&mut self) -> Result<Option<DumpItem>, ObjstoreError> {
        self.items.recv().await.transpose()
    }
}

impl Target {
    /// Reads one file of a dump. Rows are checked block by block, the file as a whole only at its end: whoever uses rows
    /// before must be able to take them back.
    ///
    /// A download that breaks off is taken up again where it was.
    pub fn read_file(&self, file: &ManifestFile) -> DumpStream {
        let stop = CancellationToken::new();
        let (bytes_tx, bytes_rx) = mpsc::channel(BYTE_QUEUE_CAPACITY);
        let (items_tx, items) = mpsc::channel(BLOCK_QUEUE_CAPACITY);
        let fetch = fetch(self.clone(), file.clone(), bytes_tx);
        tokio::spawn(stop.clone().run_until_cancelled_owned(fetch));
        let file = file.clone();
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            let decoding = decode_in_memory(bytes_rx, file, items_tx);
            tokio::spawn(stop.clone().run_until_cancelled_owned(decoding));
        } else {
            // Not one of the runtime's threads: those take turns at everything, and each would keep memory for everything.
            let (error_tx, key) = (items_tx.clone(), file.key.clone());
            let started = std::thread::Builder::new().name("flotilla-dump".to_owned()).spawn(move || {
                let bytes = ChannelReader { chunks: bytes_rx, pending: Bytes::new() };
                let mut emit =
                    |chunk| items_tx.blocking_send(Ok(chunk)).map_err(|_| ObjstoreError::Cancelled);
                if let Err(error) = decode(bytes, &file, &mut emit) {
                    // Nobody listens any more: fine.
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

/// On a runtime of one thread (a simulation): another thread would make the order of events a matter of chance. The whole
/// file is in memory then.
async fn decode_in_memory(
    mut bytes: mpsc::Receiver<Result<Bytes, ObjstoreError>>,
    file: ManifestFile,
    tx: mpsc::Sender<Result<DumpItem, ObjstoreError>>,
) {
    let mut buffered = BufferedDownload::default();
    while let Some(chunk) = bytes.recv().await {
        match chunk {
            Ok(bytes) => buffered.bytes.extend_from_slice(&bytes),
            Err(error) => buffered.error = Some(error),
        }
    }
    let mut items = Vec::new();
    let decoded = decode(buffered, &file, &mut |chunk| {
        items.push(Ok(chunk));
        Ok(())
    });
    items.extend(decoded.err().map(Err));
    for chunk in items {
        if tx.send(chunk).await.is_err() {
            return;
        }
    }
}

/// Sends an object's bytes on, from wherever the last try broke off.
async fn fetch(target: Target, file: ManifestFile, tx: mpsc::Sender<Result<Bytes, ObjstoreError>>) {
    let retries = target.retries();
    let (mut offset, mut attempts) = (0, 0);
    loop {
        let before = offset;
        match fetch_from(&target, &file, &mut offset, &tx).await {
            Ok(()) => return,
            Err(error) => {
                // What moved on starts counting anew.
                attempts = if offset > before { 1 } else { attempts + 1 };
                if !error.is_retryable() || attempts > retries.retries_max {
                    let _ = tx.send(Err(error)).await;
                    return;
                }
                tokio::time::sleep(retries.delay(attempts)).await;
            }
        }
    }
}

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
    let length_matches = download.length().is_none_or(|length| length == file.length.saturating_sub(*offset));
    ensure_matches(file, length_matches, "its length is not the manifest's")?;
    while let Some(bytes) = download.next().await? {
        *offset += bytes.len() as u64;
        if tx.send(Ok(bytes)).await.is_err() {
            return Ok(());
        }
    }
    if *offset < file.length {
        let detail = format!("{} of {} bytes came", offset, file.length);
        return Err(ObjstoreError::Mismatch { key: file.key.clone(), detail });
    }
    Ok(())
}

fn decode(
    bytes: impl Read,
    file: &ManifestFile,
    emit: &mut impl FnMut(DumpItem) -> Result<(), ObjstoreError>,
) -> Result<(), ObjstoreError> {
    let mut reader = DumpReader::new(bytes, &file.key).map_err(unwrap_download_error)?;
    check_header(file, reader.header())?;
    emit(DumpItem::Header(Box::new(reader.header().clone())))?;
    while let Some(block) = reader.next_block().map_err(unwrap_download_error)? {
        emit(DumpItem::Rows(block))?;
    }
    let summary = reader.summary().cloned().ok_or(ObjstoreError::Cancelled)?;
    check_summary(file, &summary)?;
    emit(DumpItem::End(summary))
}

/// What stopped the bytes is told rather than that they stopped.
fn unwrap_download_error(error: DumpError) -> ObjstoreError {
    match error {
        DumpError::Io { source, file } => match source.downcast::<DownloadError>() {
            Ok(DownloadError(error)) => *error,
            Err(source) => ObjstoreError::Dump(DumpError::Io { file, source }),
        },
        other => ObjstoreError::Dump(other),
    }
}

fn check_header(file: &ManifestFile, header: &FileHeader) -> Result<(), ObjstoreError> {
    let same = (header.gid, header.shard) == (file.gid, file.shard)
        && header.start == file.start
        && header.end == file.end;
    ensure_matches(file, same, "its header names another group, shard or range than the manifest")
}

fn check_summary(file: &ManifestFile, summary: &FileSummary) -> Result<(), ObjstoreError> {
    let same = summary.blake3 == file.blake3 && summary.length == file.length;
    ensure_matches(file, same, "its length or digest is not the manifest's")?;
    ensure_matches(file, summary.sums == file.sums, "its rows are not those that the manifest counts")
}

fn ensure_matches(file: &ManifestFile, same: bool, detail: &str) -> Result<(), ObjstoreError> {
    if same {
        return Ok(());
    }
    Err(ObjstoreError::ManifestMismatch { key: file.key.clone(), detail: detail.to_owned() })
}

/// An error that travels through [`Read`].
#[derive(Debug)]
struct DownloadError(Box<ObjstoreError>);

impl std::fmt::Display for DownloadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for DownloadError {}

/// Chunks as one stream of bytes.
struct ChannelReader {
    chunks: mpsc::Receiver<Result<Bytes, ObjstoreError>>,
    pending: Bytes,
}

impl Read for ChannelReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.pending.is_empty() {
            match self.chunks.blocking_recv() {
                None => return Ok(0),
                Some(Ok(bytes)) => self.pending = bytes,
                Some(Err(error)) => return Err(io::Error::other(DownloadError(Box::new(error)))),
            }
        }
        let bytes = self.pending.len().min(out.len());
        self.pending.copy_to_slice(&mut out[..bytes]);
        Ok(bytes)
    }
}

/// All that came of a file, and what broke it off.
#[derive(Default)]
struct BufferedDownload {
    bytes: BytesMut,
    error: Option<ObjstoreError>,
}

impl Read for BufferedDownload {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.bytes.len().min(out.len());
        if bytes == 0
            && let Some(error) = self.error.take()
        {
            return Err(io::Error::other(DownloadError(Box::new(error))));
        }
        self.bytes.split_to(bytes).copy_to_slice(&mut out[..bytes]);
        Ok(bytes)
    }
}
