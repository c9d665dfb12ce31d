//! The harness of the end-to-end tests. The tests themselves are in `tests/e2e` below this crate.
//!
//! * [`cluster`] starts clusters of real processes, and [`proxy`] injects network faults between them.
//! * [`load`] generates traffic and [`oracle`] checks its results; [`rows`] and [`datasets`] provide data.
//! * [`move_fixture`] sets up a slow shard move.
//! * [`raw`] builds requests with chosen write ids, and [`hostile`] builds malformed ones.

pub mod cluster;
pub mod datasets;
pub mod hostile;
pub mod load;
pub mod move_fixture;
pub mod oracle;
pub mod proxy;
pub mod raw;
pub mod rows;

/// Says that this machine lacks what a test needs: past the test runner, which shows nothing of tests that pass.
pub fn report_skipped(reason: &str) {
    let line = format!("\nDID NOT RUN: {reason}\n");
    std::io::Write::write_all(&mut std::io::stderr(), line.as_bytes()).expect("somebody listens");
}
