//! A whole cluster in one process, from one seed.
//!
//! ```text
//!   seed --> Plan: every choice of the run                                                  (plan)
//!     World: machines (clock, disk, one life of a node after the other), network, record   (world, machine, drive, disk, net)
//!       birth ---> safety, under faults ---> healing ---> convergence ---> last writes and reads ---> verdict     (run)
//!                    ^ nemesis: one fault after the other                (nemesis, cuts)
//!                    ^ the load and the administrators: flotilla-workload
//!                    ^ cloud migrations, in half of the seeds: couriers, to the object store of store
//!       of those, at times: everything is lost, and the last dump comes back into a fresh cluster          (restores)
//!       all the while: a look at every node, and the invariants          (watch, observe)
//!     trace: a hash over every message, look and outcome
//! ```
//!
//! * The nodes and clients are production's, from the gRPC service down to the log: only clock, randomness, network and disk are
//!   others. One tokio thread with paused time runs them all, so that a minute takes a second.
//! * Everything follows from the seed, to the last message: one process runs one seed ([`runner`] starts many), and libc's
//!   `getrandom` is answered from the seed too. Two runs of a seed have equal traces.
//! * A failure prints the one line that runs it again, and [`shrink`] makes it smaller. [`fault_matrix`] is the table of trouble at
//!   each step of a move. [`tcp`] is another, smaller simulation, with real HTTP/2 in it.
//!
//! Absent: processes. Memory is shared, and a node's work takes no time; but a node can be paused as a process can.

pub mod clock;
pub mod counters;
pub mod disk;
pub mod fault_matrix;
pub mod final_checks;
pub mod host;
pub mod host_disk;
#[cfg(test)]
mod idle_test;
pub mod liveness;
pub mod migration_workload;
pub mod monitor;
pub mod mutants;
pub mod nemesis;
pub mod net;
pub mod objstore;
pub mod observe;
pub mod output;
pub mod partition;
#[cfg(test)]
mod pause_test;
pub mod plan;
pub mod quiescence;
mod reset;
mod restore_workload;
pub mod run;
pub mod run_status;
pub mod runner;
#[cfg(test)]
mod scenarios_test;
pub mod shrink;
mod stale_replay;
pub mod tcp;
pub mod trace;
pub mod world;
