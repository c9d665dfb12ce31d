//! Simulates power loss by shutting down a file system, as xfstests does.
#![allow(unsafe_code)]

use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::ioctl::{Opcode, Setter, ioctl, opcode};

/// `FS_IOC_SHUTDOWN` of Linux: `_IOR('X', 125, __u32)`.
const SHUTDOWN: Opcode = opcode::read::<u32>(b'X', 125);
/// Shutdown flag that skips flushing the journal, so unsynced data is lost.
const NO_LOG_FLUSH: u32 = 2;

/// Shuts down the file system mounted at `mount`. No further writes reach the disk until it is remounted.
pub(crate) fn cut_power(mount: &Path) -> Result<()> {
    let root = File::open(mount).with_context(|| format!("cannot open {}", mount.display()))?;
    // SAFETY: the kernel reads one u32 through a pointer that is valid for the whole call. The ioctl requires
    // CAP_SYS_ADMIN and affects only the file system that contains `root`.
    unsafe { ioctl(&root, Setter::<SHUTDOWN, u32>::new(NO_LOG_FLUSH)) }
        .with_context(|| format!("cannot shut down the file system at {}", mount.display()))
}
