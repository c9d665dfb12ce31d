//! A directory as a target: `file:///path`, usually a mount that all nodes share.
//!
//! An object is a file whose path below the directory is its key, so a dump can be copied between a bucket
//! and a directory with ordinary tools.
//!
//! # Invariants
//!
//! * A file is written as `<name>.<16 hex digits>.partial`, fsynced and then renamed, and the directories
//!   that lead to it are fsynced too. A file under its final name is therefore complete and durable.
//! * A partial file plays the part of an incomplete multipart upload: it is listed and aborted as one, and
//!   the hex digits are its upload id. It is never resumed, so an interrupted backup repeats the files that
//!   were in flight and keeps the finished ones.
//! * Callers delete what a listing returns, so a listing contains only files that are named like those of a
//!   dump. Symbolic links below the directory are never followed.
//! * New files and directories are private to their owner. In a setgid directory, which is how Unix shares
//!   one with a group, they also get that directory's group permissions.
//! * Every operation resolves the directory again and checks it against the allowed roots.
//! * A mount may hang, so all I/O runs on the blocking pool, with a timeout and a bound on the threads.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flotilla_dump::{MANIFEST_NAME, PLAN_NAME};
use futures::{StreamExt, stream};
use tokio::sync::Semaphore;

use super::{Backend, Download, ListedObject, ListedUpload, ObjectMeta, StoredBytes, WriteMode};
use crate::error::ObjstoreError;
use crate::upload::{OpenUpload, UploadedObject};

/// Bounds the threads of this process that a hanging mount can block.
static THREADS: Semaphore = Semaphore::const_new(32);
/// The size of one read of a download.
const READ_BYTES: u64 = 256 << 10;
/// How many levels of subdirectories a listing visits. A dump has two.
const LIST_DEPTH_MAX: usize = 6;
const PARTIAL_SUFFIX: &str = ".partial";

/// The files below one directory. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Directory {
    path: PathBuf,
    /// The directories that `path` must be in. `None` allows any.
    roots: Option<Arc<[PathBuf]>>,
    timeout: Duration,
}

impl Directory {
    pub fn new(path: PathBuf, roots: Option<Arc<[PathBuf]>>, timeout: Duration) -> Self {
        Self { path, roots, timeout }
    }

    /// Runs blocking `work` on the file `key`. `verb` describes it in errors, as in "cannot *write* FILE".
    pub async fn run<T: Send + 'static>(
        &self,
        verb: &'static str,
        key: &str,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, ObjstoreError> {
        let blocking = async {
            let permit = THREADS.acquire().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            task.await.unwrap_or_else(|_| Err(io::Error::other("the runtime is shutting down")))
        };
        let result = tokio::time::timeout(self.timeout, blocking).await.unwrap_or_else(|_| {
            let message = format!("the file system did not respond within {:?}", self.timeout);
            Err(io::Error::new(ErrorKind::TimedOut, message))
        });
        result.map_err(|source| match source.downcast::<ObjstoreError>() {
            Ok(error) => error,
            Err(source) => ObjstoreError::Directory { verb, path: self.path.join(key), source },
        })
    }

    /// Like [`Self::run`], but checks the directory first. `work` receives the resolved directory and file.
    async fn run_at<T: Send + 'static>(
        &self,
        verb: &'static str,
        key: &str,
        work: impl FnOnce(&Path, PathBuf) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ObjstoreError> {
        let this = self.clone();
        let relative = PathBuf::from(key);
        self.run(verb, key, move || {
            let root = this.resolve().map_err(io::Error::other)?;
            work(&root, join_without_links(&root, &relative)?)
        })
        .await
    }

