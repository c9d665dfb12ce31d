//! Host facilities: capability detection, external commands, loop disks, cgroups and cleanup.

pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod cleanup;
pub(crate) mod command;
pub(crate) mod disk;
pub(crate) mod power;
