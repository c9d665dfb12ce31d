//! Tests of what the packages hold besides the binary: the settings file, completions and man pages.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::help::{Flag, all_commands, flags, node_setting_flags};
use crate::{EXIT_FAILURE, EXIT_USAGE, assert_fails, decode_output, flotilla, run};

const UPDATE_COMMAND: &str = "UPDATE_GOLDENFILES=1 cargo test --workspace --test cli packaged_files";
/// The part of the settings file after this line is generated from `--help`.
const SETTINGS_HEADER: &str = "\n# set with `flotilla ctl settings`.\n";
const COLUMNS_MAX: usize = 100;

fn settings_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/flotilla.toml")
}

/// Returns the description of `flag` as comment lines, followed by its key and default, commented out.
fn render_setting(flag: &Flag, all: &[Flag]) -> String {
    let (description, _) = flag.text.split_once(" [default: ").expect("every node setting has a default");
    let description = all.iter().fold(format!("{description}."), |text, flag| {
        text.replace(&format!("--{}", flag.name), &flag.name.replace('-', "_"))
    });
    let mut lines = vec!["#".to_owned()];
    for word in description.replace("Comma-separated", "A list of").split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COLUMNS_MAX => *line += &format!(" {word}"),
            _ => lines.push(format!("# {word}")),
        }
    }
    let value = match flag.annotation("default").expect("every node setting has a default") {
        "none" if flag.name.ends_with("-dir") => "\"\"".to_owned(),
        "none" => "[]".to_owned(),
        bare if bare.parse::<u64>().is_ok() || bare.parse::<bool>().is_ok() => bare.to_owned(),
        with_unit => format!("{with_unit:?}"),
    };
    format!("\n{}\n#{} = {value}\n", lines.join("\n"), flag.name.replace('-', "_"))
}

#[test]
fn settings_file_shows_every_node_setting_with_its_help_and_default() {
    let text = std::fs::read_to_string(settings_path()).expect("the file is readable");
    let (head, actual) = text.split_once(SETTINGS_HEADER).expect("the file has the header");
    let all = node_setting_flags();
    let expected: String = all.iter().map(|flag| render_setting(flag, &all)).collect();
    if std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        let text = format!("{head}{SETTINGS_HEADER}{expected}");
        return std::fs::write(settings_path(), text).expect("the file is writable");
    }
    let difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    assert!(
        actual == expected,
        "deploy/flotilla.toml is out of date; run `{UPDATE_COMMAND}`. First differing line: {difference:?}"
    );
}

#[test]
fn settings_file_has_every_key_and_is_valid_when_uncommented() {
    let shipped = std::fs::read_to_string(settings_path()).expect("the file is readable");
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("flotilla.toml");
    let refusal = |text: &str| {
        std::fs::write(&path, text).expect("written");
        // The missing certificates stop the node after all other checks, and before it creates anything.
        let mut command = flotilla();
        command.args(["node", "--certs-dir", "/nonexistent/certs", "--settings"]).arg(&path);
        let result = decode_output(command.output().expect("the binary runs"));
        assert_eq!(result.code, EXIT_USAGE, "{}", result.err);
        result.err
    };
    let uncomment = |line: &str| {
        let setting = line.strip_prefix('#').filter(|rest| rest.starts_with(char::is_alphabetic));
        format!("{}\n", setting.unwrap_or(line))
    };
    let uncommented: String = shipped.lines().map(uncomment).collect();

    let error = refusal("nonsense = 1");
    let (_, names) = error.split_once("expected one of ").expect("the error lists the valid keys");
    let valid: BTreeSet<&str> = names.split('`').skip(1).step_by(2).collect();
    let table: toml::Table = uncommented.parse().expect("the file is TOML");
    assert_eq!(table.keys().map(String::as_str).collect::<BTreeSet<_>>(), valid);

    let error = refusal(&shipped);
    assert!(error.contains("the cluster id is missing"), "{error}");
    let error = refusal(&uncommented);
    assert!(error.contains("/nonexistent/certs"), "{error}");
}

