//! `flotilla check`: compares the replicas of a live cluster and checks its key space.

mod key_space;
mod replicas;

use std::path::PathBuf;

use anyhow::Result;

use crate::{GlobalArgs, exit};

const AFTER_HELP: &str = "\
A live cluster: all replicas of a group at the same applied index must hold the same rows (I6), and the groups' shards must
make up the whole key space, each served by the group that the configuration names, with nothing left behind (I7). While
shards move the second is not known; it is asked for some seconds.

To check the history of a recorded run, use flotilla-lab check --history.

Exit codes: 0 everything holds; 1 something does not, or is not known; 3 nobody answered.";

/// Arguments of `flotilla check`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CheckArgs {
    /// Accepted only to point to `flotilla-lab`.
    #[arg(long, hide = true)]
    history: Option<PathBuf>,
}

/// `flotilla check`.
pub async fn run(common: &GlobalArgs, args: CheckArgs) -> Result<()> {
    match args.history {
        Some(_) => Err(exit::lab_command_error("check --history")),
        None => replicas::run(common).await,
    }
}
