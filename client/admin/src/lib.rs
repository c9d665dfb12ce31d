//! The tools of a Flotilla operator, on which the `flotilla` command and the dashboard are built.
//!
//! * A [`Prober`] asks every node for its status without a quorum, and [`health`] diagnoses the result.
//! * [`users`] manages users, roles and tokens.
//! * [`keyspaces`] manages the keyspaces of the etcd API.
//! * [`cutover`] switches from a cluster to its standby.
//! * [`reset_clock()`] undoes a clock jump.
//! * [`with_migration_lock`] keeps cloud migrations from starting.
//!
//! `Join`, `Leave`, `Move`, `Query` and the controller's other commands are methods of the client's
//! [`Admin`](flotilla_client::Admin) handle, which the functions of this crate take as an argument.
//!
//! This crate is compiled without optimisation, so no read or write may pass through it.

pub mod cutover;
pub mod health;
pub mod keyspaces;
mod migration_lock;
mod probe;
mod reset_clock;
pub mod users;

pub use migration_lock::{MigrationLockError, MigrationLockOptions, with_migration_lock};
pub use probe::{FailedCall, ProbeError, Prober};
pub use reset_clock::{ClockReset, reset_clock};
