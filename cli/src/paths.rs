//! Expands `~` in every path on the command line or in a variable. A shell leaves it after `--flag=`.

use std::any::TypeId;
use std::path::PathBuf;

use clap::builder::{PathBufValueParser, TypedValueParser};
use clap::{Arg, Command};
use flotilla_resources::user_file;

/// Makes all path arguments of `command` and its subcommands expand a leading `~`.
pub fn expand_home(command: Command) -> Command {
    let expand = |arg: Arg| match arg.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
        true => arg.value_parser(PathBufValueParser::new().try_map(|path| user_file::expand_home(&path))),
        false => arg,
    };
    command.mut_args(expand).mut_subcommands(expand_home)
}
