//! The top-level command line of `flotilla`, and the flags that it shares with `flotilla-lab`.

use std::fmt::Display;
use std::time::Duration;

use clap::{Parser, Subcommand};

use crate::ctl::CtlArgs;
use crate::data::{ExpireArgs, GetArgs, IncrementArgs, KeyArgs, PutArgs, ScanArgs, WriteArgs};
use crate::down::DownArgs;
use crate::duration;
use crate::endpoints::{self, DEFAULT_ENDPOINTS, Endpoints};
use crate::export::ExportArgs;
use crate::import::ImportArgs;
use crate::init::InitArgs;
use crate::migration::restore::RestoreArgs;
use crate::migration::{BackupCommand, MigrationCommand};
use crate::node::NodeArgs;
use crate::up::UpArgs;

const AFTER_HELP: &str = "\
Exit codes:
  0  success; for `status`, the cluster is healthy; for `check`, all checks passed
  1  failure, such as a missing key, a failed comparison or a request that the cluster rejected
  2  invalid command line, setting or input
  3  cluster unreachable or timeout; the error message says if a write may have been applied
  4  the output of `scan --stale` or `export --stale` is incomplete; the error message names the shards
  5  access denied: the credentials are missing or refused, or lack a permission; the request had no effect

Durations, sizes and rates accept units: 500ms, 10m, 64MiB, 100MB, 100MiB/s. A duration in a setting or in \
a backup's timeouts must have one. Elsewhere, a bare number is in seconds or bytes.

COMMAND -h lists the common flags, and COMMAND --help adds those for tuning.

With --json, keys and values that are valid UTF-8 are printed as \"key\" and \"value\", and others as \
\"key_hex\" and \"value_hex\" in lowercase hexadecimal.

Benchmarks, chaos tests, history checks and reports are in a separate binary, flotilla-lab (make lab).";

pub(crate) const GLOBAL_HEADING: &str = "Global options";
/// The heading of the flags that `--help` lists and `-h` omits.
pub(crate) const TUNING_HEADING: &str = "Tuning";

/// Appends a default to the help text of a flag, in clap's format.
///
/// This is for flags that cannot have a clap default, because the command must know whether the user passed
/// them.
pub fn with_default(help: impl Display, default: impl Display) -> String {
    format!("{help} [default: {default}]")
}

/// The flags that every command accepts.
#[derive(clap::Args, Clone, Debug)]
pub struct GlobalArgs {
    /// Comma-separated gRPC addresses of cluster nodes. A bare port uses the preceding host. One reachable
    /// node is enough
    #[arg(long, global = true, env = "FLOTILLA_ENDPOINTS", help_heading = GLOBAL_HEADING)]
    #[arg(default_value = DEFAULT_ENDPOINTS, value_parser = endpoints::parse)]
    pub endpoints: Endpoints,
    /// Timeout for each operation, including retries. Unless it is set, slow transfers do not count
    #[arg(long, global = true, env = "FLOTILLA_TIMEOUT", help_heading = GLOBAL_HEADING)]
    #[arg(value_name = "DURATION", default_value = "10s", value_parser = duration::parse)]
    pub timeout: Duration,
    /// Whether neither the flag nor the environment has set `timeout`.
    #[arg(skip)]
    pub(crate) has_default_timeout: bool,
    /// Whether neither the flag nor the environment has set `endpoints`.
    #[arg(skip)]
    pub(crate) has_default_endpoints: bool,
    /// When to call a node through an endpoint instead of at its advertised address: auto (while that address
    /// does not work, as behind NAT or a forwarded port), always or never
    #[arg(long, global = true, env = "FLOTILLA_RELAY", help_heading = GLOBAL_HEADING)]
    #[arg(value_name = "WHEN", default_value = "auto", value_parser = crate::connect::parse_relay)]
    pub relay: flotilla_client::Relay,
    #[command(flatten)]
    pub(crate) credential_flags: crate::credentials::CredentialFlags,
    /// The credentials that [`GlobalArgs::load_credentials`] has read.
    #[arg(skip)]
    pub credentials: flotilla_env::Credentials,
    /// Print JSON instead of text
    #[arg(long, global = true, help_heading = GLOBAL_HEADING)]
    pub json: bool,
}

/// Flotilla is a sharded, Raft-replicated key-value store. This command runs, uses and administers clusters.
#[derive(Parser, Debug)]
#[command(name = "flotilla", version = crate::VERSION, after_help = AFTER_HELP, max_term_width = 110)]
pub struct Args {
    /// The global flags.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

/// The top-level commands. Their doc comments are their help texts.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Start a local cluster, or restart its stopped nodes
    Up(UpArgs),
    /// Stop a local cluster and keep its data
    Down(DownArgs),
    /// Run one node in the foreground
    Node(Box<NodeArgs>),
    /// Create a cluster from running nodes, once
    Init(InitArgs),
    /// Create a certificate authority, and certificates for nodes and users
    Cert(crate::cert::CertArgs),
    /// Print the value of a key, followed by a newline
    Get(GetArgs),
    /// Set a key to a value, or compare and set it
    Put(PutArgs),
    /// Append to the value of a key, creating the key if it does not exist
    Append(WriteArgs),
    /// Add to the integer in a key and print the result; a missing key counts as 0
    Increment(IncrementArgs),
    /// Set, extend or remove the time to live of a key
    Expire(ExpireArgs),
    /// Print the remaining time to live of a key in seconds, or `none`
    Ttl(KeyArgs),
    /// Delete a key, or all keys with a prefix
    Delete(crate::data::DeleteArgs),
    /// Compare, read and write several keys atomically, in any shards
    Txn(crate::txn::TxnArgs),
    /// List keys and values in key order
    Scan(ScanArgs),
    /// Print the changes of keys as they happen, in order for each key
    Watch(Box<crate::watch::WatchArgs>),
    /// Run a command while holding a lock
    Lock(crate::lock::LockArgs),
    /// Load an export, TSV or CSV, or copy a running Redis
    Import(ImportArgs),
    /// Write the keys to a file, as they are at one instant
    Export(ExportArgs),
    /// Create, list and delete the keyspaces of the etcd API, and copy a running etcd into one
    Etcd(crate::etcd::EtcdArgs),
    /// Administer groups, shards, replicas, nodes and cluster settings
    Ctl(CtlArgs),
    /// Manage users, their tokens and revoked certificates
    User(crate::users::UserArgs),
    /// Manage roles, which grant permissions on key prefixes
    Role(crate::users::RoleArgs),
    /// Start, list, verify, schedule and cancel backups
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Restore a backup into an empty cluster
    Restore(RestoreArgs),
    /// Manage cloud migrations, the jobs that copy the cluster to object storage
    #[command(subcommand)]
    Migration(MigrationCommand),
    /// Recover groups that have lost their quorum for good. This can lose acknowledged writes
    Recover(crate::recover::RecoverArgs),
    /// Show the nodes, groups, shards and shard moves, and each problem with its cause and next step. It
    /// needs no quorum
    Status,
    /// Check that the replicas of each group are identical and that each shard has exactly one owner
    #[command(after_help = crate::check::AFTER_HELP)]
    Check,
    /// Gather status, settings, metrics and recent logs into one archive, without secrets
    Doctor(crate::doctor::DoctorArgs),
    /// Print a script that makes a shell complete commands and flags
    Completions(crate::manual::CompletionsArgs),
    /// Write the man pages of all commands to a directory
    #[command(hide = true)]
    Man(crate::manual::ManArgs),
}
