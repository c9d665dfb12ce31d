//! Reads the `--help` output of every command, and checks the flags that it lists.

use flotilla_cli::units::{Unit, flag_of};
use flotilla_node::NodeSettings;
use flotilla_proto::migration_v1::JobOptions;

use crate::{EXIT_SUCCESS, decode_output, flotilla, run};

/// Flags that take a value and have no default, because they are required or their absence needs no
/// explanation.
const FLAGS_WITHOUT_DEFAULT: [&str; 10] = [
    "node --node",
    "node --cluster",
    "node --dir",
    "node --listen",
    "node --controllers",
    "node --settings",
    "cert create-node --hosts",
    "ctl remove-replica --to",
    "migration cutover --to",
    "restore --external-id",
];

/// One flag of a help text.
#[derive(PartialEq, Eq, Debug)]
pub struct Flag {
    /// The long name, without the leading `--`.
    pub name: String,
    pub takes_value: bool,
    /// The description and clap's bracketed annotations, on one line.
    pub text: String,
}

impl Flag {
    /// Returns the value of an annotation such as `[default: 4]`.
    pub fn annotation(&self, key: &str) -> Option<&str> {
        let (_, rest) = self.text.split_once(&format!("[{key}: "))?;
        Some(rest.split_once(']')?.0)
    }
}

/// Returns the long help of `command`, such as `"ctl join"`, independent of the terminal and the environment.
pub fn help(command: &str) -> String {
    let mut process = flotilla();
    process.args(command.split_whitespace()).arg("--help");
    process.env("COLUMNS", "110").env("NO_COLOR", "1").env_remove("CLICOLOR_FORCE");
    let result = decode_output(process.output().expect("the binary runs"));
    assert_eq!(result.code, EXIT_SUCCESS, "{command}: {}", result.err);
    result.out.trim_end().lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

/// Returns every visible command with its help, parents first. The top-level command is the empty string.
pub fn all_commands() -> Vec<(String, String)> {
    let mut commands = Vec::new();
    let mut pending = vec![String::new()];
    while let Some(command) = pending.pop() {
        let text = help(&command);
        let names: Vec<&str> = text
            .split("\n\n")
            .filter_map(|section| section.split_once('\n'))
            .filter(|(heading, _)| heading.to_lowercase().ends_with("commands:"))
            .flat_map(|(_, list)| list.lines())
            .filter(|line| !line.starts_with("   "))
            .filter_map(|line| line.split_whitespace().next())
            .filter(|name| *name != "help")
            .collect();
        pending.extend(names.iter().rev().map(|name| format!("{command} {name}").trim_start().to_owned()));
        commands.push((command, text));
    }
    commands
}

/// Parses the flags of a help text. Clap indents a flag by at most 6 columns, and its description by more.
pub fn flags(help: &str) -> Vec<Flag> {
    let mut entries: Vec<Vec<&str>> = Vec::new();
    let mut is_in_flag = false;
    for line in help.lines().filter(|line| !line.is_empty()) {
        let indent = line.len() - line.trim_start().len();
        if indent <= 6 {
            is_in_flag = indent >= 2 && line.trim_start().starts_with('-');
            entries.extend(is_in_flag.then(Vec::new));
        }
        if let Some(words) = entries.last_mut().filter(|_| is_in_flag) {
            words.extend(line.split_whitespace());
        }
    }
    let parse = |words: &Vec<&str>| {
        let at = words.iter().position(|word| word.starts_with("--")).expect("every flag has a long name");
        let takes_value =
            words.get(at + 1).is_some_and(|word| word.starts_with('<') || word.starts_with("[<"));
        let text = words[at + 1 + usize::from(takes_value)..].join(" ");
        // An optional value is shown as `--name[=<VALUE>]`.
        let name = words[at][2..].chars().take_while(|c| *c != '[').collect();
        Flag { name, takes_value, text }
    };
    entries.iter().map(parse).collect()
}

/// Returns the flags of `flotilla node` that are node settings.
pub fn node_setting_flags() -> Vec<Flag> {
    let defaults = toml::Table::try_from(NodeSettings::default()).expect("the defaults are valid TOML");
    let mut found = flags(&help("node"));
    found.retain(|flag| defaults.keys().any(|field| flag_of(field) == flag.name));
    assert_eq!(found.len(), defaults.len() - 3, "every node setting has a flag, except the three for tests");
    found
}

#[test]
fn every_flag_with_a_value_shows_its_default() {
    let mut checked = 0;
    for (command, text) in all_commands() {
        for flag in flags(&text).iter().filter(|flag| flag.takes_value) {
            let name = format!("{command} --{}", flag.name);
            let has_default = !FLAGS_WITHOUT_DEFAULT.contains(&name.as_str());
            assert_eq!(flag.annotation("default").is_some(), has_default, "{name}: {}", flag.text);
            checked += 1;
        }
    }
    assert!(checked > 100, "found only {checked} flags");
}

#[test]
fn node_help_shows_the_real_defaults() {
    let defaults = toml::Table::try_from(NodeSettings::default()).expect("the defaults are valid TOML");
    for flag in node_setting_flags() {
        let (field, default) = defaults.iter().find(|(field, _)| flag_of(field) == flag.name).unwrap();
        let shown = flag.annotation("default").expect("the flag shows a default");
        let shown = match shown.parse::<bool>() {
            Ok(value) => toml::Value::Boolean(value),
            Err(_) if shown == "none" && flag.name.ends_with("-dir") => toml::Value::String(String::new()),
            Err(_) if shown == "none" => toml::Value::Array(Vec::new()),
            Err(_) => toml::Value::Integer(Unit::of(field).parse(shown).unwrap().try_into().unwrap()),
        };
        assert_eq!(shown, *default, "{}", flag.name);
    }
}

#[test]
fn backup_help_shows_the_real_defaults() {
    let flags = flags(&help("backup start"));
    let bounds = JobOptions::default().with_defaults().bounds();
    let hidden = ["file_bytes", "multipart_bytes"];
    for (field, default, ..) in bounds.into_iter().filter(|(field, ..)| !hidden.contains(field)) {
        let flag = flags.iter().find(|flag| flag.name == flag_of(field)).expect(field);
        assert_eq!(flag.annotation("default"), Some(Unit::of(field).format(default).as_str()), "{field}");
    }
}

#[test]
fn short_help_omits_tuning_flags() {
    let cases: [(&[&str], _, _); 2] = [
        (&["node"], "--memory-limit-bytes", "--election-min"),
        (&["backup", "start"], "--freeze-until", "--part-bytes"),
    ];
    for (command, common, tuning) in cases {
        let short = run(&[command, &["-h"]].concat()).out;
        assert!(short.contains(common) && !short.contains(tuning), "{short}");
        assert!(help(&command.join(" ")).contains(tuning));
    }
}
