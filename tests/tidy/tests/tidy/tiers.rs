//! Checks that every test runs in one of the make targets of `wiki/Testing.md`, and never skips itself.

use crate::repo::{files, read, relative_path, root};

/// The Makefile selects the tests whose names contain one of these, followed by `::`.
const TIERS: [&str; 3] = ["full", "interop", "root"];

/// Returns whether `line` declares a module that the filter of a tier matches by accident.
fn resembles_tier(line: &str) -> bool {
    let Some((_, name)) = line.trim_end_matches([';', '{', ' ']).split_once("mod ") else { return false };
    !name.contains(' ') && TIERS.iter().any(|tier| name.ends_with(tier) && name != *tier)
}

fn violations(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    // The indentation of the test that the current line belongs to.
    let mut test_indent = None;
    for (number, line) in (1..).zip(text.lines()) {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        if code.starts_with("#[test]") || code.starts_with("#[tokio::test") {
            test_indent = Some(indent);
        } else if code == "}" && test_indent == Some(indent) {
            test_indent = None;
        }
        // Only the test's own statements count. A deeper `return` usually ends a closure or a loop.
        let returns_early = test_indent.is_some_and(|test| {
            let is_return = code == "return;" || code.starts_with("return eprintln!");
            (indent == test + 4 && code.ends_with("else { return };")) || (indent == test + 8 && is_return)
        });
        if returns_early {
            found.push(format!("line {number}: a test that cannot run must fail instead of returning"));
        }
        if code.starts_with("#[ignore")
            && !code.contains("make test-long")
            && !code.contains("make test-large")
        {
            found.push(format!("line {number}: an ignored test must name make test-long or make test-large"));
        }
        if resembles_tier(code) {
            found.push(format!("line {number}: rename the module, or `make test` leaves out its tests"));
        }
    }
    found
}

#[test]
fn no_test_is_skipped() {
    let mut found = Vec::new();
    for path in files(&root(), &["rs"]) {
        let name = relative_path(&path);
        found.extend(violations(&read(&path)).iter().map(|message| format!("{name}: {message}")));
    }
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

/// `make test` excludes this crate, so no target would run a test that is outside the three modules.
#[test]
fn extended_end_to_end_tests_are_all_in_a_tier() {
    let main = read(&root().join("tests/e2e-extended/tests/e2e_extended/main.rs"));
    let items: Vec<_> = main.lines().filter(|line| line.starts_with(char::is_alphabetic)).collect();
    assert_eq!(items, TIERS.map(|tier| format!("mod {tier} {{")));
}

#[test]
fn violations_are_reported() {
    let guarded = "fn f() {\n    let Some(a) = b else { return };\n    if c {\n        return;\n    }\n}\n";
    assert_eq!(violations(&format!("#[test]\n{guarded}{guarded}")).len(), 2);
    assert_eq!(violations("#[ignore]\n#[ignore = \"flaky\"]\n#[ignore = \"make test-long\"]\n").len(), 2);
    assert_eq!(violations("mod disk_full;\npub mod chroot {\nmod full;\nmod root {\n").len(), 2);
}
