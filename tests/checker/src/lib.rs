//! Records of runs, the checkers that judge them, invariants, and the report page.

mod append;
pub mod byte_string;
mod check;
pub mod describe;
#[cfg(test)]
mod differential;
pub mod expiry;
pub mod generate;
pub mod history;
pub mod invariants;
mod keys;
mod model;
pub mod offline;
mod porcupine;
pub mod read;
pub mod report;
pub mod sometimes;
mod verdict;
mod version;
mod wgl;

pub use check::{Verdicts, check_enough_decided, check_history, check_history_with_limits};
pub use verdict::{CheckLimits, Verdict};
