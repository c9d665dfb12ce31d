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
const CHUNKS: usize = 2;
/// Blocks that wait for whoever takes them: about one megabyte each, and one more is being read meanwhile.
const BLOCKS: usize = 1;

/// What comes out of a file, in order.
#[derive(Debug)]
pub enum Chunk {
    /// What the file says of itself; always first.
    Header(Box<FileHeader>),
    /// The next rows.
    Rows(Block),
    /// The file is whole and is the one that the manifest names; always last.
    End(FileSummary),
}

/// A file on its way in. Dropping it stops the download.
#[derive(Debug)]
pub struct Incoming {
    chunks: mpsc::Receiver<Result<Chunk, ObjstoreError>>,
    // Ends the task that fetches.
    _stop: tokio_util::sync::DropGuard,
}

impl Incoming {
    /// The next chunk; none: all has come, and the last one was [`Chunk::End`]. After an error nothing more comes.
    pub async fn next(&mut self) -> Result<Option<Chunk>, ObjstoreError> {
        self.chunks.recv().await.transpose()
    }
}

impl Target {
    /// Reads one file of a dump. Rows are checked block by block, the file as a whole only at its end: whoever uses rows
    /// before must be able to take them back.
    ///
    /// A download that breaks off is taken up again where it was.
    pub fn read_file(&self, file: &ManifestFile) -> Incoming {
        let stop = CancellationToken::new();
        let (bytes_to, bytes_from) = mpsc::channel(CHUNKS);
        let (chunks_to, chunks) = mpsc::channel(BLOCKS);
        let fetch = fetch(self.clone(), file.clone(), bytes_to);
        tokio::spawn(stop.clone().run_until_cancelled_owned(fetch));
        let file = file.clone();
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            let whole = decode_at_once(bytes_from, file, chunks_to);
            tokio::spawn(stop.clone().run_until_cancelled_owned(whole));
        } else {
            // Not one of the runtime's threads: those take turns at everything, and each would keep memory for everything.
            let (failure_to, key) = (chunks_to.clone(), file.key.clone());
            let started = std::thread::Builder::new().name("flotilla-dump".to_owned()).spawn(move || {
                let bytes = Bytewise { chunks: bytes_from, left: Bytes::new() };
                let mut emit =
                    |chunk| chunks_to.blocking_send(Ok(chunk)).map_err(|_| ObjstoreError::Cancelled);
                if let Err(error) = decode(bytes, &file, &mut emit) {
                    // Nobody listens any more: fine.
                    let _ = chunks_to.blocking_send(Err(error));
                }
            });
            if let Err(source) = started {
                let _ = failure_to.try_send(Err(ObjstoreError::Local { path: key.into(), source }));
            }
        }
        Incoming { chunks, _stop: stop.drop_guard() }
    }
}

/// On a runtime of one thread (a simulation): another thread would make the order of events a matter of chance. The whole
/// file is in memory then.
async fn decode_at_once(
    mut bytes: mpsc::Receiver<Result<Bytes, ObjstoreError>>,
    file: ManifestFile,
    to: mpsc::Sender<Result<Chunk, ObjstoreError>>,
) {
    let mut all = Gathered::default();
    while let Some(chunk) = bytes.recv().await {
        match chunk {
            Ok(bytes) => all.bytes.extend_from_slice(&bytes),
            Err(error) => all.error = Some(error),
        }
    }
    let mut chunks = Vec::new();
    let decoded = decode(all, &file, &mut |chunk| {
        chunks.push(Ok(chunk));
        Ok(())
    });
    chunks.extend(decoded.err().map(Err));
    for chunk in chunks {
        if to.send(chunk).await.is_err() {
            return;
        }
    }
}

/// Sends an object's bytes on, from wherever the last try broke off.
async fn fetch(target: Target, file: ManifestFile, to: mpsc::Sender<Result<Bytes, ObjstoreError>>) {
    let retries = target.retries();
    let (mut at, mut tries) = (0, 0);
    loop {
        let before = at;
        match fetch_from(&target, &file, &mut at, &to).await {
            Ok(()) => return,
            Err(error) => {
                // What moved on starts counting anew.
                tries = if at > before { 1 } else { tries + 1 };
                if !error.is_retryable() || tries > retries.most {
                    let _ = to.send(Err(error)).await;
                    return;
                }
                tokio::time::sleep(retries.wait(tries)).await;
            }
        }
    }
}

