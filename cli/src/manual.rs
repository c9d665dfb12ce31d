//! `flotilla completions` and `flotilla man`: generate shell completions and man pages from the `--help`
//! texts.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::{Arg, Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::args::Args;
use crate::{VERSION, output};

const COMPLETIONS_AFTER_HELP: &str = "\
The Debian package installs the completions for bash, zsh and fish. Without it, add one of these lines to \
your shell's startup file:

    source <(flotilla completions bash)
    source <(flotilla completions zsh)
    flotilla completions fish | source";

/// Arguments of `flotilla completions`.
#[derive(clap::Args, Debug)]
#[command(after_help = COMPLETIONS_AFTER_HELP)]
pub struct CompletionsArgs {
    /// The shell that will run the script
    shell: Shell,
}

/// Arguments of `flotilla man`.
#[derive(clap::Args, Debug)]
pub struct ManArgs {
    /// Directory for the pages, such as ~/.local/share/man/man1; created if it does not exist
    dir: PathBuf,
}

/// Runs `flotilla completions`.
pub fn completions(args: &CompletionsArgs) -> Result<()> {
    // The generators would also offer hidden commands, and clap cannot remove a command.
    let all = Args::command();
    let mut visible = Command::new("flotilla")
        .version(VERSION)
        .args(all.get_arguments())
        .subcommands(all.get_subcommands().filter(|command| !command.is_hide_set()));
    // The generators panic if a write fails, so they do not get stdout.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible, "flotilla", &mut script);
    output::raw(&[&script])
}

/// Runs `flotilla man`.
pub fn man(ManArgs { dir }: &ManArgs) -> Result<()> {
    let mut command = Args::command().disable_help_subcommand(true);
    command.build();
    std::fs::create_dir_all(dir)
        .and_then(|()| write_pages(&command, dir))
        .with_context(|| format!("cannot write the man pages to {}", dir.display()))
}

/// Appends the name of the flag's environment variable to its description. Unlike `--help`, a page must not
/// show the current value.
fn show_variable(arg: Arg) -> Arg {
    let parts = arg.get_long_help().or(arg.get_help()).zip(arg.get_env());
    match parts.map(|(help, variable)| format!("{help} [env: {}]", variable.display())) {
        Some(help) => arg.long_help(help),
        None => arg,
    }
}

fn write_pages(command: &Command, dir: &Path) -> std::io::Result<()> {
    // An empty date must be quoted, or the next field of the title line takes its place.
    let page = Man::new(command.clone().mut_args(show_variable)).date("\"\"");
    page.source(format!("Flotilla {VERSION}")).manual("Flotilla Manual").generate_to(dir)?;
    let mut visible = command.get_subcommands().filter(|command| !command.is_hide_set());
    visible.try_for_each(|command| write_pages(command, dir))
}
