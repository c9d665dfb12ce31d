//! A real file system that a test can fill.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tokio::time::sleep;

/// A tmpfs in the mount namespace of a helper process, which exits when its input is closed.
pub struct SmallDisk {
    holder: Child,
    /// The mount point, as seen from outside the namespace.
    pub path: PathBuf,
}

impl SmallDisk {
    /// Mounts a tmpfs of `bytes` at the new directory `mount_point`. Needs root.
    pub fn mount(mount_point: &Path, bytes: u64) -> Self {
        crate::tools::require_root();
        fs::create_dir(mount_point).expect("a mount point");
        let script = format!("mount -t tmpfs -o size={bytes} tmpfs \"$0\" && echo mounted && read _");
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &script]).arg(mount_point);
        let holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare runs");
        let path = PathBuf::from(format!("/proc/{}/root{}", holder.id(), mount_point.display()));
        let mut disk = Self { holder, path };
        let line = BufReader::new(disk.holder.stdout.take().expect("stdout is piped")).lines().next();
        assert!(line.is_some(), "cannot mount a tmpfs; a container needs CAP_SYS_ADMIN for this test");
        disk
    }

    /// Returns the free space.
    pub fn free_bytes(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.path).expect("statvfs");
        stat.f_bavail * stat.f_frsize
    }

    /// Returns the file of another program.
    fn foreign_file(&self) -> File {
        File::options().create(true).append(true).open(self.path.join("foreign")).expect("a file")
    }

    /// Fills the disk to the last byte.
    pub fn fill(&self) {
        let mut file = self.foreign_file();
        while file.write_all(&[1; 1 << 16]).is_ok() {}
    }

    /// Takes all space that becomes free, for a second.
    pub async fn keep_full(&self) {
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(1) {
            self.fill();
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Resizes the other program's file so that about `bytes` are free.
    pub fn leave_free(&self, bytes: u64) {
        let mut file = self.foreign_file();
        let others_and_free = file.metadata().expect("its size").len() + self.free_bytes();
        while self.free_bytes() > bytes && file.write_all(&[1; 1 << 16]).is_ok() {}
        file.set_len(others_and_free.saturating_sub(bytes)).expect("a smaller file");
    }

    /// Waits until a flush or a compaction is writing, for at most three seconds.
    pub async fn wait_for_output(&self) {
        let started = Instant::now();
        let mut most = 0;
        while started.elapsed() < Duration::from_secs(3) && most < self.free_bytes() + (2 << 20) {
            most = most.max(self.free_bytes());
            sleep(Duration::from_millis(1)).await;
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Waiting closes the helper's input first.
        drop(self.holder.wait());
    }
}