#[test]
fn bash_completes_commands_and_flags_but_not_hidden_commands() {
    let dir = tempfile::tempdir().expect("a directory");
    let script = dir.path().join("flotilla.bash");
    std::fs::write(&script, run(&["completions", "bash"]).out).expect("written");
    let complete = |line: &str| {
        let program = r#"source "$0"; COMP_WORDS=(flotilla "$@"); COMP_CWORD=$#
            _flotilla flotilla "${COMP_WORDS[-1]}" "${COMP_WORDS[-2]}"; echo -n "${COMPREPLY[*]}""#;
        let output = Command::new("bash").args(["-c", program]).arg(&script).args(line.split(' ')).output();
        decode_output(output.expect("bash runs")).out
    };
    assert_eq!(complete("stat"), "status");
    assert_eq!(complete("ctl transfer"), "transfer-leader");
    assert_eq!(complete("ctl remove-replica --t"), "--to --timeout --token");
    assert_eq!(complete("node --heartbeat"), "--heartbeat");
    assert_eq!(complete("migration store --endpoints"), "--endpoints");
    assert_eq!(complete("b"), "backup");
    for shell in ["zsh", "fish"] {
        assert!(run(&["completions", shell]).out.contains("transfer-leader"), "{shell}");
    }
    assert_fails(&["completions", "cmd"], EXIT_USAGE, &["bash", "zsh"]);
}

#[test]
fn every_command_has_a_man_page_with_its_flags_and_variables() {
    let dir = tempfile::tempdir().expect("a directory");
    let pages = dir.path().join("man/man1");
    let mut command = flotilla();
    command.arg("man").arg(&pages).env("FLOTILLA_ZONE", "value_at_build_time");
    assert!(command.status().expect("the binary runs").success());
    let commands = all_commands();
    for (command, help) in &commands {
        let name = format!("flotilla {command}").trim_end().replace(' ', "-");
        let page = std::fs::read_to_string(pages.join(format!("{name}.1"))).expect(&name).replace("\\-", "-");
        assert!(!page.contains("value_at_build_time"), "{name}");
        for flag in flags(help) {
            assert!(page.contains(&format!("--{}", flag.name)), "{name} lacks --{}", flag.name);
            let variable = flag.annotation("env").unwrap_or_default().trim_end_matches('=');
            assert!(page.contains(variable), "{name} lacks {variable}");
        }
    }
    let count = std::fs::read_dir(&pages).expect("the directory exists").count();
    assert_eq!(count, commands.len(), "--help lacks a command; add it to a section in cli/src/help.rs");
    assert_fails(&["man", "/dev/null/man1"], EXIT_FAILURE, &["cannot write the man pages to /dev/null/man1"]);
}

#[test]
fn version_names_the_commit_if_the_sources_have_one() {
    let printed = run(&["--version"]).out;
    let suffix = printed.trim_end().strip_prefix(concat!("flotilla ", env!("CARGO_PKG_VERSION")));
    let commit = suffix.expect(&printed).strip_prefix('+');
    if let Some(given) = option_env!("FLOTILLA_COMMIT").filter(|given| !given.is_empty()) {
        return assert_eq!(commit, Some(given));
    }
    let exists = |revision: &str| {
        let mut git = Command::new("git");
        git.current_dir(env!("CARGO_MANIFEST_DIR")).args(["--git-dir=../.git", "cat-file", "-t", revision]);
        git.output().map(|output| output.stdout == b"commit\n").ok()
    };
    match exists("HEAD") {
        // HEAD may have moved since the build.
        Some(has_head) => assert_eq!(commit.and_then(exists), has_head.then_some(true), "{printed}"),
        // There is no git on the PATH, although the build may have had one.
        None => assert!(commit.is_none_or(|commit| u64::from_str_radix(commit, 16).is_ok()), "{printed}"),
    }
}
