//! Rules for source files and their layout.

use crate::repo::{files, members, read, relative_path, root};

/// A longer file usually holds more than one concept.
const FILE_LINES_MAX: usize = 900;
/// rustfmt's `max_width`, which it does not apply to comments.
const COMMENT_COLUMNS_MAX: usize = 110;

/// The markers of unfinished work. They are spelled in parts so that this file does not match itself.
const MARKERS: [&str; 3] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("X", "XX")];

/// Returns whether `line` has a marker that is not followed by a reason in parentheses.
fn has_bare_marker(line: &str) -> bool {
    let has_reason = |after: &str| {
        let reason = after.strip_prefix('(').and_then(|rest| rest.split_once(')'));
        reason.is_some_and(|(reason, _)| !reason.trim().is_empty())
    };
    MARKERS.iter().any(|marker| {
        line.split(|c: char| !c.is_alphanumeric() && c != '_').any(|word| word == *marker)
            && line.split(marker).skip(1).any(|after| !has_reason(after))
    })
}

fn violations(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if has_bare_marker(line) {
            found.push(format!("line {number}: add a reason, as in {}(reason)", MARKERS[0]));
        }
        if line.trim_start().starts_with("//") && line.chars().count() > COMMENT_COLUMNS_MAX {
            found.push(format!("line {number}: wrap the comment at {COMMENT_COLUMNS_MAX} columns"));
        }
        if line.trim_start().starts_with("#[path") {
            found.push(format!("line {number}: share code through a crate instead of #[path]"));
        }
    }
    if text.lines().count() > FILE_LINES_MAX {
        found.push(format!("more than {FILE_LINES_MAX} lines: split the file by concept"));
    }
    found
}

#[test]
fn source_files_follow_the_rules() {
    let mut found = Vec::new();
    for path in files(&root(), &["rs", "proto", "sh"]) {
        found.extend(
            violations(&read(&path)).iter().map(|message| format!("{}: {message}", relative_path(&path))),
        );
    }
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

/// Each test binary is linked separately and instantiates generic code again, which slows the build.
#[test]
fn each_crate_has_at_most_one_integration_test_binary() {
    for member in members() {
        let Ok(entries) = std::fs::read_dir(root().join(&member).join("tests")) else { continue };
        let binaries: Vec<_> = entries
            .map(|entry| entry.expect("a directory entry").path())
            .filter(|path| path.extension().is_some_and(|ext| ext == "rs") || path.join("main.rs").exists())
            .collect();
        assert!(binaries.len() <= 1, "{member}: merge these into one test binary: {binaries:?}");
    }
}

#[test]
fn only_the_simulator_injects_mutants() {
    let mut callers = files(&root(), &["rs"]);
    callers.retain(|path| read(path).contains(concat!("mutants::", "inject")));
    let callers: Vec<_> = callers.iter().map(|path| relative_path(path)).collect();
    assert_eq!(callers, ["tests/sim/src/mutants.rs"]);
}

#[test]
fn violations_are_reported() {
    let [todo, fixme, _] = MARKERS;
    assert_eq!(violations(&format!("// {todo}(needs the dump format)\nlet {todo}S = 1;\n")).len(), 0);
    assert_eq!(violations(&format!("// {todo}\n// {todo}()\n// {fixme}: soon\n")).len(), 3);
    assert_eq!(violations("#[path = \"../x.rs\"]\nmod x;\n").len(), 1);
    assert_eq!(violations(&"/".repeat(COMMENT_COLUMNS_MAX + 1)).len(), 1);
    assert_eq!(violations(&"\n".repeat(FILE_LINES_MAX + 1)).len(), 1);
}
