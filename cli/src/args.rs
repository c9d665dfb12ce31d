//! The command line of `flotilla`.

use std::ffi::OsString;

use clap::{Parser, Subcommand};

use crate::GlobalArgs;
use crate::check::CheckArgs;
use crate::ctl::CtlArgs;
use crate::data::{CasArgs, GetArgs, KeyArgs, PutArgs, ScanArgs, WriteArgs};
use crate::down::DownArgs;
use crate::export::ExportArgs;
use crate::import::ImportArgs;
use crate::migration::MigrationArgs;
use crate::migration::store::StoreArgs;
use crate::node::NodeArgs;
use crate::up::UpArgs;

const AFTER_HELP: &str = "\
Exit codes:
  0  done; for `status`: healthy; for `check`: everything holds
  1  no: the key is not there, the compare failed, the cluster refused, something went wrong
  2  misuse: the command line, a setting or the input makes no sense
  3  nobody answered, or not before the deadline (--timeout); the outcome of a write may be unknown, and then is said to be

With --json, keys and values that are UTF-8 stand in \"key\" and \"value\", others in \"key_hex\" and \"value_hex\" (lower-case
hexadecimal digits, two for each byte).

Benchmarks, chaos runs, history checks and reports are in a second program, flotilla-lab (make lab).";

/// A distributed key-value store: starts clusters, reads and writes, administers.
#[derive(Parser, Debug)]
#[command(name = "flotilla", version, after_help = AFTER_HELP, max_term_width = 110)]
pub struct Args {
    /// Shared by all commands.
    #[command(flatten)]
    pub common: GlobalArgs,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Start a cluster of real processes on this machine, or those of its nodes that are not running
    Up(UpArgs),
    /// Stop the cluster that `up` started; its data stays
    Down(DownArgs),
    /// Run one node in the foreground
    Node(Box<NodeArgs>),
    /// Print the value of a key and a newline
    Get(GetArgs),
    /// Store a value
    Put(PutArgs),
    /// Add to the end of a value (an absent key counts as empty)
    Append(WriteArgs),
    /// Remove a key
    Delete(KeyArgs),
    /// Compare and set: store NEW only if the value is OLD
    Cas(CasArgs),
    /// List keys and values in key order
    Scan(ScanArgs),
    /// Store every line of a file: key, tab, value
    Import(ImportArgs),
    /// Write all keys and values to a file, in key order
    Export(ExportArgs),
    /// Administer: groups, shards, nodes
    Ctl(CtlArgs),
    /// Carry the cluster to object storage, and look after that
    Migration(Box<MigrationArgs>),
    /// Stand in front of a bucket and hand out presigned URLs, so that clusters need none of its keys
    MigrationStore(Box<StoreArgs>),
    /// Say what is healthy, what is not and why, and what is moving or stuck
    Status,
    /// Compare the replicas of each group and the shards of all groups
    Check(CheckArgs),
    #[command(hide = true)]
    Bench(LabArgs),
    #[command(hide = true)]
    Chaos(LabArgs),
    #[command(hide = true)]
    Report(LabArgs),
}

/// This command is in `flotilla-lab`, which `make lab` builds
// Any arguments are accepted, including `--help`, so that the user is always told where the command is.
#[derive(clap::Args, Debug)]
#[command(disable_help_flag = true)]
pub struct LabArgs {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    ignored: Vec<OsString>,
}
