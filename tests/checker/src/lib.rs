//! Records of runs, the checkers that judge them, invariants, and the report page.

mod check;
pub mod describe;
#[cfg(test)]
mod differential;
pub mod expiry;
pub mod generate;
pub mod history;
pub mod invariants;
mod keys;
mod porcupine;
pub mod read;
pub mod recorded;
pub mod report;
mod search;
pub mod sometimes;
pub mod text;
mod tokens;
mod value;
mod verdict;
mod versions;

pub use check::{Verdicts, judge, judge_within, undecided};
pub use verdict::{Limits, Verdict};
