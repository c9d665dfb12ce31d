//! The `flotilla` command: runs nodes and local clusters, reads and writes keys, and administers a cluster.
//!
//! ```text
//!   args --> one module per command --> exit code: 0 success, 1 failure, 2 usage error, 3 unreachable
//!                |            |
//!                |            `-- connect (client library): data commands and `ctl`
//!                `--------------- probe (plain gRPC): status, check, up; needs no controller quorum
//! ```
//!
//! * Results go to stdout ([`output`]), as text or, with `--json`, as JSON. Progress, warnings and errors go
//!   to stderr.
//! * A command returns an `anyhow::Error`, from which [`exit`] derives the exit code.
//! * A local cluster is a directory (`cluster_dir`) with one node process (`process`) per subdirectory.
//! * [`duration`] and [`units`] parse every duration, size and rate.
//! * The servers enforce all rules of the cluster. Where this crate validates a value early to give a better
//!   error, it uses the same code as the server.
//!
//! The doc comments of the clap types are the `--help` texts, and a test generates `wiki/CLI-reference.md`
//! from those. After changing one, run `UPDATE_GOLDENFILES=1 cargo test --workspace --test cli reference`.
//!
//! This crate is a library so that `flotilla-lab` (`tests/lab`) can share its flags, output and exit codes,
//! and so that the fuzz targets can reach its parsers. Only what those two need is public; it is not a stable
//! API.

mod args;
mod cert;
mod check;
mod cluster_dir;
mod connect;
mod credentials;
mod ctl;
mod data;
mod doctor;
mod down;
pub mod duration;
pub mod endpoints;
mod env_vars;
mod etcd;
pub mod exit;
mod export;
mod help;
mod import;
mod init;
pub mod lines;
mod lock;
mod manual;
mod migration;
mod monitor;
mod node;
pub mod output;
mod panic;
mod paths;
mod ports;
pub mod probe;
mod process;
mod progress;
mod recover;
mod redis_copy;
mod status;
mod stop;
pub mod table;
mod txn;
pub mod units;
mod up;
mod users;
mod watch;

use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use args::{Args, Command};
use migration::MigrationCommand::Store;
use migration::client::MigrationClient;

pub use args::GlobalArgs;
pub use cluster_dir::ClusterDir;
pub use ctl::spec::parse as parse_group_spec;
pub use flotilla_admin::health::assess as cluster_health;
pub use process::find_running as running_node;
pub use progress::Progress;
pub use redis_copy::parse_source_reply;
pub use stop::{ShutdownSignals, stop as stop_nodes};
pub use up::start_missing as start_missing_nodes;

/// The version, with the commit if `build.rs` has found one: `0.1.0+b270948ab`.
pub(crate) const VERSION: &str = env!("FLOTILLA_VERSION");

/// The highest soft limit on open files that the process sets. A node never needs more, and some programs
/// that inherit a higher limit are slow to start.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Runs the `flotilla` command with the arguments of this process.
pub fn main() -> ExitCode {
    panic::exit_on_panic();
    if std::env::args_os().next().is_some_and(|name| name == lock::WATCHDOG_NAME) {
        lock::watchdog();
        return ExitCode::SUCCESS;
    }
    let args = parse_args();
    // A node writes the warnings to its log instead.
    if args.as_ref().map_or_else(clap::Error::use_stderr, |args| !matches!(args.command, Command::Node(_))) {
        env_vars::warnings().iter().for_each(|text| output::stderr_line(format_args!("warning: {text}")));
    }
    let args = match args {
        Ok(args) => args,
        // The message may quote an argument, which clap would print as it is.
        Err(error) if error.use_stderr() => {
            output::stderr_line(error.render().to_string().trim_end());
            return ExitCode::from(exit::ExitStatus::Usage as u8);
        }
        Err(help) => help.exit(),
    };
    let workers = match &args.command {
        Command::Node(node) => Some(node.workers()),
        _ => None,
    };
    let is_node = workers.is_some();
    let code = run(workers, dispatch(args));
    if is_node {
        exit::exit_immediately(code);
    }
    flotilla_node::logging::flush();
    ExitCode::from(code)
}

fn parse_args() -> Result<Args, clap::Error> {
    // Clap returns a help text as an error. Only then is it worth the time to lay out the lists of commands.
    let command = || paths::expand_home(Args::command());
    let matches = command().try_get_matches().or_else(|_| help::grouped(command()).try_get_matches());
    let matches = matches.map_err(|error| help::suggest_synonym(Args::command(), error))?;
    let mut args = Args::from_arg_matches(&matches).map_err(|error| error.format(&mut Args::command()))?;
    let is_default = |flag| matches.value_source(flag) == Some(ValueSource::DefaultValue);
    args.global.has_default_timeout = is_default("timeout");
    args.global.has_default_endpoints = is_default("endpoints");
    Ok(args)
}

