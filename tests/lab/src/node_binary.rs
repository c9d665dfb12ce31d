//! Finds the `flotilla` binary that the harnesses run nodes with.

use std::path::PathBuf;

use anyhow::{Context, Result};
use flotilla_cli::exit;

/// The `--binary` flag, shared by the commands that start nodes.
#[derive(clap::Args, Debug)]
pub struct NodeBinary {
    /// The flotilla binary to run nodes with [default: flotilla in the directory of flotilla-lab]
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
}

impl NodeBinary {
    /// Returns the absolute path of the binary. A missing file is a usage error.
    pub fn path(&self) -> Result<PathBuf> {
        let path = match &self.binary {
            Some(path) => std::path::absolute(path).context("--binary")?,
            None => std::env::current_exe()
                .context("cannot find the path of this program")?
                .with_file_name("flotilla"),
        };
        if !path.is_file() {
            return Err(exit::usage_error(format!(
                "there is no flotilla binary at {}: build it with `make build`, or pass --binary",
                path.display()
            )));
        }
        Ok(path)
    }
}
