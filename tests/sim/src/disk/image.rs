//! An in-memory file system that models the page cache.
//!
//! Each file and directory has a durable state, a visible state, and the ordered list of unsynced changes
//! between the two. A power cut keeps the durable state plus a random prefix of those changes, chosen
//! independently for each inode. The first lost write of a file may survive partially, as a torn write.

use std::collections::BTreeMap;
use std::io;
use std::path::{Component, Path};
use std::sync::Arc;

use super::unsynced::{DirChange, DirContent, FileChange, FileContent, random_prefix_len};
use flotilla_env::Rng;

/// The inode number of a file or directory.
pub type Inode = u64;

/// The target of a directory entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Entry {
    /// A file.
    File(Inode),
    /// A directory.
    Dir(Inode),
}

/// All files and directories of one disk.
#[derive(Clone, Debug)]
pub struct DiskImage {
    files: BTreeMap<Inode, FileContent>,
    dirs: BTreeMap<Inode, DirContent>,
    next_inode: Inode,
}

const ROOT: Inode = 0;

impl Default for DiskImage {
    fn default() -> Self {
        Self { files: BTreeMap::new(), dirs: BTreeMap::from([(ROOT, DirContent::default())]), next_inode: 1 }
    }
}

fn not_found(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("{} does not exist", path.display()))
}

fn already_exists(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::AlreadyExists, format!("{} already exists", path.display()))
}

fn file_name(path: &Path) -> io::Result<String> {
    let name = path
        .file_name()
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "the path has no file name"))?;
    Ok(name.to_string_lossy().into_owned())
}

impl DiskImage {
    /// Resolves `path`.
    ///
    /// # Errors
    /// Fails if the path does not exist.
    pub fn find(&self, path: &Path) -> io::Result<Entry> {
        let mut found = Entry::Dir(ROOT);
        for component in path.components() {
            let Component::Normal(name) = component else { continue };
            let Entry::Dir(dir) = found else { return Err(not_found(path)) };
            let names = &self.dirs[&dir].visible;
            found = names.get(name.to_string_lossy().as_ref()).copied().ok_or_else(|| not_found(path))?;
        }
        Ok(found)
    }

    /// Resolves `path` to a directory.
    ///
    /// # Errors
    /// Fails if the path does not exist or is a file.
    pub fn find_dir(&self, path: &Path) -> io::Result<Inode> {
        match self.find(path)? {
            Entry::Dir(dir) => Ok(dir),
            Entry::File(_) => Err(io::Error::new(io::ErrorKind::NotADirectory, path.display().to_string())),
        }
    }

    /// Resolves `path` to a file.
    ///
    /// # Errors
    /// Fails if the path does not exist or is a directory.
    pub fn find_file(&self, path: &Path) -> io::Result<Inode> {
        match self.find(path)? {
            Entry::File(file) => Ok(file),
            Entry::Dir(_) => Err(io::Error::new(io::ErrorKind::IsADirectory, path.display().to_string())),
        }
    }

    fn parent(&self, path: &Path) -> io::Result<Inode> {
        self.find_dir(path.parent().unwrap_or(Path::new("/")))
    }

    fn change_dir(&mut self, dir: Inode, change: DirChange) {
        if let Some(names) = self.dirs.get_mut(&dir) {
            change.apply(&mut names.visible);
            names.unsynced.push(change);
        }
    }

    fn change_file(&mut self, file: Inode, change: FileChange) -> io::Result<()> {
        let content = self.files.get_mut(&file).ok_or_else(|| not_found(Path::new("(removed)")))?;
        change.apply(&mut content.visible);
        content.unsynced.push(change);
        Ok(())
    }

    fn put(&mut self, path: &Path, entry: Entry) -> io::Result<()> {
        let parent = self.parent(path)?;
        if self.find(path).is_ok() {
            return Err(already_exists(path));
        }
        self.change_dir(parent, DirChange::Put(file_name(path)?, entry));
        Ok(())
    }

    /// Creates an empty file.
    ///
    /// # Errors
    /// Fails if the path exists or its parent does not.
    pub fn create_file(&mut self, path: &Path) -> io::Result<Inode> {
        let file = self.next_inode;
        self.put(path, Entry::File(file))?;
        self.next_inode += 1;
        self.files.insert(file, FileContent::default());
        Ok(file)
    }

