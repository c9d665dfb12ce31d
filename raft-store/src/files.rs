//! The file system abstraction for metadata files (`identity`, `mark`, `CURRENT`) and snapshot transfers.
//! Production uses the OS. The simulator's implementation drops unsynced data on a crash.
//!
//! Durability follows POSIX. File contents are durable after [`File::sync`]. The creation, renaming or
//! removal of a file is durable after [`FileSystem::sync_dir`] on its parent directory. Until then, a crash
//! may keep any subset of the changes.

use std::any::Any;
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// The access and creation mode for [`FileSystem::open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Opens an existing file read-only.
    Read,
    /// Opens an existing file for reading and overwriting in place.
    Update,
    /// Creates or truncates a file, for reading and writing.
    Create,
    /// Creates a file for writing, and fails if it already exists.
    CreateNew,
    /// Like `Create`, but a new file is accessible only to its owner (mode 0600).
    CreatePrivate,
}

/// An open file with positional reads and writes.
pub trait File: Send + Sync {
    /// Fills `buffer` from the file, starting at `offset`.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file ends before `buffer` is full.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// Fails on an I/O error such as a full disk. A prefix of `bytes` may have been written.
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Truncates the file to `bytes`, or extends it with zeros.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the file is read-only.
    fn set_len(&self, bytes: u64) -> io::Result<()>;

    /// Extends the file to `bytes`, and takes the disk space for all of it now.
    ///
    /// # Errors
    /// Fails if the space is not available, or if the file system cannot preallocate.
    fn allocate(&self, bytes: u64) -> io::Result<()> {
        self.set_len(bytes)
    }

    /// Returns the file's size in bytes.
    ///
    /// # Errors
    /// Fails if the file's metadata cannot be read.
    fn size(&self) -> io::Result<u64>;

    /// Fsyncs the file's contents and length.
    ///
    /// # Errors
    /// Fails on an I/O error. Writes since the last successful sync may then be lost.
    fn sync(&self) -> io::Result<()>;
}

/// An entry of a directory listing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DirEntry {
    /// The file name, without its directory.
    pub name: String,
    /// Whether the entry is a directory.
    pub is_dir: bool,
    /// The file's size. Not meaningful for a directory.
    pub bytes: u64,
}

/// The size and the free space of a file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FileSystemSpace {
    /// The size of the file system.
    pub total_bytes: u64,
    /// The space that an unprivileged process may still use.
    pub free_bytes: u64,
    /// The number of inodes, or 0 if it is not limited.
    pub total_inodes: u64,
    /// The inodes that an unprivileged process may still use.
    pub free_inodes: u64,
}

/// An exclusive file lock, released when it is dropped or the process exits.
pub type FileLock = Box<dyn Any + Send + Sync>;

/// The file system operations that this crate needs.
pub trait FileSystem: Send + Sync + 'static {
    /// Opens or creates a file according to `mode`.
    ///
    /// # Errors
    /// Fails with `NotFound` or `AlreadyExists` if `mode` requires otherwise, or on an I/O error.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>>;

    /// Reads a whole file.
    ///
    /// # Errors
    /// Fails with `NotFound` if the file does not exist, or on an I/O error.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;

    /// Lists a directory, sorted by name. Entries that are deleted during the listing are skipped.
    ///
    /// # Errors
    /// Fails if the directory does not exist or cannot be read.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;

    /// Returns whether `path` is an existing file.
    fn is_file(&self, path: &Path) -> bool;

    /// Returns whether `path` is an existing directory.
    fn is_dir(&self, path: &Path) -> bool;

    /// Creates a directory.
    ///
    /// # Errors
    /// Fails if `path` already exists or its parent does not, or on an I/O error.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Creates a directory and any missing ancestors. An existing directory is not an error.
    ///
    /// # Errors
    /// Fails if one of the directories cannot be created.
    fn create_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Like [`Self::create_dir_all`], but new directories are accessible only to their owner (mode 0700).
    ///
    /// # Errors
    /// Fails if one of the directories cannot be created.
    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        self.create_dir_all(path)
    }

    /// Renames a file or directory, atomically replacing any file at `to`.
    ///
    /// # Errors
    /// Fails if `from` does not exist or `to` cannot be replaced, or on an I/O error.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file.
    ///
    /// # Errors
    /// Fails with `NotFound` if the file does not exist, or on an I/O error.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory recursively.
    ///
    /// # Errors
    /// Fails with `NotFound` if the directory does not exist, or on an I/O error.
    fn remove_dir_all(&self, path: &Path) -> io::Result<()>;

    /// Creates `to` as a hard link to `from`.
    ///
    /// # Errors
    /// Fails if `from` is missing, `to` exists, or the file system cannot link the two paths.
    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Copies the contents of `from` to `to`, without an fsync.
    ///
    /// # Errors
    /// Fails if `from` cannot be read or `to` cannot be written.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Fsyncs a directory, which makes creations, renames and removals in it durable.
    ///
    /// # Errors
    /// Fails if the directory cannot be opened or synced.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Takes an exclusive lock on `path`, creating the file if necessary. Returns `None` without blocking if
    /// the lock is already held.
    ///
    /// # Errors
    /// Fails if the file cannot be opened or the file system does not support locks.
    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>>;

    /// Checks that this process can use `dir`, and everything in it, as a data directory.
    ///
    /// # Errors
    /// Names what would fail later, and the remedy.
    fn check_data_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    /// Measures the file system that holds `dir`.
    ///
    /// # Errors
    /// Fails if `dir` does not exist, or if the file system cannot be measured.
    fn space(&self, _dir: &Path) -> io::Result<FileSystemSpace> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Returns the total size of all files under `dir`. Unreadable directories count as empty. Where the file
    /// system can tell, a file with several hard links counts once.
    fn tree_bytes(&self, dir: &Path) -> u64 {
        let size = |entry: DirEntry| match entry.is_dir {
            true => self.tree_bytes(&dir.join(&entry.name)),
            false => entry.bytes,
        };
        self.list(dir).unwrap_or_default().into_iter().map(size).sum()
    }
}