    /// Returns the directory without symbolic links, if it may be used.
    fn resolve(&self) -> Result<PathBuf, ObjstoreError> {
        let resolve_at = |existing: &Path| {
            let rest = self.path.strip_prefix(existing).ok()?;
            Some(existing.canonicalize().ok()?.components().chain(rest.components()).collect::<PathBuf>())
        };
        let resolved = self.path.ancestors().find_map(resolve_at).unwrap_or_else(|| self.path.clone());
        // A root must exist. Otherwise a backup could silently go to the local disk, in place of a mount.
        let contains = |root: &PathBuf| root.canonicalize().is_ok_and(|root| resolved.starts_with(root));
        if let Some(roots) = self.roots.as_ref().filter(|roots| !roots.iter().any(contains)) {
            let roots: Vec<_> = roots.iter().map(|root| root.display().to_string()).collect();
            return Err(ObjstoreError::Invalid(format!(
                "{} is not inside an existing directory that the node allows for backups (it allows {}); \
                 choose another path, or start every node with --backup-dirs DIR",
                self.path.display(),
                if roots.is_empty() { "none".to_owned() } else { roots.join(", ") }
            )));
        }
        if let Some(data_dir) = resolved.ancestors().find(|dir| is_data_dir(dir)) {
            return Err(ObjstoreError::Invalid(format!(
                "{} is the data directory of a node, and a backup in it would be lost together with the \
                 node; choose a path outside it",
                data_dir.display()
            )));
        }
        Ok(resolved)
    }

    /// Starts to write the file `key`.
    pub async fn create(&self, key: &str) -> Result<PartialFile, ObjstoreError> {
        self.run_at("write", key, PartialFile::create).await
    }

    async fn list(&self, prefix: &str, count: usize) -> Result<Vec<(String, u64)>, ObjstoreError> {
        let dir = prefix.rsplit_once('/').map_or("", |(dir, _)| dir);
        let prefix = prefix.to_owned();
        self.run_at("list", dir, move |root, dir| {
            let mut found = Vec::new();
            ignore_missing(walk(root, &dir, &prefix, LIST_DEPTH_MAX, count, &mut found))?;
            found.sort();
            Ok(found)
        })
        .await
    }
}

#[async_trait]
impl Backend for Directory {
    async fn put_stored(&self, key: &str, bytes: StoredBytes, mode: WriteMode) -> Result<(), ObjstoreError> {
        let write = move |root: &Path, path| {
            let mut partial = PartialFile::create(root, path)?;
            partial.write(&bytes.0)?;
            partial.publish(mode)
        };
        match self.run_at("write", key, write).await {
            Err(ObjstoreError::Directory { source, .. })
                if mode == WriteMode::CreateOnly && source.kind() == ErrorKind::AlreadyExists =>
            {
                Err(ObjstoreError::Exists { key: key.to_owned() })
            }
            other => other,
        }
    }

    async fn put_file(&self, upload: OpenUpload<'_>) -> Result<UploadedObject, ObjstoreError> {
        upload.copy_to(self).await
    }

    async fn download(&self, key: &str, from: u64) -> Result<Download, ObjstoreError> {
        let open = |_: &Path, path: PathBuf| {
            regular_file_length(&path)?.map(|length| Ok((Arc::new(File::open(&path)?), length))).transpose()
        };
        let opened = self.run_at("read", key, open).await?;
        let (file, end) = opened.ok_or_else(|| ObjstoreError::NotFound { key: key.to_owned() })?;
        let directory = self.clone();
        let key = key.to_owned();
        let chunks = stream::try_unfold(from, move |offset| {
            let file = file.clone();
            let directory = directory.clone();
            let key = key.clone();
            let length = READ_BYTES.min(end.saturating_sub(offset));
            let read = move || {
                let mut chunk = vec![0; length as usize];
                file.read_exact_at(&mut chunk, offset).map(|()| Some((Bytes::from(chunk), offset + length)))
            };
            async move { if length == 0 { Ok(None) } else { directory.run("read", &key, read).await } }
        });
        Ok(Download { length: end.saturating_sub(from), chunks: chunks.boxed() })
    }

    async fn head(&self, key: &str) -> Result<Option<ObjectMeta>, ObjstoreError> {
        let length = self.run_at("read", key, |_, path| regular_file_length(&path)).await?;
        Ok(length.map(|length| ObjectMeta { length, etag: String::new() }))
    }

    async fn sync(&self, key: &str) -> Result<(), ObjstoreError> {
        self.run_at("write", key, |root, path| sync_parents(root, &path)).await
    }

