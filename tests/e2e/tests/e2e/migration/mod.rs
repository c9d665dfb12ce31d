//! Cloud migration (backup and restore) through the CLI. The target is a directory or, in [`interop`], a
//! real S3 server.
//!
//! The contents of dump files are checked by `flotilla backup verify --deep`. That check itself, and
//! faults of individual object store requests, are tested in the `objstore` crate.

mod cutover;
mod directory;
mod encryption;
mod restrictions;
mod routine;

mod interop {
    mod consistency;
    mod errors;
    mod fixture;
    mod freeze;
    mod how_to;
    mod lifecycle;
    mod live_migration;
    mod node_loss;
    mod object_store;
    mod outages;
    mod point_in_time;
    mod progress;
    mod rest_api;
    mod restore;
    mod resume;
}

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

pub const TIMEOUT: Duration = Duration::from_secs(90);
pub const BACKUP_KEY: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

/// Returns a row of test data. The value is 1000 hex digits and compresses to half.
pub fn row(number: u64) -> (String, String) {
    let mut random = SmallRng::seed_from_u64(number);
    let mut value: String = (0..32).map(|_| format!("{:032x}", random.random::<u128>())).collect();
    value.truncate(1000);
    (format!("key{number}"), value)
}
