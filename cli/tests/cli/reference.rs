//! Generates `wiki/CLI-reference.md` and checks that the committed page is current.

use std::path::Path;

use flotilla_cli::units::Unit;
use flotilla_proto::ctrl_v1::settings::SETTINGS;

use crate::help::{all_commands, node_setting_flags};

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test --workspace --test cli reference";
const COLUMNS_MAX: usize = 120;

fn render() -> String {
    let mut page = format!(
        "# CLI and settings reference\n\n\
         This page is generated from `--help` by `cli/tests/cli/reference.rs`. Do not edit it; regenerate it \
         with\n\
         `{UPDATE_COMMAND}`.\n\n\
         Contents: [Commands](#commands), [Node settings](#node-settings), [Cluster \
         settings](#cluster-settings).\n\n\
         ## Commands\n\n\
         Every command also takes the global options that are listed under [flotilla](#flotilla).\n"
    );
    for (command, help) in all_commands() {
        for line in help.lines() {
            assert!(line.chars().count() <= COLUMNS_MAX, "the help of {command:?} is too wide: {line}");
        }
        let help = if command.is_empty() { help } else { without_global_options(&help) };
        let title = format!("flotilla {command}");
        page += &format!("\n### {}\n\n```text\n{help}```\n", title.trim_end());
    }
    page + &node_settings() + &cluster_settings()
}

/// Removes the section of global options, which ends at the next line that is not indented.
fn without_global_options(help: &str) -> String {
    let (before, section) = help.split_once("Global options:\n").expect("every command has global options");
    let after: String =
        section.split_inclusive('\n').skip_while(|line| line.starts_with([' ', '\n'])).collect();
    format!("{before}{after}").trim_end().to_owned() + "\n"
}

fn node_settings() -> String {
    let mut text = "\n## Node settings\n\n\
        A node reads its settings at startup. A flag overrides the environment variable, which overrides the \
        key in the\n\
        `--settings` file. The key is the flag's name with `_` in place of `-`.\n\
        [flotilla node](#flotilla-node) describes each setting.\n\n\
        | Flag | Environment variable | Default |\n|---|---|---|\n"
        .to_owned();
    for flag in node_setting_flags() {
        let variable = flag.annotation("env").expect("every node setting has an environment variable");
        let default = flag.annotation("default").expect("every node setting has a default");
        text += &format!("| `--{}` | `{}` | `{default}` |\n", flag.name, variable.trim_end_matches('='));
    }
    text
}

fn cluster_settings() -> String {
    let mut text = "\n## Cluster settings\n\n\
        Cluster settings are replicated, and `flotilla ctl settings NAME=VALUE` changes them at run time.\n\n\
        | Setting | Default | Description |\n|---|---|---|\n"
        .to_owned();
    for setting in SETTINGS {
        let default = match setting.name {
            "replicas" => "`3` after `flotilla init`".to_owned(),
            "auto-groups" | "auto-rebalance" => "`1` after a plain `flotilla init`".to_owned(),
            _ => format!("`{}`", Unit::of_setting(setting).format(setting.default)),
        };
        text += &format!("| `{}` | {default} | {} |\n", setting.name, setting.description);
    }
    text
}

#[test]
fn reference_page_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../wiki/CLI-reference.md");
    let expected = render();
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        std::fs::write(&path, &expected).expect("the page is writable");
    }
    let actual = std::fs::read_to_string(&path).unwrap_or_default();
    let difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    assert!(
        actual == expected,
        "wiki/CLI-reference.md is out of date; run `{UPDATE_COMMAND}`. First differing line: {difference:?}"
    );
}
