//! The syntax of a credentials file: a `.env` file, or an AWS credentials file with one profile.
//!
//! An INI parser reads both. Unlike a `.env` parser, it gives `$` and `\` in a secret no meaning.

use std::collections::BTreeMap;

use ini::{Ini, ParseOption};

use crate::address::Cloud;
use crate::credentials::{INSTANCE_PROFILE_VAR, STORE_TOKEN_VAR, STORE_URL_VAR, is_misspelled_backup_key};
use crate::encryption::BACKUP_KEY_VAR;

const OWN_NAMES: [&str; 4] = [BACKUP_KEY_VAR, STORE_TOKEN_VAR, STORE_URL_VAR, INSTANCE_PROFILE_VAR];
/// The settings that the files of the AWS CLI have without the prefix `AWS_`.
const AWS_CLI_NAMES: [&str; 3] = ["REGION", "CA_BUNDLE", "ENDPOINT_URL"];
const MALFORMED: &str = "expected NAME=value, with any quotes closed on the same line";

/// Returns the settings in `text` under the names of their environment variables. The error names the line
/// and the problem, and quotes no value.
pub(crate) fn parse(text: &str) -> Result<BTreeMap<String, String>, String> {
    let mut settings = BTreeMap::new();
    let mut profile: Option<String> = None;
    // The profile that has set each cloud's settings, and each of our own.
    let mut profiles: BTreeMap<&str, String> = BTreeMap::new();
    let text = text.replace("\r\n", "\n");
    // Given the whole text, the parser would join a line without `=`, or with a final `\`, to the next.
    for (line, number) in text.split(['\r', '\n']).map(str::trim).zip(1..) {
        let at_line = |problem: &str| format!("line {number}: {problem}");
        let options = ParseOption { enabled_escape: false, ..ParseOption::default() };
        let parsed = Ini::load_from_str_opt(line, options).map_err(|_| at_line(MALFORMED))?;
        if let Some(section) = parsed.sections().flatten().next() {
            profile = Some(section.strip_prefix("profile ").unwrap_or(section).to_owned());
        }
        for (name, value) in parsed.iter().flat_map(|(_, properties)| properties.iter()) {
            let name = variable_name(name).map_err(at_line)?;
            if !line.contains(value) {
                return Err(at_line("the value has quotes within its quotes; enclose it in the other kind"));
            }
            if let Some((topic, profile)) = topic(&name).zip(profile.as_ref()) {
                let first = profiles.entry(topic).or_insert_with(|| profile.clone());
                if *first != *profile {
                    return Err(at_line(&format!(
                        "[{first}] and [{profile}] are two profiles; copy one into a file of its own"
                    )));
                }
            }
            // The parser sees no comment where a value would begin.
            let is_comment = value.starts_with("# ") && line.contains(&format!(" {value}"));
            settings.insert(name, if is_comment { String::new() } else { value.to_owned() });
        }
    }
    Ok(settings)
}

/// Returns the environment variable that `key` stands for.
fn variable_name(key: &str) -> Result<String, &'static str> {
    let name = match key.split_whitespace().collect::<Vec<_>>()[..] {
        [name] | ["export", name] => name.to_ascii_uppercase(),
        _ => return Err(MALFORMED),
    };
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte)) {
        return Err(
            "a name may have only letters, digits and _; retype it, in case a character is invisible",
        );
    }
    // A misspelled name must not turn encryption or authentication off.
    let is_ours = name.contains("FLOTILLA") || name == "BACKUP_KEY" || is_misspelled_backup_key(&name);
    if is_ours && !OWN_NAMES.contains(&name.as_str()) {
        return Err(
            "the name is unknown; use FLOTILLA_BACKUP_KEY, FLOTILLA_STORE_TOKEN, FLOTILLA_STORE_URL or \
                    FLOTILLA_INSTANCE_PROFILE",
        );
    }
    Ok(if AWS_CLI_NAMES.contains(&name.as_str()) { format!("AWS_{name}") } else { name })
}

/// Returns what `name` configures, if anything. Sections that configure different things are no profiles.
fn topic(name: &str) -> Option<&'static str> {
    let prefixes = Cloud::ALL.into_iter().map(|cloud| cloud.settings_prefix());
    prefixes.chain(OWN_NAMES).find(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_literal_apart_from_its_quotes_and_a_comment() {
        let secrets = ["a/b+c==", "a$HOME${b}", "a#b", "#a", "a;b:c", r"a\nb\\c", "it's", r#"{"a": "b\n"}"#];
        let forms = ["# B=1\rA={}", "a = {}  # rotated", "export\tA={}\r\n", "  A={}\n  # B=1\n\n; C=1"];
        let read = |text: &str| parse(text).unwrap().into_iter().collect::<Vec<_>>();
        for secret in secrets {
            let quote = if secret.contains('\'') { '"' } else { '\'' };
            for value in [secret.to_owned(), format!("{quote}{secret}{quote}")] {
                for text in forms.map(|form| form.replace("{}", &value)) {
                    assert_eq!(read(&text), [("A".to_owned(), secret.to_owned())], "{text}");
                }
            }
        }
        let settings = parse("A=a\\\nB=\"b # c\"\nC= # none\nD='# d'\nE=1\nE=2").unwrap();
        assert_eq!(settings.values().collect::<Vec<_>>(), ["a\\", "b # c", "", "# d", "2"]);
    }

    #[test]
    fn sections_are_merged_unless_they_are_two_profiles() {
        let one = "AWS_ALLOW_HTTP=true\n[prod]\naws_access_key_id = a\n[profile prod] # x\nregion = b\n\
                   endpoint_url = c\n[encryption]\nFLOTILLA_BACKUP_KEY=d\n";
        let names = ["AWS_ACCESS_KEY_ID", "AWS_ALLOW_HTTP", "AWS_ENDPOINT_URL", "AWS_REGION", BACKUP_KEY_VAR];
        assert_eq!(parse(one).unwrap().keys().collect::<Vec<_>>(), names);
        let error = parse(&format!("{one}[test]\naws_session_token = hush")).unwrap_err();
        assert!(error.starts_with("line 10: [prod] and [test]") && !error.contains("hush"), "{error}");
    }

    #[test]
    fn line_that_would_be_skipped_or_altered_is_refused_without_its_value() {
        for line in [
            "hush",
            "hush/hush+hush==",
            "A='hush",
            "A=\"{\"hush\": 1}\"",
            "set AWS_REGION=hush",
            "$env:AWS_REGION=\"hush\"",
            "\u{feff}AWS_REGION=hush",
            "FLOTILLA_BACKUP_KEYS=hush",
            "FLOTILA_BACKUP_KEY=hush",
            "[hush",
        ] {
            let error = parse(&format!("A=1\n{line}\nB='2']\n")).expect_err(line);
            assert!(error.starts_with("line 2: ") && !error.to_lowercase().contains("hush"), "{error}");
        }
    }
}