/// Runs `command` on a new runtime with `workers` threads (default: one per CPU), after raising the limit on
/// open files. Prints its error, if any, and returns the exit code.
pub fn run(workers: Option<usize>, command: impl Future<Output = Result<()>>) -> u8 {
    block_on(workers, command).map_or_else(|error| exit::report(&error), |()| 0)
}

fn block_on(workers: Option<usize>, command: impl Future<Output = Result<()>>) -> Result<()> {
    raise_open_file_limit();
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // Idle blocking threads take turns, so with the default of 10 seconds a node's periodic disk checks would
    // keep dozens of them alive after a burst.
    runtime.thread_keep_alive(std::time::Duration::from_secs(1));
    if let Some(workers) = workers {
        runtime.worker_threads(workers);
    }
    let runtime = runtime.enable_all().build().context("cannot start the asynchronous runtime")?;
    let done = runtime.block_on(Box::pin(command));
    // A blocked read of stdin must not prevent the process from exiting.
    runtime.shutdown_background();
    done
}

/// Raises the soft limit on open files to [`OPEN_FILES_MAX`], or to the hard limit if that is lower.
fn raise_open_file_limit() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let desired = maximum.map_or(OPEN_FILES_MAX, |hard_limit| hard_limit.min(OPEN_FILES_MAX));
    if current.is_some_and(|files| files < desired) {
        // A failure is not fatal: the node can then hold fewer connections and SSTs.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum });
    }
}

async fn dispatch(Args { mut global, command }: Args) -> Result<()> {
    // These commands must work whichever cluster's credentials the environment variables name.
    use Command::{Cert, Completions, Down, Man, Migration, Node, Up};
    if !matches!(command, Up(_) | Down(_) | Node(_) | Cert(_) | Migration(Store(_)) | Completions(_) | Man(_))
    {
        global.load_credentials()?;
    }
    match command {
        Command::Up(args) => Box::pin(up::run(&global, args)).await,
        Command::Down(args) => down::run(&global, &args).await,
        Command::Node(args) => Box::pin(node::run(*args)).await,
        Command::Init(args) => Box::pin(init::run(&global, args)).await,
        Command::Cert(args) => cert::run(&global, args),
        Command::Get(args) => Box::pin(data::get(&global, args)).await,
        Command::Put(args) => Box::pin(data::put(&global, args)).await,
        Command::Append(args) => Box::pin(data::append(&global, args)).await,
        Command::Increment(args) => Box::pin(data::increment(&global, args)).await,
        Command::Expire(args) => Box::pin(data::expire(&global, args)).await,
        Command::Ttl(args) => Box::pin(data::ttl(&global, args)).await,
        Command::Delete(args) => Box::pin(data::delete(&global, args)).await,
        Command::Scan(args) => Box::pin(data::scan(&global, args)).await,
        Command::Txn(args) => Box::pin(txn::run(&global, args)).await,
        Command::Watch(args) => Box::pin(watch::run(&global, *args)).await,
        Command::Lock(args) => Box::pin(lock::run(&global, args)).await,
        Command::Import(args) => Box::pin(import::run(&global, args)).await,
        Command::Export(args) => Box::pin(export::run(&global, args)).await,
        Command::Etcd(args) => Box::pin(etcd::run(&global, args)).await,
        Command::Ctl(args) => Box::pin(ctl::run(&global, args.command)).await,
        Command::User(args) => Box::pin(users::run_user(&global, args)).await,
        Command::Role(args) => Box::pin(users::run_role(&global, args)).await,
        Command::Backup(command) => Box::pin(migration::backup(&global, command)).await,
        Command::Restore(args) => {
            Box::pin(migration::restore::run(&global, &MigrationClient::new(&global), args)).await
        }
        Command::Migration(command) => Box::pin(migration::run(&global, command)).await,
        Command::Recover(args) => Box::pin(recover::run(&global, args.command)).await,
        Command::Status => Box::pin(status::run(&global)).await,
        Command::Doctor(args) => Box::pin(doctor::run(&global, args)).await,
        Command::Check => Box::pin(check::run(&global)).await,
        Command::Completions(args) => manual::completions(&args),
        Command::Man(args) => manual::man(&args),
    }
}