    /// Also deletes the subdirectories that this leaves empty.
    async fn delete(&self, key: &str) -> Result<(), ObjstoreError> {
        self.run_at("delete", key, |root, path| {
            ignore_missing(fs::remove_file(&path))?;
            for dir in path.ancestors().skip(1) {
                if dir == root || fs::remove_dir(dir).is_err() {
                    // The deletion of a manifest must be durable before the files that it lists are deleted.
                    return ignore_missing(sync_dir(dir)).map(drop);
                }
            }
            Ok(())
        })
        .await
    }

    async fn remove_if_empty(&self) {
        let _ = self.run_at("delete", "", |root, _| fs::remove_dir(root)).await;
    }

    async fn abort_upload(&self, key: &str, upload: &str) -> Result<(), ObjstoreError> {
        self.delete(&format!("{key}.{upload}{PARTIAL_SUFFIX}")).await
    }

    async fn list_some_objects(
        &self,
        prefix: &str,
        count: usize,
    ) -> Result<Vec<ListedObject>, ObjstoreError> {
        let files = self.list(prefix, count).await?.into_iter().filter(|(key, _)| is_dump_file(key));
        Ok(files.map(|(key, size)| ListedObject { key, size }).collect())
    }

    async fn list_uploads(&self, prefix: &str) -> Result<Vec<ListedUpload>, ObjstoreError> {
        Ok(self.list(prefix, usize::MAX).await?.iter().filter_map(|(key, _)| parse_partial(key)).collect())
    }

    /// A partial file never has parts.
    async fn is_upload_empty(&self, _: &ListedUpload) -> Result<bool, ObjstoreError> {
        Ok(true)
    }
}

/// A file that is being written under a temporary name. Dropping it deletes the file in the background.
pub struct PartialFile {
    /// `None` once the file is published.
    file: Option<File>,
    root: PathBuf,
    temporary: PathBuf,
    path: PathBuf,
    unsynced_bytes: usize,
}

impl PartialFile {
    /// The amount of data after which it is fsynced, so that the last fsync does not outlast the timeout.
    const SYNC_BYTES: usize = 32 << 20;

    fn create(root: &Path, path: PathBuf) -> io::Result<Self> {
        let mut temporary = path.clone().into_os_string();
        temporary.push(format!(".{:016x}{PARTIAL_SUFFIX}", rand::random::<u64>()));
        let dir = path.parent().unwrap_or(root);
        create_dirs(dir)?;
        let mode = mode_in(dir)? & 0o666;
        let file = Some(File::options().write(true).create_new(true).mode(mode).open(&temporary)?);
        Ok(Self { file, root: root.to_owned(), temporary: temporary.into(), path, unsynced_bytes: 0 })
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("publishing consumes the partial file")
    }

    /// Appends `bytes`. Blocks.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file().write_all(bytes)?;
        self.unsynced_bytes += bytes.len();
        if self.unsynced_bytes >= Self::SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file().sync_data()?;
        }
        Ok(())
    }

    /// Makes the file durable under its final name. Blocks.
    pub fn publish(mut self, mode: WriteMode) -> io::Result<()> {
        self.file().sync_all()?;
        // Unlike a rename, a hard link never replaces a file, even on NFS. Where there are no hard links, as
        // on many SMB and FUSE mounts, a check before the rename has to do.
        if mode == WriteMode::CreateOnly && fs::hard_link(&self.temporary, &self.path).is_ok() {
            fs::remove_file(&self.temporary)?;
        } else if mode == WriteMode::CreateOnly && ignore_missing(self.path.symlink_metadata())?.is_some() {
            fs::remove_file(&self.temporary)?;
            return Err(ErrorKind::AlreadyExists.into());
        } else {
            fs::rename(&self.temporary, &self.path)?;
        }
        self.file = None;
        sync_parents(&self.root, &self.path)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let file = self.file.take();
        let temporary = std::mem::take(&mut self.temporary);
        if let (Some(file), Ok(runtime)) = (file, tokio::runtime::Handle::try_current()) {
            // If this fails, the cleanup of the cloud migration or `flotilla backup gc` deletes the file.
            runtime.spawn_blocking(move || {
                drop(file);
                fs::remove_file(temporary)
            });
        }
    }
}

