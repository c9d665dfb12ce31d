//! Divides the long lists of commands in `--help` into sections, which clap can do only for flags.

use clap::Command;

use crate::args::GLOBAL_HEADING;

/// Headings, each with the space-separated names of its commands.
type Sections = &'static [(&'static str, &'static str)];

const TOP_LEVEL: Sections = &[
    ("Setup", "up down node init"),
    ("Key-value", "get put delete scan append increment expire ttl txn watch lock"),
    ("Administration", "status ctl check doctor recover"),
    ("Backup and transfer", "backup restore migration import export"),
    ("Security", "cert user role"),
    ("Shell", "completions"),
];
const CTL: Sections = &[
    ("Group and shard", "query join leave move rebalance"),
    ("Node and replica", "nodes drain remove-node add-replica remove-replica transfer-leader"),
    ("Maintenance", "settings finalize log-level compact reset-clock"),
];

/// Returns the top-level command with sections in its own help and in that of `ctl`.
pub fn grouped(command: Command) -> Command {
    with_sections(command, TOP_LEVEL).mut_subcommand("ctl", |ctl| with_sections(ctl, CTL))
}

fn with_sections(command: Command, sections: Sections) -> Command {
    let style = *command.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in sections {
        let members = names.split(' ').filter_map(|name| command.find_subcommand(name)).enumerate();
        let list = Command::new("section")
            .subcommands(members.map(|(index, member)| member.clone().display_order(index)))
            .disable_help_subcommand(true)
            .max_term_width(110)
            .help_template("{subcommands}")
            .render_help();
        template += &format!("{style}{heading} commands:{style:#}\n{}\n", list.ansi());
    }
    command.help_template(format!("{template}{style}{GLOBAL_HEADING}:{style:#}\n{{options}}{{after-help}}"))
}
