//! Decides whether a test run behaved correctly, and renders the result as an HTML report.
//!
//! The simulator and the chaos harness record each run as a [`history`]: client operations with their call
//! and return times, injected faults, and periodic status reports (*views*) from every node. This crate
//! checks that history, in the style of Jepsen. It never talks to a cluster.
//!
//! ```text
//!   history --+--> operations --> four history checkers --+--> violations --> report
//!             `--> node views --> invariants -------------'
//! ```
//!
//! # History checkers
//!
//! [`check_history`] runs four checkers on the client operations:
//!
//! | name        | method                                              | cost        |
//! |-------------|-----------------------------------------------------|-------------|
//! | `version`   | orders operations by the versions in their replies  | O(n log n)  |
//! | `wgl`       | Wing-Gong-Lowe linearizability search, values only  | exponential |
//! | `porcupine` | the same question, answered by `porcupine-rs`       | exponential |
//! | `append`    | finds lost, duplicated and reordered append tokens  | O(n log n)  |
//!
//! The checkers overlap on purpose. `version` scales to any run but relies on version numbers from the system
//! under test; the two searches need only values but skip keys that exceed [`CheckLimits`]. A key that a
//! checker cannot decide is reported as *undecided*, never as passed, and a contradiction between two
//! checkers is itself a violation.
//!
//! An operation has one of three outcomes: acknowledged, failed (it definitely had no effect), or unknown. An
//! *unknown operation* may take effect once, at any time after its call, or never.
//!
//! # Other modules
//!
//! - [`txn`] checks transactions across shards and watchers, which have their own keys and history lines.
//! - [`etcd`] checks the clients of an etcd keyspace by their revisions.
//! - [`invariants`] checks node views and dumps: one leader per term, one owner per shard, and so on.
//! - [`sometimes`] lists the situations that a soak test must hit at least once.
//! - [`read`] and [`offline`] parse and check a history file after the run.
//! - [`report`] renders a self-contained HTML page.
//! - [`generate`] produces valid and deliberately invalid histories, to test the checkers themselves.

mod append;
pub mod byte_string;
mod check;
pub mod describe;
pub mod etcd;
pub mod expiry;
pub mod generate;
pub mod history;
pub mod invariants;
mod keys;
pub mod model;
pub mod offline;
mod porcupine;
pub mod read;
pub mod report;
pub mod sometimes;
mod sorted_history;
pub mod txn;
mod verdict;
mod version;
mod wgl;

pub use check::{
    CHECKER_NAMES, SEARCH_CHECKER_NAMES, Verdicts, check_appends, check_enough_decided, check_history,
    check_history_with_limits, check_linearizable,
};
pub use verdict::{CheckLimits, Verdict};