/// Returns whether `dir` has the layout of a node's data directory.
fn is_data_dir(dir: &Path) -> bool {
    let has_replicas = || dir.join("data").is_dir() || dir.join("topology").is_file();
    dir.join("identity").is_file() && dir.join("log").is_dir() && has_replicas()
}

/// Appends `key` to `root`. Fails if the result could lead out of `root`.
fn join_without_links(root: &Path, key: &Path) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    for component in key.components() {
        path.push(component);
        if !matches!(component, Component::Normal(_)) || path.is_symlink() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "the path contains a symbolic link or `..`"));
        }
    }
    Ok(path)
}

/// Returns the size of the file, or `None` if it does not exist. Opening a FIFO would block, so anything but
/// a regular file is an error.
fn regular_file_length(path: &Path) -> io::Result<Option<u64>> {
    match ignore_missing(path.symlink_metadata())? {
        Some(found) if !found.is_file() => Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file")),
        found => Ok(found.map(|found| found.len())),
    }
}

/// Returns the permissions of a new entry in `dir`, before the umask.
fn mode_in(dir: &Path) -> io::Result<u32> {
    const SETGID: u32 = 0o2000;
    let mode = dir.metadata()?.mode();
    Ok(if mode & SETGID == 0 { 0o700 } else { 0o700 | (mode & 0o070) })
}

/// Creates `dir` and its missing parents durably.
fn create_dirs(dir: &Path) -> io::Result<()> {
    let Some(parent) = dir.parent().filter(|_| !dir.exists()) else { return Ok(()) };
    create_dirs(parent)?;
    match fs::DirBuilder::new().mode(mode_in(parent)?).create(dir) {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => sync_dir(parent),
    }
}

/// Fsyncs all directories from `path` up to `root`, because another writer may have created them and not have
/// fsynced them yet.
fn sync_parents(root: &Path, path: &Path) -> io::Result<()> {
    path.ancestors().skip(1).take_while(|dir| dir.starts_with(root)).try_for_each(sync_dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        // Some network file systems cannot fsync a directory. Their servers commit each change to it at once.
        Err(error) if matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::Unsupported) => Ok(()),
        other => other,
    }
}

fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Adds the key and size of the complete and partial files of dumps below `dir` to `found`. It skips the
/// files and directories whose keys do not start with `prefix`.
fn walk(
    root: &Path,
    dir: &Path,
    prefix: &str,
    depth: usize,
    count: usize,
    found: &mut Vec<(String, u64)>,
) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        if found.len() >= count {
            break;
        }
        let path = entry?.path();
        let Some(key) = path.strip_prefix(root).ok().and_then(Path::to_str) else { continue };
        if !key.starts_with(prefix) {
            continue;
        }
        let Some(metadata) = ignore_missing(path.symlink_metadata())? else { continue };
        if metadata.is_file() && (is_dump_file(key) || parse_partial(key).is_some()) {
            found.push((key.to_owned(), metadata.len()));
        } else if metadata.is_dir() && depth > 0 {
            match walk(root, &path, prefix, depth - 1, count, found) {
                // An unreadable subdirectory, such as `lost+found`, belongs to someone else.
                Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::NotFound) => {}
                other => other?,
            }
        }
    }
    Ok(())
}

/// Returns whether `key` names a manifest, a plan, a dump file or an object of a continuous backup.
fn is_dump_file(key: &str) -> bool {
    let name = key.rsplit('/').next().unwrap_or(key);
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let numbers = name.strip_prefix('s').and_then(|name| name.strip_suffix(".kvd")?.split_once('-'));
    [MANIFEST_NAME, PLAN_NAME].contains(&name)
        || crate::chain::parse_key(key).is_some()
        || numbers.is_some_and(|(shard, file)| is_number(shard) && is_number(file))
}

fn parse_partial(key: &str) -> Option<ListedUpload> {
    let (key, id) = key.strip_suffix(PARTIAL_SUFFIX)?.rsplit_once('.')?;
    let is_ours = is_dump_file(key) && id.len() == 16 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_ours.then(|| ListedUpload { key: key.to_owned(), upload_id: id.to_owned() })
}