    /// Creates an empty directory.
    ///
    /// # Errors
    /// Fails if the path exists or its parent does not.
    pub fn create_dir(&mut self, path: &Path) -> io::Result<()> {
        let dir = self.next_inode;
        self.put(path, Entry::Dir(dir))?;
        self.next_inode += 1;
        self.dirs.insert(dir, DirContent::default());
        Ok(())
    }

    /// Creates a directory and any missing parents.
    ///
    /// # Errors
    /// Fails if a component of the path is a file.
    pub fn create_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let ancestors: Vec<&Path> = path.ancestors().collect();
        for path in ancestors.into_iter().rev() {
            if self.find_dir(path).is_err() {
                self.create_dir(path)?;
            }
        }
        Ok(())
    }

    /// Creates `to` as a hard link to `from`.
    ///
    /// # Errors
    /// Fails if `from` is not a file, `to` exists, or the parent of `to` does not.
    pub fn link(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let file = self.find_file(from)?;
        self.put(to, Entry::File(file))
    }

    /// Renames `from` to `to`, replacing a file at `to`.
    ///
    /// # Errors
    /// Fails if `from` or the parent of `to` does not exist, or if `to` is a directory.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        let entry = self.find(from)?;
        let source = self.parent(from)?;
        let target = self.parent(to)?;
        if matches!(self.find(to), Ok(Entry::Dir(_))) {
            return Err(already_exists(to));
        }
        let old = file_name(from)?;
        let new = file_name(to)?;
        if source == target {
            self.change_dir(source, DirChange::Rename(old, new));
        } else {
            self.change_dir(target, DirChange::Put(new, entry));
            self.change_dir(source, DirChange::Remove(old));
        }
        Ok(())
    }

    /// Unlinks a file.
    ///
    /// # Errors
    /// Fails if the path is not a file.
    pub fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        self.find_file(path)?;
        let parent = self.parent(path)?;
        self.change_dir(parent, DirChange::Remove(file_name(path)?));
        Ok(())
    }

    /// Removes a directory recursively. Each entry is a separate change, so a power cut may keep some.
    ///
    /// # Errors
    /// Fails if the path is not a directory.
    pub fn remove_dir_all(&mut self, path: &Path) -> io::Result<()> {
        let dir = self.find_dir(path)?;
        let names: Vec<_> = self.dirs[&dir].visible.clone().into_iter().collect();
        for (name, entry) in names {
            let path = path.join(&name);
            match entry {
                Entry::File(_) => self.remove_file(&path)?,
                Entry::Dir(_) => self.remove_dir_all(&path)?,
            }
        }
        let parent = self.parent(path)?;
        self.change_dir(parent, DirChange::Remove(file_name(path)?));
        Ok(())
    }

    /// Returns the visible entries of a directory.
    pub fn dir_entries(&self, dir: Inode) -> Vec<(String, Entry)> {
        self.dirs[&dir].visible.iter().map(|(name, entry)| (name.clone(), *entry)).collect()
    }

    /// Returns the visible contents of a file.
    pub fn bytes(&self, file: Inode) -> &[u8] {
        self.files.get(&file).map_or(&[], |content| content.visible.as_slice())
    }

    /// Writes `bytes` at `offset`, without syncing.
    ///
    /// # Errors
    /// Fails if the inode has been freed.
    pub fn write(&mut self, file: Inode, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.change_file(file, FileChange::Write { offset, bytes: Arc::new(bytes.to_vec()) })
    }

    /// Truncates the file or extends it with zeros.
    ///
    /// # Errors
    /// Fails if the inode has been freed.
    pub fn set_len(&mut self, file: Inode, bytes: u64) -> io::Result<()> {
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        self.change_file(file, FileChange::SetLen(bytes))
    }

    /// Makes the contents of a file durable, like `fsync`.
    pub fn sync_file(&mut self, file: Inode) {
        if let Some(content) = self.files.get_mut(&file) {
            for change in content.unsynced.drain(..) {
                change.apply(&mut content.durable);
            }
        }
    }

    /// Models a failed `fsync` on Linux: the unsynced writes stay visible, but no later sync makes them
    /// durable.
    pub fn drop_unsynced(&mut self, file: Inode) {
        if let Some(content) = self.files.get_mut(&file) {
            content.unsynced.clear();
        }
    }

    /// Makes the entries of a directory durable.
    pub fn sync_dir(&mut self, dir: Inode) {
        if let Some(names) = self.dirs.get_mut(&dir) {
            for change in names.unsynced.drain(..) {
                change.apply(&mut names.durable);
            }
        }
    }

    /// Simulates a power cut, which keeps a random prefix of each inode's unsynced changes. Returns the
    /// number of torn writes.
    pub fn power_cut(&mut self, rng: &Rng) -> u64 {
        let mut torn_count = 0;
        for names in self.dirs.values_mut() {
            let kept = random_prefix_len(names.unsynced.len(), rng);
            names.unsynced.drain(..).take(kept).for_each(|change| change.apply(&mut names.durable));
            names.visible = names.durable.clone();
        }
        for content in self.files.values_mut() {
            let changes = std::mem::take(&mut content.unsynced);
            let kept = random_prefix_len(changes.len(), rng);
            changes.iter().take(kept).for_each(|change| change.apply(&mut content.durable));
            let torn = changes.get(kept).filter(|_| rng.permille(500)).and_then(|change| change.torn(rng));
            torn.iter().for_each(|change| change.apply(&mut content.durable));
            torn_count += u64::from(torn.is_some());
            content.visible = content.durable.clone();
        }
        self.collect_garbage();
        torn_count
    }

    /// Frees inodes that no visible, durable or unsynced entry refers to. A handle that is still open on such
    /// a file sees it as empty.
    pub fn collect_garbage(&mut self) {
        let mut reachable = std::collections::BTreeSet::from([ROOT]);
        let mut stack = vec![ROOT];
        while let Some(dir) = stack.pop() {
            let names = &self.dirs[&dir];
            let unsynced_entries = names.unsynced.iter().filter_map(|change| match change {
                DirChange::Put(_, entry) => Some(entry),
                _ => None,
            });
            for entry in names.visible.values().chain(names.durable.values()).chain(unsynced_entries) {
                let (Entry::File(inode) | Entry::Dir(inode)) = *entry;
                if reachable.insert(inode) && matches!(entry, Entry::Dir(_)) {
                    stack.push(inode);
                }
            }
        }
        self.files.retain(|inode, _| reachable.contains(inode));
        self.dirs.retain(|inode, _| reachable.contains(inode));
    }

    /// Returns the size of all files in memory, including unlinked ones that have not been freed.
    pub fn retained_bytes(&self) -> usize {
        self.files.values().map(|content| content.visible.len()).sum()
    }

    /// Returns every visible file, sorted by path.
    pub fn all_files(&self) -> Vec<(std::path::PathBuf, Inode)> {
        let mut found = Vec::new();
        let mut stack = vec![(std::path::PathBuf::from("/"), ROOT)];
        while let Some((path, dir)) = stack.pop() {
            for (name, entry) in &self.dirs[&dir].visible {
                match entry {
                    Entry::File(file) => found.push((path.join(name), *file)),
                    Entry::Dir(dir) => stack.push((path.join(name), *dir)),
                }
            }
        }
        found.sort();
        found
    }

    /// Flips one bit in both the durable and the visible contents of a file.
    pub fn flip_bit(&mut self, file: Inode, bit: u64) {
        self.corrupt(file, |bytes| {
            let byte = usize::try_from(bit / 8).unwrap_or(usize::MAX);
            if let Some(byte) = bytes.get_mut(byte) {
                *byte ^= 1 << (bit % 8);
            }
        });
    }

    /// Truncates both the durable and the visible contents of a file.
    pub fn truncate(&mut self, file: Inode, length: u64) {
        self.corrupt(file, |bytes| bytes.truncate(usize::try_from(length).unwrap_or(usize::MAX)));
    }

    fn corrupt(&mut self, file: Inode, corruption: impl Fn(&mut Vec<u8>)) {
        if let Some(content) = self.files.get_mut(&file) {
            // The node is down, so its writes are assumed to have reached the disk by now.
            content.unsynced.clear();
            corruption(Arc::make_mut(&mut content.visible));
            content.durable = content.visible.clone();
            content.is_corrupt = true;
        }
    }

    /// Returns whether a file into which corruption was injected still has a name.
    pub fn has_corrupt_file(&self) -> bool {
        self.all_files().iter().any(|(_, file)| self.files.get(file).is_some_and(|file| file.is_corrupt))
    }
}

#[cfg(test)]
mod tests;
