//! The machine below: what it can do, commands it runs, and how everything that was made on it goes again.

pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod cleanup;
pub(crate) mod command;
pub(crate) mod disk;
pub(crate) mod power;
