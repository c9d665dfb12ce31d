//! A dedicated disk for one node: an ext4 image mounted through a loop device.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::command::run;
use super::power;

/// The size of a disk. The image is sparse, so only written blocks use space on the host.
const DISK_BYTES: u64 = 1 << 30;
const FILLER: &str = "filler";

/// A node's disk. Dropping this value does not unmount it; the `cleanup` module does.
#[derive(Debug)]
pub(crate) struct Disk {
    image: PathBuf,
    mount: PathBuf,
}

impl Disk {
    /// Creates a disk image in `dir` and mounts it.
    pub async fn create(dir: &Path) -> Result<Self> {
        let disk = Self { image: dir.join("disk.img"), mount: dir.join("disk") };
        fs::create_dir_all(&disk.mount).with_context(|| format!("cannot create {}", disk.mount.display()))?;
        let file =
            File::create(&disk.image).with_context(|| format!("cannot create {}", disk.image.display()))?;
        file.set_len(DISK_BYTES)?;
        // Disable lazy initialization and discard, so that the file system does no background I/O.
        let lazy = "lazy_itable_init=0,lazy_journal_init=0,nodiscard";
        run(&["mkfs.ext4", "-q", "-F", "-m", "0", "-E", lazy, &path_string(&disk.image)]).await?;
        disk.mount().await?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates power loss, which discards unsynced data. All files on the disk must be closed before
    /// [`Self::remount`].
    pub fn cut_power(&self) -> Result<()> {
        power::cut_power(&self.mount)
    }

    /// Unmounts and mounts the disk, which replays the journal as a reboot would.
    pub async fn remount(&self) -> Result<()> {
        run(&["umount", &path_string(&self.mount)]).await?;
        // A mount namespace that another program has created meanwhile has a copy of the mount, which would
        // keep the file system in its failed state. Removing the mount point unmounts all copies.
        fs::remove_dir(&self.mount)?;
        fs::create_dir(&self.mount)?;
        self.mount().await
    }

    async fn mount(&self) -> Result<()> {
        // A long commit interval keeps periodic journal commits from persisting data that was never fsynced.
        run(&["mount", "-o", "loop,commit=300", &path_string(&self.image), &path_string(&self.mount)])
            .await
            .map(drop)
    }

    /// Makes all data on the disk durable.
    pub async fn sync(&self) -> Result<()> {
        run(&["sync", "-f", &path_string(&self.mount)]).await.map(drop)
    }

    /// Fills the disk with filler files and returns the number of bytes still free.
    pub async fn fill(&self) -> Result<u64> {
        let filler = self.mount.join(FILLER);
        let free = self.free_bytes().await?;
        // `fallocate` can fail partway if the node writes concurrently. `dd` then fills the remaining space.
        drop(run(&["fallocate", "-l", &free.to_string(), &path_string(&filler)]).await);
        let rest = path_string(&self.mount.join(format!("{FILLER}2")));
        drop(
            run(&["dd", "if=/dev/zero", &format!("of={rest}"), "bs=4096", "count=65536", "conv=fsync"]).await,
        );
        self.free_bytes().await
    }

    /// Removes the files that [`Self::fill`] created.
    pub fn remove_filler(&self) {
        for name in [FILLER.to_owned(), format!("{FILLER}2")] {
            // Either file may not exist.
            drop(fs::remove_file(self.mount.join(name)));
        }
    }

    async fn free_bytes(&self) -> Result<u64> {
        let output = run(&["stat", "-f", "-c", "%a %S", &path_string(&self.mount)]).await?;
        let mut numbers = output.split_whitespace().filter_map(|word| word.parse::<u64>().ok());
        let (blocks, size) =
            numbers.next().zip(numbers.next()).context("cannot parse the output of stat -f")?;
        Ok(blocks * size)
    }
}

pub(crate) fn path_string(path: &Path) -> String {
    path.display().to_string()
}