async fn fetch_from(
    target: &Target,
    file: &ManifestFile,
    at: &mut u64,
    to: &mpsc::Sender<Result<Bytes, ObjstoreError>>,
) -> Result<(), ObjstoreError> {
    if *at >= file.length && *at > 0 {
        return Ok(());
    }
    let mut download = target.download(&file.key, *at).await?;
    let promised = download.length().is_none_or(|length| length == file.length.saturating_sub(*at));
    mismatch(file, promised, "its length is not the manifest's")?;
    while let Some(bytes) = download.next().await? {
        *at += bytes.len() as u64;
        if to.send(Ok(bytes)).await.is_err() {
            return Ok(());
        }
    }
    if *at < file.length {
        let what = format!("{} of {} bytes came", at, file.length);
        return Err(ObjstoreError::Mismatch { key: file.key.clone(), what });
    }
    Ok(())
}

fn decode(
    bytes: impl Read,
    file: &ManifestFile,
    emit: &mut impl FnMut(Chunk) -> Result<(), ObjstoreError>,
) -> Result<(), ObjstoreError> {
    let mut reader = DumpReader::new(bytes, &file.key).map_err(cause)?;
    check_header(file, reader.header())?;
    emit(Chunk::Header(Box::new(reader.header().clone())))?;
    while let Some(block) = reader.next_block().map_err(cause)? {
        emit(Chunk::Rows(block))?;
    }
    let summary = reader.summary().cloned().ok_or(ObjstoreError::Cancelled)?;
    check_summary(file, &summary)?;
    emit(Chunk::End(summary))
}

/// What stopped the bytes is told rather than that they stopped.
fn cause(error: DumpError) -> ObjstoreError {
    match error {
        DumpError::Io { source, file } => match source.downcast::<Stopped>() {
            Ok(Stopped(error)) => *error,
            Err(source) => ObjstoreError::Dump(DumpError::Io { file, source }),
        },
        other => ObjstoreError::Dump(other),
    }
}

fn check_header(file: &ManifestFile, header: &FileHeader) -> Result<(), ObjstoreError> {
    let same = (header.gid, header.shard) == (file.gid, file.shard)
        && header.start == file.start
        && header.end == file.end;
    mismatch(file, same, "its header names another group, shard or range than the manifest")
}

fn check_summary(file: &ManifestFile, summary: &FileSummary) -> Result<(), ObjstoreError> {
    let same = summary.blake3 == file.blake3 && summary.length == file.length;
    mismatch(file, same, "its length or digest is not the manifest's")?;
    mismatch(file, summary.sums == file.sums, "its rows are not those that the manifest counts")
}

fn mismatch(file: &ManifestFile, same: bool, what: &str) -> Result<(), ObjstoreError> {
    if same {
        return Ok(());
    }
    Err(ObjstoreError::Replaced { key: file.key.clone(), what: what.to_owned() })
}

/// An error that travels through [`Read`].
#[derive(Debug)]
struct Stopped(Box<ObjstoreError>);

impl std::fmt::Display for Stopped {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Stopped {}

/// Chunks as one stream of bytes.
struct Bytewise {
    chunks: mpsc::Receiver<Result<Bytes, ObjstoreError>>,
    left: Bytes,
}

impl Read for Bytewise {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.left.is_empty() {
            match self.chunks.blocking_recv() {
                None => return Ok(0),
                Some(Ok(bytes)) => self.left = bytes,
                Some(Err(error)) => return Err(io::Error::other(Stopped(Box::new(error)))),
            }
        }
        let bytes = self.left.len().min(out.len());
        self.left.copy_to_slice(&mut out[..bytes]);
        Ok(bytes)
    }
}

/// All that came of a file, and what broke it off.
#[derive(Default)]
struct Gathered {
    bytes: BytesMut,
    error: Option<ObjstoreError>,
}

impl Read for Gathered {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let bytes = self.bytes.len().min(out.len());
        if bytes == 0
            && let Some(error) = self.error.take()
        {
            return Err(io::Error::other(Stopped(Box::new(error))));
        }
        self.bytes.split_to(bytes).copy_to_slice(&mut out[..bytes]);
        Ok(bytes)
    }
}