/// Makes the creation, renaming or removal of `path` durable.
pub(crate) fn sync_parent_dir(files: &dyn FileSystem, path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    files.sync_dir(parent.unwrap_or(Path::new(".")))
}

fn is_sync_unsupported(error: &io::Error) -> bool {
    use io::ErrorKind;
    matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported)
}

/// Creates a directory and its missing ancestors, accessible only to their owner, and fsyncs their parents so
/// that they survive a power failure.
///
/// A parent that cannot be fsynced (no read permission, or no support in its file system) is skipped: the
/// directory in it was most likely created beforehand, by an administrator.
pub(crate) fn create_dir_durably(files: &dyn FileSystem, path: &Path) -> io::Result<()> {
    let missing = path
        .ancestors()
        .skip(1)
        .take_while(|ancestor| !files.is_dir(ancestor) && ancestor.parent().is_some());
    let missing: Vec<&Path> = missing.filter(|ancestor| !ancestor.as_os_str().is_empty()).collect();
    files.create_private_dir(path)?;
    for created in missing.into_iter().rev().chain([path]) {
        match sync_parent_dir(files, created) {
            Err(error) if !is_sync_unsupported(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Atomically and durably replaces the file at `path`. After a crash it holds either the old or the new
/// contents in full.
///
/// # Errors
/// Fails if a write, an fsync or the rename fails. The file may then hold either contents.
pub fn write_durably(files: &dyn FileSystem, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("new");
    let file = files.open(&temp_path, OpenMode::Create)?;
    file.write_all_at(bytes, 0)?;
    file.sync()?;
    files.rename(&temp_path, path)?;
    sync_parent_dir(files, path)
}

/// Returns the total size of the files under `dir` whose inodes are not in `seen` yet, and adds them.
fn unseen_bytes(dir: &Path, seen: &mut BTreeSet<u64>) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => unseen_bytes(&entry.path(), seen),
        Ok(meta) if seen.insert(meta.ino()) => meta.len(),
        _ => 0,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(size).sum()
}

/// The OS file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsFileSystem;

impl FileSystem for OsFileSystem {
    fn check_data_dir(&self, dir: &Path) -> io::Result<()> {
        crate::dir_check::check(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Box<dyn File>> {
        let mut options = fs::File::options();
        let options = match mode {
            OpenMode::Read => options.read(true),
            OpenMode::Update => options.read(true).write(true),
            OpenMode::Create => options.read(true).write(true).create(true).truncate(true),
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::CreatePrivate => options.read(true).write(true).create(true).truncate(true).mode(0o600),
        };
        Ok(Box::new(OsFile(options.open(path)?)))
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        fs::read(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            match entry.metadata() {
                Ok(meta) => entries.push(DirEntry {
                    name: entry.file_name().to_string_lossy().into_owned(),
                    is_dir: meta.is_dir(),
                    bytes: meta.len(),
                }),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        entries.sort();
        Ok(entries)
    }

    fn is_file(&self, path: &Path) -> bool {
        path.is_file()
    }

    fn is_dir(&self, path: &Path) -> bool {
        path.is_dir()
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        fs::create_dir(path)
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    fn create_private_dir(&self, path: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir_all(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir_all(path)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::hard_link(from, to)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::copy(from, to).map(drop)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn lock(&self, path: &Path) -> io::Result<Option<FileLock>> {
        let file = fs::File::options().create(true).truncate(false).write(true).open(path)?;
        match file.try_lock() {
            Ok(()) => Ok(Some(Box::new(file))),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
    }

    fn space(&self, dir: &Path) -> io::Result<FileSystemSpace> {
        let stat = rustix::fs::statvfs(dir)?;
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        Ok(FileSystemSpace {
            total_bytes: bytes(stat.f_blocks),
            free_bytes: bytes(stat.f_bavail),
            total_inodes: stat.f_files,
            free_inodes: stat.f_favail,
        })
    }

    fn tree_bytes(&self, dir: &Path) -> u64 {
        unseen_bytes(dir, &mut BTreeSet::new())
    }
}

struct OsFile(fs::File);

impl File for OsFile {
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(buffer, offset)
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn set_len(&self, bytes: u64) -> io::Result<()> {
        self.0.set_len(bytes)
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        Ok(rustix::fs::fallocate(&self.0, rustix::fs::FallocateFlags::empty(), 0, bytes)?)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_all()
    }
}
