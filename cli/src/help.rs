//! Divides the long lists of commands in `--help` into sections, which clap can do only for flags, and
//! suggests commands by meaning, which clap can do only by spelling.

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use crate::args::GLOBAL_HEADING;

/// Headings, each with the space-separated names of its commands.
type Sections = &'static [(&'static str, &'static str)];

const TOP_LEVEL: Sections = &[
    ("Setup", "up down node init"),
    ("Key-value", "get put delete scan append increment expire ttl txn watch lock"),
    ("Administration", "status ctl etcd check doctor recover"),
    ("Backup and transfer", "backup restore migration import export"),
    ("Security", "cert user role"),
    ("Shell", "completions"),
];
const CTL: Sections = &[
    ("Group and shard", "query join leave move rebalance"),
    ("Node and replica", "nodes drain remove-node add-replica remove-replica transfer-leader"),
    ("Maintenance", "settings finalize log-level compact reset-clock"),
];

/// Commands, each with the space-separated names that other stores and tools have for it.
const SYNONYMS: &[(&str, &str)] = &[
    ("put", "set write insert update add cas"),
    ("get", "read cat fetch exists"),
    ("delete", "del rm remove unset unlink"),
    ("scan", "ls list keys range find count"),
    ("increment", "incr incrby decr decrby decrement"),
    ("txn", "transaction multi batch mset mget"),
    ("watch", "subscribe tail"),
    ("import", "load"),
    ("export", "dump"),
    ("backup", "snapshot save"),
    ("up", "start"),
    ("down", "stop shutdown"),
    ("node", "serve server"),
    ("status", "health info ping"),
    ("etcd", "keyspace keyspaces tenant tenants"),
    ("ctl join", "join"),
    ("ctl leave", "leave"),
    ("ctl move", "move"),
    ("ctl query", "query"),
    ("ctl nodes", "nodes member members"),
    ("ctl settings", "config settings"),
];

/// If `error` is about an unknown top-level command with a known meaning, makes it suggest only that command.
pub fn suggest_synonym(command: Command, mut error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let matches = command.allow_external_subcommands(true).try_get_matches().ok();
    let word = matches.as_ref().and_then(|it| it.subcommand_name()).unwrap_or_default().to_lowercase();
    if let Some((name, _)) = SYNONYMS.iter().find(|(_, names)| names.split(' ').any(|name| name == word)) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![(*name).to_owned()]));
    }
    error
}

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
