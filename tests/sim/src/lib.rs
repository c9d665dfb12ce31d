//! Deterministic simulation of a whole Flotilla cluster in one process, in the style of FoundationDB (Zhou et
//! al., SIGMOD 2021, section 4).
//!
//! The nodes and clients are the production code, from the gRPC services down to the Raft log. Only the
//! clock, randomness, network, disk and object store are replaced. Everything runs on one tokio thread with
//! paused time, so a simulated minute takes about a second.
//!
//! # A run
//!
//! ```text
//!   seed --> SimPlan: cluster size, settings, fault classes, workload          (plan)
//!        --> World: hosts with clocks and disks, network, object store         (world, disk, net, objstore)
//!
//!   1. bootstrap    start the nodes and join the first groups                  (run)
//!   2. safety       run clients, admins and, each in half of the seeds,        (run)
//!                   transactions, watchers and cloud migrations,               (migration_workload)
//!                   in some seeds exports,                                     (export_workload)
//!                   with Redis clients also job queues,                        (queues)
//!                   in a fifth of the seeds etcd clients,                      (etcd)
//!                   while the nemesis injects faults                           (nemesis, partition)
//!   3. healing      remove all faults; clients must make progress again
//!   4. convergence  replicas must agree; final writes, reads and leak checks   (liveness, idle_checks)
//!                   with Redis clients, fail one node at a time under them     (failover)
//!   5. partial      in some seeds, inject faults that spare a quorum and last; (partial_failure)
//!      failure      the cluster must serve, and report its health truthfully   (availability)
//!   6. restore      in some seeds, wipe all hosts and restore the last dump    (restore_workload)
//!      or disaster  in others, lose most hosts for good and recover            (recovery_workload)
//!   7. checks       run the history checkers                                   (final_checks)
//!
//!   throughout      poll every node and check the invariants                   (monitor, observe)
//!                   in some seeds, let the controller rebalance a skewed load  (balancing)
//!                   with --users, enforce and change access rules              (user_workload)
//!                   with --scale, shrink and grow a large cluster              (scale)
//!                   hash every message, poll and outcome                       (trace)
//! ```
//!
//! In one seed of eight, [`continuous`] replaces steps 2 to 6 with a continuous backup to a second cluster.
//!
//! A failed run prints the command that reproduces it, and [`shrink`] minimizes it. [`fault_matrix`] injects
//! a fault at each step of a shard move. [`mutants`] checks that the simulator detects injected bugs.
//!
//! # Determinism
//!
//! Two runs of one seed with the same build have the same trace. To guarantee this, each seed runs in its own
//! process ([`runner`] starts many), and the binary replaces libc's `getrandom`.
//!
//! Recorded seeds (`corpus/seeds.txt`) should keep their meaning as the code changes. A new random choice
//! therefore uses a new `Rng::fork` instead of drawing from an existing RNG, and the label of a fork is never
//! changed, even if it uses an outdated term.
//!
//! # Terms
//!
//! The *fault phase* is step 2, which the output calls `safety`. The *operator* is a task that restarts
//! failed nodes and replaces corrupt disks, as a person would. A *view* is the state of one node at one poll.
//! A *batch* is a set of seeds that one command runs. A *client number* selects a client's host and RNG.
//!
//! # Limits
//!
//! There are no real processes: nodes share memory, and computation takes no simulated time. A node can still
//! be paused, as with `SIGSTOP`. [`net`], [`disk`] and [`objstore`] list what they do not model.

pub mod availability;
mod balancing;
pub mod clock;
pub mod clock_jump;
pub mod continuous;
pub mod counters;
pub mod disk;
pub mod equal_deadlines;
pub mod etcd;
pub mod export_workload;
pub mod failover;
pub mod fault_matrix;
pub mod final_checks;
mod growth;
pub mod host;
pub mod idle_checks;
pub mod liveness;
mod locks;
pub mod migration_workload;
pub mod monitor;
pub mod mutants;
pub mod nemesis;
pub mod net;
pub mod objstore;
pub mod observe;
mod operator_errors;
pub mod output;
mod partial_failure;
pub mod partition;
mod pins;
pub mod plan;
mod queues;
mod recovery_txns;
pub mod recovery_workload;
mod resize;
pub mod restore_workload;
pub mod run;
pub mod run_status;
pub mod runner;
mod scale;
pub mod schedule_workload;
pub mod shrink;
mod stale_replay;
pub mod trace;
mod unhealed;
pub mod upgrade;
pub mod user_workload;
pub mod world;
